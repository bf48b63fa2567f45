# Holdfast with its page and schedules, and a sample database. docs/containers.md explains how to back up your own database instead.
#
#   docker compose up                                the page is at https://localhost:8600
#   docker compose exec server holdfast sign-in      prints a link that signs you in
#   docker compose down --volumes                    removes everything, including the backups
name: holdfast

x-image: &image
  image: holdfast
  pull_policy: never
  restart: unless-stopped
  cap_drop: [ALL]
  security_opt: [no-new-privileges]

services:
  server:
    <<: *image
    build: .
    # The default profiles forbid the sandbox that keeps restored data away from the keys. See docs/containers.md#the-sandbox.
    security_opt: [no-new-privileges, seccomp=unconfined, apparmor=unconfined]
    depends_on:
      sample: { condition: service_healthy }
    # The sign-in link contains the host name.
    hostname: localhost
    environment:
      # Read only at the first start. Afterwards, holdfast.yaml in the volume has the sources.
      CONNECTION: ${HOLDFAST_CONNECTION:-postgres://postgres:demo-only@sample/}
    # A published port is not a loopback address inside the container, so Holdfast requires TLS and at least one token.
    entrypoint: [tini, --, sh, -ec]
    command:
      - |
        [ -f holdfast.yaml ] || holdfast init --connection '$${env:CONNECTION}'
        [ -f tokens.json ] || holdfast token create --name unused --role viewer >/dev/null 2>&1
        [ -f keys/page.crt ] || openssl req -x509 -quiet -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256 -days 825 \
          -subj /CN=localhost -addext subjectAltName=DNS:localhost,IP:127.0.0.1 -keyout keys/page.key -out keys/page.crt
        echo 'To sign in: docker compose exec server holdfast sign-in'
        exec holdfast up --host 0.0.0.0 --tls-cert keys/page.crt --tls-key keys/page.key
    ports:
      - 127.0.0.1:8600:8600
    volumes:
      - server:/var/lib/holdfast
    # PostgreSQL needs shared memory for parallel queries in restored instances.
    shm_size: 1gb
    stop_grace_period: 60s
    healthcheck:
      test: [CMD, curl, --fail, --silent, --insecure, https://127.0.0.1:8600/healthz]
      interval: 5s
      start_period: 2m

  # A PostgreSQL server with the database "shop". It has no published port.
  sample:
    <<: *image
    environment:
      PGDATA: /var/lib/holdfast/data
    entrypoint: [tini, --, sh, -ec]
    command:
      - |
        export PATH="/usr/lib/postgresql/17/bin:$$PATH"
        if [ ! -f initialized ]; then
          rm -rf "$$PGDATA"
          echo demo-only >password
          initdb --locale en_US.UTF-8 --pwfile password --auth-local peer --auth-host scram-sha-256 >/dev/null
          echo 'host all all all scram-sha-256' >>"$$PGDATA/pg_hba.conf"
          pg_ctl start --silent --options '-c listen_addresses='
          createdb shop
          pgbench --initialize --quiet shop
          pg_ctl stop --silent
          touch initialized
        fi
        exec postgres -c 'listen_addresses=*'
    volumes:
      - sample:/var/lib/holdfast
    stop_signal: SIGINT
    healthcheck:
      test: [CMD, pg_isready, --host, 127.0.0.1]
      interval: 2s
      start_period: 2m

volumes:
  server:
  sample:
