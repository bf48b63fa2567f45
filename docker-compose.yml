# Holdfast to try out on one machine: Temporal with PostgreSQL and its UI, an S3 server, workers, and a sample pair.
#
#   docker compose up --build --detach    the UI is then at http://127.0.0.1:8080
#   docker compose exec worker holdfast apply
#   docker compose exec worker holdfast backup shop
#   docker compose down --volumes         ends it, and removes everything it stored
#
# Secrets are made at the first start, into the volume "keys"; none stands in this file but the password of Temporal's
# own database, which no port of the machine leads to. For production, use a Temporal cluster and a repository of your
# own, elsewhere than the databases: the worker's part is all that is Holdfast.
name: holdfast

x-holdfast: &holdfast
  image: holdfast
  build: .
  init: true
  restart: unless-stopped

x-health: &health
  interval: 5s
  timeout: 20s
  retries: 60
  start_period: 20s

# Containers that do one thing and end. Not restarted: what depends on them would take the first failure for the last.
x-temporal-tools: &temporal-tools
  image: temporalio/admin-tools:1.31.0
  init: true
  restart: "no"

services:
  temporal-db:
    image: postgres:15-bookworm
    # A reaping init: a postmaster that was killed must not stay as a zombie that looks alive.
    init: true
    restart: unless-stopped
    environment:
      POSTGRES_USER: temporal
      POSTGRES_PASSWORD: demo-only-temporal
    volumes:
      - temporal-db:/var/lib/postgresql/data
    healthcheck:
      <<: *health
      test: [CMD, pg_isready, --host, 127.0.0.1, --username, temporal]

  temporal-schema:
    <<: *temporal-tools
    depends_on:
      temporal-db: { condition: service_healthy }
    environment:
      SQL_PLUGIN: postgres12
      SQL_HOST: temporal-db
      SQL_PORT: "5432"
      SQL_USER: temporal
      SQL_PASSWORD: demo-only-temporal
    entrypoint: [/bin/sh, -ec]
    command:
      - |
        for pair in temporal:temporal temporal_visibility:visibility; do
          export SQL_DATABASE="$${pair%%:*}"
          temporal-sql-tool create-database
          temporal-sql-tool setup-schema --version 0.0
          temporal-sql-tool update-schema --schema-name "postgresql/v12/$${pair##*:}"
        done

  temporal:
    image: temporalio/server:1.31.0
    init: true
    restart: unless-stopped
    depends_on:
      temporal-schema: { condition: service_completed_successfully }
    environment:
      DB: postgres12
      DB_PORT: "5432"
      POSTGRES_SEEDS: temporal-db
      POSTGRES_USER: temporal
      POSTGRES_PWD: demo-only-temporal
      BIND_ON_IP: 0.0.0.0
      TEMPORAL_BROADCAST_ADDRESS: 127.0.0.1
      DYNAMIC_CONFIG_FILE_PATH: /etc/temporal/config/dynamicconfig/holdfast.yaml
    configs:
      - source: temporal-dynamic
        target: /etc/temporal/config/dynamicconfig/holdfast.yaml
    ports:
      - 127.0.0.1:7233:7233
    healthcheck:
      <<: *health
      test: [CMD, nc, -z, 127.0.0.1, "7233"]

  temporal-namespace:
    <<: *temporal-tools
    depends_on:
      temporal: { condition: service_healthy }
    environment:
      TEMPORAL_ADDRESS: temporal:7233
    entrypoint: [/bin/sh, -ec]
    command:
      - |
        for try in $$(seq 60); do
          temporal operator namespace describe --namespace default && exit 0
          temporal operator namespace create --namespace default --retention 30d && exit 0
          sleep 2
        done
        exit 1

  temporal-ui:
    image: temporalio/ui:2.49.1
    init: true
    restart: unless-stopped
    depends_on:
      temporal: { condition: service_healthy }
    environment:
      TEMPORAL_ADDRESS: temporal:7233
    ports:
      - 127.0.0.1:8080:8080
    healthcheck:
      <<: *health
      test: [CMD, wget, -q, -O, /dev/null, http://127.0.0.1:8080/healthz]

  # Makes keys, certificates, passwords and holdfast.yaml, once.
  keys:
    <<: *holdfast
    restart: "no"
    entrypoint: [node, /app/scripts/compose/keys.ts, /keys]
    command: []
    volumes:
      - keys:/keys

  s3:
    image: versity/versitygw:v1.8.0
    init: true
    restart: unless-stopped
    depends_on:
      keys: { condition: service_completed_successfully }
    # A folder is a bucket. The server takes its keys from the environment only: they are read from the volume here.
    entrypoint: [/bin/sh, -ec]
    command:
      - |
        export ROOT_ACCESS_KEY_ID="$$(cat /keys/made/s3-access-key)" ROOT_SECRET_ACCESS_KEY="$$(cat /keys/made/s3-secret-key)"
        mkdir -p /data/objects/backups /data/versions
        exec versitygw --port :7070 --quiet --health /health --keep-alive \
          --cert /keys/made/tls/server.pem --key /keys/made/tls/server.key \
          posix --versioning-dir /data/versions /data/objects
    volumes:
      - keys:/keys:ro
      - s3:/data
    ports:
      - 127.0.0.1:7070:7070
    healthcheck:
      <<: *health
      test: [CMD, wget, -q, --no-check-certificate, -O, /dev/null, https://127.0.0.1:7070/health]

  # Creates the repository and writes its ID into holdfast.yaml, once. Fails if the volume "s3" was lost since.
  repository:
    <<: *holdfast
    restart: "no"
    depends_on:
      s3: { condition: service_healthy }
    command: [--config, /keys/made/holdfast.yaml, repository, init, hot]
    volumes:
      - keys:/keys

  worker:
    <<: *holdfast
    depends_on:
      keys: { condition: service_completed_successfully }
      s3: { condition: service_healthy }
      repository: { condition: service_completed_successfully }
      temporal-namespace: { condition: service_completed_successfully }
    environment:
      HOLDFAST_CONFIG: /keys/made/holdfast.yaml
    volumes:
      - keys:/keys:ro
    stop_grace_period: 30s
    healthcheck:
      <<: *health
      test: [CMD, node, /app/scripts/compose/healthy.ts, "temporal:7233", holdfast]

  # The sample pair: each site is PostgreSQL under a supervisor, with the worker that acts on this host.
  east: &site
    <<: *holdfast
    entrypoint: [node, /app/scripts/compose/site.ts]
    command: []
    depends_on:
      keys: { condition: service_completed_successfully }
      s3: { condition: service_healthy }
      repository: { condition: service_completed_successfully }
      temporal-namespace: { condition: service_completed_successfully }
    environment: &site-environment
      SITE: east
      PEER: west
      HOLDFAST_CONFIG: /keys/made/holdfast.yaml
      LOG_FILE: /proc/1/fd/1
    volumes:
      - keys:/keys:ro
      - east:/srv/site
    ports:
      - 127.0.0.1:5432:5432
    # A checkpoint at the end may take long; a postmaster that is killed has to recover.
    stop_grace_period: 60s
    # Whether the site is up for its purpose: a fenced side has no PostgreSQL, and its worker is what failback needs.
    healthcheck:
      <<: *health
      test: [CMD, node, /app/scripts/compose/healthy.ts, "temporal:7233", holdfast-host-east]

  west:
    <<: *site
    environment:
      <<: *site-environment
      SITE: west
      PEER: east
    volumes:
      - keys:/keys:ro
      - west:/srv/site
    ports:
      - 127.0.0.1:5433:5432
    healthcheck:
      <<: *health
      test: [CMD, node, /app/scripts/compose/healthy.ts, "temporal:7233", holdfast-host-west]

configs:
  temporal-dynamic:
    content: |
      system.enableActivityEagerExecution:
        - value: true

volumes:
  temporal-db:
  keys:
  s3:
  east:
  west:
