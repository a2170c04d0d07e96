# Runs all federations of a site on one GPU, with one settings file per federation in /etc/raflora/sites.
#   RAFLORA_USER=$(id -u raflora):$(id -g raflora) docker compose -f sites.yml up -d
services:
  worker:
    image: raflora-worker # docker build --target worker -t raflora-worker .
    command: ["worker", "--config", "/etc/raflora/sites"]
    user: ${RAFLORA_USER:?the IDs of the host's user raflora, as UID:GID} # who can read the tokens and the data
    init: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    volumes:
      - /etc/raflora:/etc/raflora:ro
      - /srv/raflora:/srv/raflora:ro
      - /var/lib/raflora:/state # each settings file uses a subfolder as its state_dir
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
