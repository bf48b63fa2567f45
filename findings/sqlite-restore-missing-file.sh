#!/usr/bin/env bash
# In the sqlite3 shell 3.50.4, ".restore" from a file that does not exist empties the open database and exits with 0.
#
# The shell opens the backup with the flag that creates a missing file, and then copies that new, empty database over the target. A restore
# script with a mistyped path, or with an unmounted backup disk, therefore erases the live data and reports success.
# Holdfast passes the backup as a URI with mode=ro, which makes the command fail instead.
#
# Input: a database with one table, and ".restore" with the path of a missing file.
# Expected: an error, and one table. Seen: "exit 0, tables 0, backup file created".
#
# Needs micromamba. Exits with 0 as long as this is so, and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
export MAMBA_ROOT_PREFIX="$dir/mamba"
micromamba create --yes --quiet --prefix "$dir/env" --channel conda-forge --override-channels sqlite=3.50.4 >/dev/null
sqlite() { "$dir/env/bin/sqlite3" -bail "$dir/live.db" "$@"; }
sqlite 'select sqlite_version()'

sqlite 'create table orders (id integer primary key); insert into orders values (1)'
status=0
sqlite ".restore $dir/backup.db" || status=$?
seen="exit $status, tables $(sqlite 'select count(*) from sqlite_schema'), backup file $([ -e "$dir/backup.db" ] && echo created || echo missing)"
echo "$seen"
[ "$seen" = 'exit 0, tables 0, backup file created' ] || { echo 'This has changed.'; exit 1; }
