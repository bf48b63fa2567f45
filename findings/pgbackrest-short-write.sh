#!/usr/bin/env bash
# pgBackRest 2.45 does not say that the disk is full if a restore fills it in the middle of a write.
#
# The kernel stores the part of the buffer that fits and returns that length without an error. pgBackRest treats the short write
# as a failure and has no error number to print. An operator, or a program that looks for "No space left on device", sees no cause.
#
# Ordinary input: a backup of a new cluster, restored to a file system of 3 MiB.
# Expected: "No space left on device". Seen: ERROR: [064]: ... unable to write '<file>', with nothing after the file name.
#
# Needs root (it mounts a tmpfs), Debian 12 (x86-64), postgresql-15, and the libraries that pgbackrest depends on.
# Exits with 0 as long as this is so, and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
trap 'umount "$dir/small" || true; rm -rf "$dir"' EXIT
chown nobody "$dir"
cd "$dir"
mkdir small
mount -t tmpfs -o size=3m,mode=777 tmpfs small

apt-get download -qq pgbackrest=2.45-1
dpkg-deb -x pgbackrest_*.deb package
package/usr/bin/pgbackrest version
backrest() {
  runuser -u nobody -- package/usr/bin/pgbackrest --no-config --stanza=demo --repo1-path="$dir/repo" --lock-path="$dir/lock" \
    --log-level-file=off --log-level-console=error "$@"
}

runuser -u nobody -- /usr/lib/postgresql/15/bin/initdb -D "$dir/data" --no-sync -A trust >/dev/null
backrest --pg1-path="$dir/data" --no-online stanza-create
backrest --pg1-path="$dir/data" --no-online --compress-type=none --type=full backup 2>/dev/null
output=$(backrest --pg1-path="$dir/small/data" --spool-path="$dir/spool" restore 2>&1 || true)
printf '%s\n' "$output"
df --output=pcent small | grep -q 100%
grep -qE "\[064\].* unable to write '[^']*'$" <<<"$output"
