#!/usr/bin/env bash
# pg_restore fails on a table with system versioning from periods 1.2.2, and leaves its history table writable by the owner.
#
# The extension revokes all privileges but SELECT on the history table. pg_dump writes that as REVOKE ALL and GRANT SELECT.
# pg_restore runs privileges last, when the extension's catalog is loaded, and the extension's event trigger rejects the REVOKE.
#
# Ordinary input: one table, add_system_time_period and add_system_versioning.
# Expected: no error, and the privileges {postgres=r/postgres} in both databases.
# Seen: ERROR:  cannot revoke SELECT directly from "public.prices_history", and before: {postgres=r/postgres}, after: default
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
apt-get download -qq postgresql-15=15.18-0+deb12u1 postgresql-client-15=15.18-0+deb12u1 postgresql-15-periods=1.2.2-1+b1
for package in *.deb; do dpkg-deb -x "$package" .; done
mkdir data
[ "$(id -u)" != 0 ] || chown nobody data
"${as[@]}" "$bin/initdb" -D data -U postgres -A trust -N >/dev/null
"${as[@]}" "$bin/pg_ctl" -D data -w -l data/log -o "-c listen_addresses='' -k $dir/data" start >/dev/null
"$bin/postgres" --version
export PGHOST="$dir/data" PGUSER=postgres
sql() { "$bin/psql" -XqAt -v ON_ERROR_STOP=1 "$@"; }

sql -o /dev/null -c 'create database restored' -c "create extension periods cascade; create table prices (id int primary key);
  select periods.add_system_time_period('prices'); select periods.add_system_versioning('prices')"
errors=$("$bin/pg_dump" -Fc postgres | "$bin/pg_restore" -d restored 2>&1 || true)
ask="select coalesce(relacl::text, 'default') from pg_class where relname = 'prices_history'"
seen="before: $(sql -c "$ask"), after: $(sql -d restored -c "$ask")"
echo "$errors"
echo "$seen"
[[ "$errors" == *'cannot revoke SELECT directly from "public.prices_history"'* ]]
[ "$seen" = 'before: {postgres=r/postgres}, after: default' ]
