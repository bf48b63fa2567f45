#!/bin/bash
# Stands in for the entry point of the official image: initializes a data directory without PG_VERSION, and starts the server.
set -e
if [ ! -s "$PGDATA/PG_VERSION" ]; then
  initdb --locale C.UTF-8 --pwfile <(echo "$POSTGRES_PASSWORD") --auth-local trust --auth-host scram-sha-256
  echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
  echo "create database $POSTGRES_DB" | postgres --single postgres
fi

# Stands in for a long replay: the first WAL file of a recovery takes REPLAY_SECONDS to copy.
if [ -n "${REPLAY_SECONDS:-}" ]; then
  mkdir -p /tmp/bin
  printf '#!/bin/sh\nrm "$0"; sleep %s; exec /usr/bin/cp "$@"\n' "$REPLAY_SECONDS" >/tmp/bin/cp
  chmod +x /tmp/bin/cp
fi
exec postgres -c 'listen_addresses=*' "$@"
