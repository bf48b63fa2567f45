#!/usr/bin/env bash
# A PostgreSQL 15.18 standby closes the connection of a slow COPY without any error message, if the COPY runs after a
# SAVEPOINT and conflicts with recovery.
#
# In a subtransaction, a conflict ends the session instead of the statement, and a session that is waiting to send does
# not try to send the reason. Without the savepoint, the same client gets "canceling statement due to conflict with
# recovery". A dump tool that uses savepoints therefore cannot tell this conflict from a network failure.
#
# Ordinary input: COPY TO STDOUT to a client that reads slowly, while the primary locks the table.
# Expected: the conflict is named in both cases. Seen: "plain: named; savepoint: not named".
#
# Needs Debian 12 (x86-64) and what PostgreSQL 15 depends on (apt-get install postgresql-15). Exits with 0 as long as this is so,
# and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
chmod 755 "$dir"
bin="$dir/usr/lib/postgresql/15/bin"
as=()
[ "$(id -u)" != 0 ] || as=(runuser -u nobody --)
trap 'for name in standby primary; do "${as[@]}" "$bin/pg_ctl" -D "$dir/run/$name" -m immediate stop &>/dev/null || true; done; rm -rf "$dir"' EXIT
cd "$dir"
apt-get download -qq postgresql-15=15.18-0+deb12u1 postgresql-client-15=15.18-0+deb12u1
for package in *.deb; do dpkg-deb -x "$package" .; done
mkdir run
[ "$(id -u)" != 0 ] || chown nobody run
start() { "${as[@]}" "$bin/pg_ctl" -D "run/$1" -w -l "run/$1.log" -o "-c listen_addresses='' -k $dir/run $2" start >/dev/null; }
export PGHOST="$dir/run" PGUSER=postgres LC_ALL=C
sql() { "$bin/psql" -XqAt -p "$1" -c "$2"; }
await() { for _ in $(seq 300); do [ -z "$(sql 5433 "$1")" ] || return 0; sleep 0.1; done; return 1; }
"$bin/postgres" --version

"${as[@]}" "$bin/initdb" -D run/primary -U postgres -A trust -N >/dev/null
start primary '-p 5432'
sql 5432 "create table orders as select repeat('x', 1000) from generate_series(1, 20000)"
"${as[@]}" "$bin/pg_basebackup" -p 5432 -D run/standby -c fast -N -R
start standby '-p 5433 -c max_standby_streaming_delay=0'

seen=
for name in plain savepoint; do
  first=select
  [ $name = plain ] || first='savepoint s'
  "$bin/psql" -Xq -p 5433 -c begin -c "$first" -c 'copy orders to stdout' 2>"$name.err" |
    { until [ -e "$name.go" ]; do sleep 0.1; done; cat >/dev/null; } &
  await "select 1 from pg_stat_activity where wait_event = 'ClientWrite'"
  sql 5432 "comment on table orders is '$name'; lock table orders"
  sleep 2
  touch "$name.go"
  wait $! || true
  await "select 1 where obj_description('orders'::regclass) = '$name'"
  head -n 1 "$name.err"
  grep -q 'conflict with recovery' "$name.err" && seen+="$name: named; " || seen+="$name: not named; "
done
echo "$seen"
[ "$seen" = 'plain: named; savepoint: not named; ' ]
