# Paste the service "backup" and the volume "holdfast" beside your own database. See docs/containers.md.
#
#   docker compose up --wait                          the page is at https://localhost:8600
#   docker compose exec backup holdfast sign-in       prints a link that signs you in
#   docker compose down --volumes                     removes everything, including the keys and the backups
name: holdfast

services:
  backup:
    image: holdfast
    build: . # remove this line in your own file
    restart: unless-stopped
    depends_on: { db: { condition: service_healthy } } # remove this line if your database is elsewhere
    environment:
      HOLDFAST_CONNECTION: postgres://postgres:demo-only@db/
    hostname: localhost # for the sign-in link
    ports: ["127.0.0.1:8600:8600"]
    volumes: ["holdfast:/var/lib/holdfast"]
    cap_drop: [ALL]
    security_opt: [no-new-privileges]
    stop_grace_period: 60s
    healthcheck: { test: "curl -fsk https://127.0.0.1:8600/healthz", interval: 5s, start_period: 2m }

  db:
    image: postgres:17
    environment: { POSTGRES_PASSWORD: demo-only, POSTGRES_DB: shop }
    volumes: ["db:/var/lib/postgresql/data"]
    healthcheck: { test: "pg_isready --host 127.0.0.1", interval: 2s, start_period: 2m }

volumes:
  holdfast:
  db:
