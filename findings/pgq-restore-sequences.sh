#!/usr/bin/env bash
# After a dump and a restore without errors, PgQ 3.5 cannot create a queue or register a new consumer.
#
# The extension registers the tables pgq.queue, pgq.consumer and pgq.subscription for pg_dump, but not the sequences of their
# serial columns. The restored sequences start at 1 again.
#
# Ordinary input: one queue, then pgq.create_queue('second') in the restored database.
# Expected: 1. Seen: ERROR:  duplicate key value violates unique constraint "queue_pkey"
#
# Needs Debian 12 (x86-64) and what PostgreSQL 15 depends on (apt-get install postgresql-15). Exits with 0 as long as this is so,
# and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
chmod 755 "$dir"
bin="$dir/usr/lib/postgresql/15/bin"
as=()
[ "$(id -u)" != 0 ] || as=(runuser -u nobody --)
trap '"${as[@]}" "$bin/pg_ctl" -D "$dir/data" -m immediate stop >/dev/null || true; rm -rf "$dir"' EXIT
cd "$dir"
apt-get download -qq postgresql-15=15.18-0+deb12u1 postgresql-client-15=15.18-0+deb12u1 postgresql-15-pgq3=3.5-1+b1
for package in *.deb; do dpkg-deb -x "$package" .; done
mkdir data
[ "$(id -u)" != 0 ] || chown nobody data
"${as[@]}" "$bin/initdb" -D data -U postgres -A trust -N >/dev/null
"${as[@]}" "$bin/pg_ctl" -D data -w -l data/log -o "-c listen_addresses='' -k $dir/data" start >/dev/null
"$bin/postgres" --version
export PGHOST="$dir/data" PGUSER=postgres
sql() { "$bin/psql" -XqAt -v ON_ERROR_STOP=1 "$@"; }

sql -o /dev/null -c 'create database restored' -c "create extension pgq; select pgq.create_queue('first')"
"$bin/pg_dump" -Fc postgres | "$bin/pg_restore" --exit-on-error -d restored
seen=$(sql -d restored -c "select pgq.create_queue('second')" 2>&1 || true)
echo "$seen"
[[ "$seen" == *'duplicate key value violates unique constraint "queue_pkey"'* ]]
