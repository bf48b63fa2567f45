#!/usr/bin/env bash
# valkey-cli 9.1.0 cannot download the RDB file of a server of the same version once a hash field has an expiry time.
#
# The client does not announce its version, so the server writes the older RDB format, which has no such fields, and gives up.
# Holdfast reads the reply to SYNC itself, and announces a version first.
#
# Input: one hash with one field, and HEXPIRE of an hour on it.
# Expected: valkey-cli --rdb succeeds both times. Seen: "without expiry: downloaded; with expiry: failed".
#
# Needs micromamba. Exits with 0 as long as this is so, and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
server=
trap '[ -z "$server" ] || { kill "$server"; wait "$server" || true; }; rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --yes --quiet --prefix "$dir/env" --override-channels --channel conda-forge valkey-server=9.1.0 >/dev/null
env/bin/valkey-server --version
env/bin/valkey-server --port 0 --unixsocket "$dir/socket" --save '' --repl-diskless-sync-delay 0 >log &
server=$!
cli() { env/bin/valkey-cli -s "$dir/socket" "$@"; }
until cli ping >/dev/null 2>&1; do sleep 0.1; done
download() { cli --rdb copy.rdb >&2 && echo downloaded || echo failed; }

cli hset session token abc >/dev/null
before=$(download)
cli hexpire session 3600 fields 1 token >/dev/null
seen="without expiry: $before; with expiry: $(download)"
echo "$seen"
[ "$seen" = 'without expiry: downloaded; with expiry: failed' ]
