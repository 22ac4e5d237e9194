# Example deployment with one node at http://127.0.0.1:8080 and pulsar://127.0.0.1:6650. See docs/how-to/compose.md.
# In secrets.env, set DATABASE_PASSWORD, REDIS_PASSWORD, SECRET_KEY and TOKEN_SECRET to values from `openssl rand -hex 32`.
#   export COMPOSE_FILE=deploy/container/compose.yaml COMPOSE_ENV_FILES=secrets.env
#   docker compose up --build --detach
#   docker compose exec node cat /srv/scalable-topics/admin-password  # Log in as admin.
#   docker compose exec node cat /srv/scalable-topics/admin-token     # For the SDK, the CLI and Pulsar's clients
# It needs Docker Engine 26 and Compose 2.26, or later.
name: scalable-topics

x-servers: &servers
  DATABASE_URL: postgresql://topics:${DATABASE_PASSWORD:?}@database:5432/topics
  REDIS_URL: redis://:${REDIS_PASSWORD:?}@redis:6379/0
  SCALABLE_SECRET_KEY: ${SECRET_KEY:?}
  SCALABLE_TOKEN_SECRET: ${TOKEN_SECRET:?}

x-product: &product
  image: scalable-topics
  pull_policy: never
  init: true # Reaps the processes that Spark leaves behind.
  restart: unless-stopped
  volumes: [data:/srv/scalable-topics]

x-prepared: &prepared
  prepare: {condition: service_completed_successfully}

services:
  database:
    image: postgres:18
    restart: unless-stopped
    shm_size: 256mb
    environment: {POSTGRES_USER: topics, POSTGRES_DB: topics, POSTGRES_PASSWORD: "${DATABASE_PASSWORD:?}"}
    # The image refuses to start if the volume has the files of an older major version. The guide moves them.
    volumes: [database:/var/lib/postgresql]
    # During its first start, a temporary server answers on the Unix socket.
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1, -U, topics], interval: 2s, retries: 30}
  redis:
    image: valkey/valkey:9
    restart: unless-stopped
    command: [valkey-server, --requirepass, "${REDIS_PASSWORD:?}", --save, ""]
  prepare:
    <<: *product
    build: {context: ../.., dockerfile: deploy/container/Containerfile}
    restart: "no"
    environment: *servers
    command: [scalable-topics-server, prepare]
    depends_on:
      database: {condition: service_healthy}
      redis: {condition: service_started}
  node:
    <<: *product
    environment:
      <<: *servers
      # For Pulsar's clients in other containers, set ADVERTISED_HOST=node.
      SCALABLE_NODE_URL: http://${ADVERTISED_HOST:-127.0.0.1}:8080
      SCALABLE_BINARY_URL: pulsar://${ADVERTISED_HOST:-127.0.0.1}:6650
      SCALABLE_ALLOWED_HOSTS: 127.0.0.1,localhost,node
    command: [scalable-topics-server, serve, --host, 0.0.0.0]
    ports: ["127.0.0.1:8080:8080", "127.0.0.1:6650:6650"]
    healthcheck:
      test: [CMD, python, -c, "from urllib.request import urlopen; urlopen('http://127.0.0.1:8080/readyz')"]
      interval: 30s
      start_interval: 2s
      start_period: 2m
    depends_on: *prepared
  worker:
    <<: *product
    environment: *servers
    command: [scalable-topics-server, worker, --name, worker-1]
    stop_grace_period: 45s
    depends_on: *prepared
  beat:
    <<: *product
    environment: *servers
    command: [scalable-topics-server, beat]
    depends_on: *prepared
  replicator:
    <<: *product
    environment: *servers
    command: [scalable-topics-server, replicate]
    depends_on: *prepared
  load-report-token:
    <<: *product
    restart: "no"
    environment: *servers
    command: [scalable-topics-server, mint_token, system, --shared, --file=/srv/scalable-topics/spark/system-token]
    depends_on: *prepared
  load-report:
    <<: *product
    command: [scalable-topics-server, report_load, --url, "http://node:8080", --token-file=/srv/scalable-topics/spark/system-token]
    # Spark sees only its own folder. The rest of the volume has the admin's token and password.
    volumes:
      - {type: volume, source: data, target: /srv/scalable-topics/spark, volume: {subpath: spark, nocopy: true}}
    depends_on:
      load-report-token: {condition: service_completed_successfully}
      node: {condition: service_healthy}

volumes:
  data: {}
  database: {}
