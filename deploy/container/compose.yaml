# Example deployment with one node at http://127.0.0.1:8080 and pulsar://127.0.0.1:6650. See docs/how-to/deployment.md.
#   docker compose -f deploy/container/compose.yaml --env-file secrets.env up --build
# In secrets.env, set DATABASE_PASSWORD, REDIS_PASSWORD, SECRET_KEY and TOKEN_SECRET to long alphanumeric values.
x-servers: &servers
  DATABASE_URL: postgresql://topics:${DATABASE_PASSWORD:?}@database:5432/topics
  REDIS_URL: redis://:${REDIS_PASSWORD:?}@redis:6379/0
  SCALABLE_SECRET_KEY: ${SECRET_KEY:?}
  SCALABLE_TOKEN_SECRET: ${TOKEN_SECRET:?}

x-product: &product
  image: scalable-topics
  restart: unless-stopped
  volumes: [data:/srv/scalable-topics]

x-prepared: &prepared
  prepare: {condition: service_completed_successfully}

services:
  database:
    image: postgres:17
    environment: {POSTGRES_USER: topics, POSTGRES_DB: topics, POSTGRES_PASSWORD: "${DATABASE_PASSWORD:?}"}
    volumes: [database:/var/lib/postgresql/data]
    healthcheck: {test: [CMD, pg_isready, -U, topics], interval: 2s, retries: 30}
  redis:
    image: valkey/valkey:8
    command: [valkey-server, --requirepass, "${REDIS_PASSWORD:?}", --save, ""]
  prepare:
    <<: *product
    build: {context: ../.., dockerfile: deploy/container/Containerfile}
    restart: "no"
    environment: *servers
    command: [.venv/bin/python, -m, scalable, prepare, /srv/scalable-topics]
    depends_on:
      database: {condition: service_healthy}
  node:
    <<: *product
    environment:
      <<: *servers
      SCALABLE_NODE_URL: http://127.0.0.1:8080
      SCALABLE_BINARY_URL: pulsar://127.0.0.1:6650
      SCALABLE_BINARY_HOST: 0.0.0.0
      SCALABLE_ALLOWED_HOSTS: 127.0.0.1,localhost,node
    command:
      - .venv/bin/python
      - -m
      - uvicorn
      - scalable.asgi:application
      - --host=0.0.0.0
      - --port=8080
      - --lifespan=on
      - --timeout-graceful-shutdown=3
      - --log-level=info
      - --no-access-log
      - --no-proxy-headers
      - --ws-per-message-deflate=false
      - --http=scalable.api.server.http:BoundedHttp
    ports: ["127.0.0.1:8080:8080", "127.0.0.1:6650:6650"]
    depends_on: *prepared
  worker:
    <<: *product
    environment: *servers
    command:
      - .venv/bin/python
      - -m
      - celery
      - --app=tasks.app
      - --quiet
      - worker
      - --hostname=worker-1@%h
      - --pool=threads
      - --concurrency=4
      - --loglevel=INFO
      - --without-gossip
      - --without-mingle
      - --without-heartbeat
    stop_grace_period: 45s
    depends_on: *prepared
  beat:
    <<: *product
    environment: *servers
    command:
      - .venv/bin/python
      - -m
      - celery
      - --app=tasks.app
      - --quiet
      - beat
      - --loglevel=WARNING
      - --pidfile=
      - --schedule=/srv/scalable-topics/beat-schedule
    depends_on: *prepared
  replicator:
    <<: *product
    environment: *servers
    command: [.venv/bin/python, -m, scalable, replicate]
    depends_on: *prepared
  load-report:
    <<: *product
    command: [.venv/bin/python, -m, spark.streaming.load_report, --url, "http://node:8080"]
    depends_on: [node]

volumes:
  data: {}
  database: {}
