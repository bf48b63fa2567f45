#!/usr/bin/env bash
# PostgreSQL 15.18 replays a commit and shows its row, but pg_last_xact_replay_timestamp() has the time of the commit
# before it.
#
# This happens if recovery_target_lsn names the commit record, with the default recovery_target_inclusive = on. The same
# stop by recovery_target_xid reports the right time. A tool that takes this function for the age of the restored data
# then reports a loss that did not happen.
#
# Ordinary input: two single-row transactions, and a recovery to the second one.
# Expected: the time of the second commit with both targets. Seen: "lsn: 2 rows, time of commit 1" and
# "xid: 2 rows, time of commit 2".
#
# Needs Debian 12 (x86-64) and what PostgreSQL 15 depends on (apt-get install postgresql-15). Exits with 0 as long as this is so,
# and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
chmod 755 "$dir"
bin="$dir/usr/lib/postgresql/15/bin"
as=()
[ "$(id -u)" != 0 ] || as=(runuser -u nobody --)
stop() { "${as[@]}" "$bin/pg_ctl" -D "$dir/run/$1" -m "$2" stop >/dev/null; }
trap 'for name in primary lsn xid; do stop $name immediate 2>/dev/null || true; done; rm -rf "$dir"' EXIT
cd "$dir"
apt-get download -qq postgresql-15=15.18-0+deb12u1 postgresql-client-15=15.18-0+deb12u1
for package in *.deb; do dpkg-deb -x "$package" .; done
mkdir run
[ "$(id -u)" != 0 ] || chown nobody run
start() { "${as[@]}" "$bin/pg_ctl" -D "run/$1" -w -l "run/$1.log" -o "-c listen_addresses='' -k $dir/run $2" start >/dev/null; }
export PGHOST="$dir/run" PGUSER=postgres
sql() { "$bin/psql" -XqAt -v ON_ERROR_STOP=1 -c "$1"; }
"$bin/postgres" --version

"${as[@]}" "$bin/initdb" -D run/primary -U postgres -A trust -N >/dev/null
start primary '-c track_commit_timestamp=on -c autovacuum=off -c wal_keep_size=1GB'
sql 'create table orders (id int)'
for name in lsn xid; do "${as[@]}" "$bin/pg_basebackup" -D run/$name -c fast -N; done
from=$(sql 'select pg_current_wal_lsn()')
sql 'insert into orders values (1)'
sql 'insert into orders values (2)'
to=$(sql 'select pg_current_wal_lsn()')
commits=$(sql "select string_agg(format('(%s, %L::timestamptz)', id, pg_xact_commit_timestamp(xmin)), ',') from orders")
xid=$(sql 'select xmin from orders where id = 2')
stop primary fast
lsn=$("$bin/pg_waldump" -p run/primary/pg_wal -s "$from" -e "$to" -r Transaction -x "$xid" | grep -oP 'lsn: \K[0-9A-F/]+')

seen=
for name in lsn xid; do
  "${as[@]}" touch run/$name/recovery.signal
  start $name "-c restore_command='cp $dir/run/primary/pg_wal/%f %p' -c recovery_target_$name=${!name}"
  for _ in $(seq 100); do [ "$(sql 'select pg_get_wal_replay_pause_state()')" = paused ] && break || sleep 0.1; done
  seen+="$name: $(sql 'select count(*) from orders') rows, time of commit "
  seen+="$(sql "select id from (values $commits) c (id, at) where at = pg_last_xact_replay_timestamp()"); "
  stop $name immediate
done
echo "$seen"
[ "$seen" = 'lsn: 2 rows, time of commit 1; xid: 2 rows, time of commit 2; ' ]
