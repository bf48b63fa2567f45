#!/usr/bin/env bash
# pg_dump 18.6 ignores --lock-wait-timeout while a materialized view is being refreshed, and keeps its table locks while it waits.
#
# The option applies only to pg_dump's LOCK TABLE statements, and a materialized view cannot be locked with LOCK TABLE. pg_dump takes that
# lock later and implicitly, when it asks for the view's definition. By then it has locked every table, and has no timeout.
#
# Ordinary input: a table, a materialized view, an open transaction that has refreshed the view, and --lock-wait-timeout=100 (ms).
# Expected: pg_dump fails after 100 ms, as it does for a locked table. Seen: after 3 s it still waits in pg_get_viewdef, with a lock on the
# table, and it succeeds once the refresh has committed.
#
# Needs micromamba. Exits with 0 as long as this is so, and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
chmod 755 "$dir"
bin=$dir/env/bin
as=()
[ "$(id -u)" != 0 ] || as=(runuser -u nobody --)
stop() {
  [ ! -e "$dir/data/postmaster.pid" ] || "${as[@]}" "$bin/pg_ctl" -D "$dir/data" -m immediate stop >/dev/null || true
  rm -rf "$dir"
}
trap stop EXIT
cd "$dir"

micromamba create -qy -p "$dir/env" -c conda-forge postgresql=18.6 >/dev/null
mkdir data
[ "$(id -u)" != 0 ] || chown nobody data
"${as[@]}" "$bin/initdb" -D data -U postgres -A trust >/dev/null
"${as[@]}" "$bin/pg_ctl" -D data -w -l data/log -o "-c listen_addresses='' -k $dir/data" start >/dev/null
export PGHOST=$dir/data PGUSER=postgres
"$bin/pg_dump" --version
sql() { "$bin/psql" -XqAt -v ON_ERROR_STOP=1 "$@"; }
sql -c 'create table orders (id int); create materialized view totals as select count(*) from orders'

# The refresh stays open until the line "commit" arrives.
mkfifo statements
sql <statements &
exec 3>statements
echo 'begin; refresh materialized view totals;' >&3
until [ -n "$(sql -c "select 1 from pg_locks where relation = 'totals'::regclass and mode = 'AccessExclusiveLock'")" ]; do sleep 0.1; done

"$bin/pg_dump" --lock-wait-timeout=100 -f dump.sql 3>&- &
dump=$!
sleep 3
seen=$(sql -c "select wait_event_type, query ~ 'pg_get_viewdef', exists (select from pg_locks l where l.pid = a.pid and relation = 'orders'::regclass)
  from pg_stat_activity a where application_name = 'pg_dump'")
echo "waits for | in pg_get_viewdef | has locked orders: $seen"
echo 'commit;' >&3
exec 3>&-
wait "$dump"
[ "$seen" = 'Lock|t|t' ]
