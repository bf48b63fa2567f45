#!/usr/bin/env bash
# A dump and its restore by PostgreSQL 15.18 change the values of a generated column, without an error or a warning.
#
# NULLIF compares by the operator = that the search path finds, and SQL has no way to write its schema. A dump is restored with an
# empty search path, so a citext column is then compared as text, by case. The dump has no values of generated columns: they are
# computed again, by the other operator.
#
# Ordinary input: a citext column, a stored column nullif(answer, 'none'), and the row 'NONE'.
# Expected: NULL in both databases. Seen: before: NULL, after: NONE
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

sql -c 'create database restored' -c "create extension citext;
  create table replies (answer citext, given citext generated always as (nullif(answer, 'none')) stored); insert into replies values ('NONE')"
"$bin/pg_dump" -Fc postgres | "$bin/pg_restore" --exit-on-error -d restored
ask="select coalesce(given, 'NULL') from replies"
seen="before: $(sql -c "$ask"), after: $(sql -d restored -c "$ask")"
echo "$seen"
[ "$seen" = 'before: NULL, after: NONE' ]
