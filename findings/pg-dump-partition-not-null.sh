#!/usr/bin/env bash
# pg_dump 18.6 writes a dump of one partition that cannot be restored into its own database, if the parent has a NOT VALID not-null
# constraint. The partition's CREATE TABLE lacks the inherited constraint, and the dump's ATTACH PARTITION requires it.
#
# Ordinary input: a partitioned table with such a constraint, `pg_dump --table` of a partition, and a DROP TABLE of that partition.
# Expected: the dump brings the partition back, as it does with a valid constraint. Seen: the table is created but stays detached, with
# 'column "customer" in child table "orders_1" must be marked NOT NULL'.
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

restore_partition() {
  sql -c "create table orders (id int, customer int) partition by list (id); create table orders_1 partition of orders for values in (1);
    insert into orders values (1, 5); alter table orders add constraint has_customer not null customer $1"
  "$bin/pg_dump" --table orders_1 -f dump.sql
  sql -c 'drop table orders_1'
  "$bin/psql" -Xq -o /dev/null -f dump.sql 2>&1
  sql -c 'select count(*) from orders' -c 'drop table orders, orders_1'
}
valid=$(restore_partition '')
not_valid=$(restore_partition 'not valid')
echo "with a valid constraint, the parent has this many rows: $valid"
echo "with a NOT VALID constraint: $not_valid"
[ "$valid" = 1 ] && [[ $not_valid == *'in child table "orders_1" must be marked NOT NULL'*0 ]]
