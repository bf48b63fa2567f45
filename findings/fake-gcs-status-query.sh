#!/usr/bin/env bash
# fake-gcs-server 1.56.1 completes a resumable upload when a client only asks for its status.
#
# Google documents an empty PUT with "Content-Range: bytes */*" as a status query, which an incomplete upload answers with 308:
# https://cloud.google.com/storage/docs/performing-resumable-uploads#status-check
# The emulator publishes the incomplete object instead, so it cannot test an interrupted upload. Google Cloud itself was not tested.
#
# Input: the first 256 KiB of an upload, a status query, then a request for the object's metadata.
# Expected: "308 308 404". Seen: "308 200 200".
#
# Needs Go and curl. Exits with 0 as long as this is so, and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
server=
stop() {
  [ -z "$server" ] || { kill "$server" && wait "$server" || true; }
  rm -rf "$dir"
}
trap stop EXIT
CGO_ENABLED=0 GOBIN=$dir go install github.com/fsouza/fake-gcs-server@v1.56.1

port=$((10000 + RANDOM % 5000))
url=http://127.0.0.1:$port
mkdir -p "$dir/data/example"
"$dir/fake-gcs-server" -scheme http -host 127.0.0.1 -port "$port" -backend memory -data "$dir/data" >"$dir/log" 2>&1 &
server=$!
for _ in $(seq 120); do curl -fso /dev/null "$url/storage/v1/b/example" && break || sleep 0.5; done

status() { curl -so /dev/null -w '%{http_code}' "$@"; }
session=$(curl -so /dev/null -w '%header{location}' -X POST "$url/upload/storage/v1/b/example/o?uploadType=resumable&name=a")
seen=$(head -c 262144 /dev/zero | status -X PUT -H 'Content-Range: bytes 0-262143/*' --data-binary @- "$session")
seen+=" $(status -X PUT -H 'Content-Range: bytes */*' -H 'Content-Length: 0' "$session")"
seen+=" $(status "$url/storage/v1/b/example/o/a")"
echo "$seen"
[ "$seen" = '308 200 200' ] || { echo 'This has changed.'; exit 1; }
