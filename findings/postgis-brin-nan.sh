#!/usr/bin/env bash
# In PostGIS 3.3.2, one point with a NaN coordinate makes a BRIN index miss the ordinary points of the same block range.
#
# The geometry type accepts NaN, and neither the insert nor the index build warns. Also seen with PostGIS 3.6.4.
#
# Input: the rows POINT(NaN 1) and POINT(1 1), and a search for POINT(1 1) with the operator &&.
# Expected: 1 row with either plan. Seen: 1 row with a sequential scan, and 0 rows through the index.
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
apt-get download -qq postgresql-15=15.18-0+deb12u1 postgresql-client-15=15.18-0+deb12u1 \
  postgresql-15-postgis-3=3.3.2+dfsg-1+b1 postgresql-15-postgis-3-scripts=3.3.2+dfsg-1 \
  libgeos-c1v5 libgeos3.11.1 libproj25 libjson-c5 libprotobuf-c1
for package in *.deb; do dpkg-deb -x "$package" .; done
# The package's installation script would create this link.
ln -s postgis-3.control usr/share/postgresql/15/extension/postgis.control
mkdir data
[ "$(id -u)" != 0 ] || chown nobody data
"${as[@]}" "$bin/initdb" -D data -U postgres -A trust -N >/dev/null
"${as[@]}" env LD_LIBRARY_PATH="$dir/usr/lib/x86_64-linux-gnu" \
  "$bin/pg_ctl" -D data -w -l data/log -o "-c listen_addresses='' -k $dir/data" start >/dev/null
export PGHOST="$dir/data" PGUSER=postgres
sql() { "$bin/psql" -XqAt -v ON_ERROR_STOP=1 "$@"; }

sql -c "create extension postgis; create table sites (g geometry); insert into sites values ('POINT(NaN 1)'), ('POINT(1 1)');
  create index on sites using brin (g); select 'PostGIS ' || postgis_lib_version()"
search="select count(*) from sites where g && 'POINT(1 1)'::geometry"
scanned=$(sql -c "set enable_bitmapscan = off; $search")
indexed=$(sql -c "set enable_seqscan = off; $search")
echo "sequential scan: $scanned, index: $indexed"
[ "$scanned $indexed" = '1 0' ]
