# Runs all federations of a site on one GPU, with one settings file per federation in /etc/raflora/sites.
#   docker compose -f sites.yml up -d
services:
  worker:
    image: raflora-worker # docker build --target worker -t raflora-worker .
    command: ["worker", "--config", "/etc/raflora/sites"]
    init: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    volumes:
      - /etc/raflora:/etc/raflora:ro
      - /srv/raflora:/srv/raflora:ro
      - state:/state # each settings file uses a subfolder as its state_dir
    deploy:
      resources:
        reservations:
          devices:
            - driver: nvidia
              count: 1
              capabilities: [gpu]
    healthcheck:
      disable: true # the image's health check supports only a single worker
    restart: on-failure

volumes:
  state:
