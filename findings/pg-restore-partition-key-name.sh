#!/usr/bin/env bash
# PostgreSQL 15.18 cannot restore its own dump of a table that refers to a partitioned table and, by the same column, to another.
#
# For each referenced partition the server adds a constraint of its own, under the next free name. In a restore all partitions are
# there before the first foreign key, so one of these takes the name that the second foreign key has in the dump.
#
# Ordinary input: two foreign keys with default names, and a partition that was added after them.
# Expected: 2 foreign keys in both databases. Seen: before: 2, after: 1, and from pg_restore:
#   constraint "notes_order_id_fkey1" for relation "notes" already exists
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
apt-get download -qq postgresql-15=15.18-0+deb12u1 postgresql-client-15=15.18-0+deb12u1
for package in *.deb; do dpkg-deb -x "$package" .; done
mkdir data
[ "$(id -u)" != 0 ] || chown nobody data
"${as[@]}" "$bin/initdb" -D data -U postgres -A trust >/dev/null
"${as[@]}" "$bin/pg_ctl" -D data -w -l data/log -o "-c listen_addresses='' -k $dir/data" start >/dev/null
"$bin/postgres" --version
export PGHOST="$dir/data" PGUSER=postgres
sql() { "$bin/psql" -XqAt -v ON_ERROR_STOP=1 "$@"; }

sql -c 'create database restored' -c "create table orders (id int primary key) partition by range (id);
  create table invoices (order_id int primary key); create table notes (order_id int references orders references invoices);
  create table orders_1 partition of orders for values from (1) to (1000)"
"$bin/pg_dump" -Fc postgres | "$bin/pg_restore" -d restored 2>said || true
grep 'constraint "notes_order_id_fkey1" for relation "notes" already exists' said
ask="select count(*) from pg_constraint where contype = 'f' and conparentid = 0"
seen="before: $(sql -c "$ask"), after: $(sql -d restored -c "$ask")"
echo "$seen"
[ "$seen" = 'before: 2, after: 1' ]
