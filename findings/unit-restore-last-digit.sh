#!/usr/bin/env bash
# A dump and its restore change values of postgresql-unit 7.7, so that a search for an equal value no longer finds the row.
#
# The type prints a value with a prefix, 28.8000000000000007 mm for 0.0288 m, and reading that text gives the next larger
# float. pg_dump's extra_float_digits does not prevent it. Dumping with unit.output_base_units = on does.
#
# Ordinary input: the value '0.0288 m'.
# Expected: 0.0288 in both databases. Seen: before: 0.0288, after: 0.028800000000000003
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
apt-get download -qq postgresql-15=15.18-0+deb12u1 postgresql-client-15=15.18-0+deb12u1 postgresql-15-unit=7.7-1
for package in *.deb; do dpkg-deb -x "$package" .; done
# The extension's script reads its data files by their absolute paths.
sed -i "s#'/usr/share/#'$dir/usr/share/#" usr/share/postgresql/15/extension/unit--*.sql
mkdir data
[ "$(id -u)" != 0 ] || chown nobody data
"${as[@]}" "$bin/initdb" -D data -U postgres -A trust -N >/dev/null
"${as[@]}" "$bin/pg_ctl" -D data -w -l data/log -o "-c listen_addresses='' -k $dir/data" start >/dev/null
"$bin/postgres" --version
export PGHOST="$dir/data" PGUSER=postgres
sql() { "$bin/psql" -XqAt -v ON_ERROR_STOP=1 "$@"; }

sql -c 'create database restored' -c "create extension unit; create table walls as select '0.0288 m'::unit as height"
"$bin/pg_dump" -Fc postgres | "$bin/pg_restore" --exit-on-error -d restored
ask='select value(height) from walls'
seen="before: $(sql -c "$ask"), after: $(sql -d restored -c "$ask")"
echo "$seen"
[ "$seen" = 'before: 0.0288, after: 0.028800000000000003' ]
