#!/usr/bin/env bash
# PostgreSQL 17.9 reports twice the rows in `n_live_tup` if a session analyzes a table just after it has committed them.
#
# A session reports its inserts at most once a second. ANALYZE stores the true count at once, and the pending inserts are then added to it.
# Restore tools load and analyze in one session, so a comparison of these statistics with the backup shows rows that do not exist.
#
# Ordinary input: INSERT of 400 rows and ANALYZE, as two transactions of one session.
# Expected: count(*), reltuples and n_live_tup are 400. Seen: 400, 400 and 800, until the next VACUUM or ANALYZE.
#
# Needs root (it runs the server as nobody) and micromamba. Exits with 0 as long as this is so, and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
pg() { runuser -u nobody -- "$dir/pg/bin/$1" "${@:2}"; }
trap 'pg pg_ctl -D data -m immediate stop >/dev/null 2>&1 || true; rm -rf "$dir"' EXIT
chown nobody "$dir"
cd "$dir"
micromamba create -y -q -r "$dir/mamba" -p "$dir/pg" -c conda-forge postgresql=17.9 >/dev/null
pg postgres --version
sql() { pg psql -h "$dir" -d postgres -qAt "$@"; }

pg initdb -D data --no-sync -A trust >/dev/null
pg pg_ctl -D data -l server.log -s -o "-c listen_addresses='' -k $dir -c autovacuum=off -c fsync=off" start
sql -c 'create table orders (id int)' -c 'insert into orders select generate_series(1, 400)' -c 'analyze orders' \
  -c 'select pg_stat_force_next_flush()' -c 'select' >/dev/null

seen=$(sql -c "select (select count(*) from orders), reltuples, pg_stat_get_live_tuples(oid) from pg_class where relname = 'orders'")
echo "count(*), reltuples and n_live_tup: $seen"
[ "$seen" = '400|400|800' ] || { echo 'This has changed.'; exit 1; }
