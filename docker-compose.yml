# Runs a complete federation on one machine:
#
#   docker compose up --build                     start a coordinator and five workers with ranks 2, 4, 8, 16, 32
#   docker compose up --build --scale worker=8    start eight workers; the ranks repeat
#   docker compose exec coordinator raflora status
#   docker compose logs web                       show the web dashboard's URL and login, and the metrics URL
#   docker compose down --volumes                 delete all state; the next `up` starts a new federation
#
# The digits are public, and the workers are one organization with unequal ranks, so secure aggregation is off: the
# coordinator reads each update. `raflora init` turns it on for a federation of your own.
#
# All connections use mutual TLS. At its first start, the coordinator creates a certificate authority (CA) and a join
# token, which the local workers read from the volume `join`. To enroll a worker from another machine, run:
#
#   docker compose exec coordinator raflora site add clinic-a --folder /state/federation --coordinator HOST:7070
#
# Also publish the port to other machines (see `ports` below), and add HOST to server.identity.names in
# examples/compose/federation.toml.
#
# Debian's docker-compose 1.29 also works. After the last round, the workers exit and the coordinator keeps serving
# requests. The adapter is a PEFT folder in the volume `adapter`.
version: "3.8"

services:
  coordinator:
    image: raflora-coordinator
    build:
      context: .
      target: coordinator
    init: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    entrypoint: ["sh", "-ec"]
    command:
      - raflora init /state/federation --if-missing --federation digits --name coordinator --no-secure-aggregation > /dev/null
        && raflora site add workers --if-missing --workers 1000 --days 365 --folder /state/federation
        --out /join/workers.token --format json > /dev/null
        && raflora access add web /look/identity --role observer --again --folder /state/federation > /dev/null
        && exec raflora coordinator --config /etc/raflora/federation.toml
    environment:
      RAFLORA_IDENTITY: /state/federation/operator # for `raflora status` in this container
      no_grpc_proxy: coordinator # in case Docker passes the host's proxy settings to containers
      RAFLORA__ROUNDS__MIN_CLIENTS: ${RAFLORA_MIN_CLIENTS:-5} # lower it to start with fewer than five workers
    volumes:
      - ./examples/compose/federation.toml:/etc/raflora/federation.toml:ro
      - coordinator-state:/state
      - adapter:/adapter
      - join:/join
      - look:/look
    networks:
      - sites
      - operators
    ports: # published on localhost only
      - "127.0.0.1:${RAFLORA_PORT:-7070}:7070"
      - "127.0.0.1:${RAFLORA_METRICS_PORT:-9464}:9464"
    healthcheck:
      test: ["CMD", "raflora", "health"]
      interval: 5s
      timeout: 30s # the check is slow while five workers import torch at once
      start_period: 30s
      retries: 6
    restart: on-failure

  # The web dashboard, with the read-only observer role. Its log shows the URL.
  web:
    image: raflora-coordinator
    init: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    depends_on:
      coordinator:
        condition: service_healthy
    entrypoint: ["sh", "-ec"]
    command: # plain HTTP, because the port is published on localhost only
      - echo "metrics for Prometheus at http://127.0.0.1:${RAFLORA_METRICS_PORT:-9464}/metrics"
        && exec raflora web --identity=/look/identity --listen=0.0.0.0:7071 --plain-http
        --url=http://127.0.0.1:${RAFLORA_WEB_PORT:-7071}
    environment:
      no_grpc_proxy: coordinator
    volumes:
      - look:/look:ro
    networks:
      - operators
    ports:
      - "127.0.0.1:${RAFLORA_WEB_PORT:-7071}:7071"
    healthcheck:
      disable: true # the image's health check is for a coordinator
    restart: on-failure

  worker:
    image: raflora-worker
    build:
      context: .
      target: worker
      args:
        TORCH: ${RAFLORA_TORCH:-torch==2.16.0}
        TORCH_INDEX: ${RAFLORA_TORCH_INDEX:-}
    init: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    depends_on:
      coordinator:
        condition: service_healthy
    # Each container selects a shard of the digits by its host name, then starts an ordinary worker.
    entrypoint: ["sh", "-ec"]
    command:
      - raflora digits /state/example --sample-for "$$HOSTNAME" > /dev/null && exec raflora worker --config /etc/raflora/worker.toml
    environment:
      no_grpc_proxy: coordinator
    volumes:
      - ./examples/compose/worker.toml:/etc/raflora/worker.toml:ro
      - join:/join:ro
      # /state is an anonymous volume per container, so no worker can read another worker's identity or data.
    networks:
      - sites
    restart: on-failure
    deploy:
      replicas: 5

networks:
  sites: # has no external access
    internal: true
  operators:

volumes:
  coordinator-state:
  adapter:
  join:
  look:
