#!/usr/bin/env bash
# PostgreSQL 17.9 cannot replay its archive across a timeline switch if a transaction was prepared shortly before that switch.
#
# Recovery fetches the segment with the switch only under its name on the new timeline. With hot_standby = on (the default), it then
# reads the PREPARE record again from the same segment under its name on the old timeline, which it never fetched.
#
# Ordinary input: a base backup, PREPARE TRANSACTION, a point-in-time recovery, and a second recovery from the same backup.
# Expected: the second recovery succeeds. Seen: FATAL: requested WAL segment pg_wal/00000001... has already been removed,
# although the archive has that segment.
#
# Needs root (it runs the servers as nobody) and micromamba. Exits with 0 as long as this is so, and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
pg() { runuser -u nobody -- "$dir/pg/bin/$1" "${@:2}"; }
trap 'for data in source first second; do pg pg_ctl -D $data -m immediate stop >/dev/null 2>&1 || true; done; rm -rf "$dir"' EXIT
chown nobody "$dir"
cd "$dir"
micromamba create -y -q -r "$dir/mamba" -p "$dir/pg" -c conda-forge postgresql=17.9 >/dev/null
pg postgres --version
sql() { pg psql -h "$dir" -d postgres -qAtc "$1"; }
await_primary() { until [ "$(sql 'select pg_is_in_recovery()')" = f ]; do sleep 0.1; done; }

install -d -o nobody archive
pg initdb -D source --no-sync -A trust >/dev/null
cat >>source/postgresql.conf <<END
listen_addresses = ''
unix_socket_directories = '$dir'
max_prepared_transactions = 1
archive_mode = on
archive_command = 'cp %p $dir/archive/%f'
restore_command = 'cp $dir/archive/%f %p'
END
pg pg_ctl -D source -l source.log -s start
pg pg_basebackup -h "$dir" -D first -X none -c fast --no-sync 2>/dev/null
touch first/recovery.signal
cp -a first second
sql "begin; create table orders (); prepare transaction 'open'"
sql "select pg_create_restore_point('before')" >/dev/null
# A clean shutdown archives the last segment.
pg pg_ctl -D source -s stop

pg pg_ctl -D first -l first.log -s -o '-c recovery_target_name=before -c recovery_target_action=promote' start
await_primary
sql "commit prepared 'open'"
pg pg_ctl -D first -s stop

runuser -u nobody -- timeout 30 pg/bin/postgres -D second 2>second.log || true
grep -E 'restored log file|FATAL' second.log
missing=$(grep -oP 'requested WAL segment pg_wal/\K00000001\w+(?= has already been removed)' second.log)
test -f "archive/$missing"
