#!/usr/bin/env bash
# Azurite 3.37.0 refuses a create-only Put Blob with BlobAlreadyExists if the name has only uncommitted blocks.
#
# Azurite itself treats that blob as missing in other requests: Get Blob Properties answers 404, and a create-only Put Block List succeeds.
# After an interrupted upload, a client is therefore told that a blob exists which it cannot read. Azure itself was not tested.
#
# Input: Put Block, Get Blob Properties, then Put Blob and Put Block List with "If-None-Match: *" (@azure/storage-blob 12.34.0).
# Expected: 201, 404, 201, and a refusal. Seen: "201 404 409 201".
#
# Needs Node 22 or later and npm. Exits with 0 as long as this is so, and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
server=
stop() {
  [ -z "$server" ] || { kill "$server" && wait "$server" || true; }
  rm -rf "$dir"
}
trap stop EXIT
npm install --silent --ignore-scripts --no-audit --no-fund --prefix "$dir" azurite@3.37.0 @azure/storage-blob@12.34.0 >/dev/null

port=$((10000 + RANDOM % 5000))
node "$dir/node_modules/azurite/dist/src/blob/main.js" --blobHost 127.0.0.1 --blobPort "$port" --location "$dir" \
  --silent --disableTelemetry --skipApiVersionCheck >"$dir/log" 2>&1 &
server=$!
for _ in $(seq 120); do grep -q listens "$dir/log" && break || sleep 0.5; done

cat >"$dir/main.mjs" <<'JS'
import { BlobServiceClient, ContainerClient } from '@azure/storage-blob'

const { credential } = BlobServiceClient.fromConnectionString('UseDevelopmentStorage=true')
const container = new ContainerClient(`http://127.0.0.1:${process.argv[2]}/devstoreaccount1/example`, credential)
await container.create()
const blob = container.getBlockBlobClient('record')
const createOnly = { conditions: { ifNoneMatch: '*' } }
const status = (request) => request.then(({ _response }) => _response.status, ({ statusCode }) => statusCode)
console.log(
  [
    await status(blob.stageBlock('AAAA', 'a', 1)),
    await status(blob.getProperties()),
    await status(blob.upload('b', 1, createOnly)),
    await status(blob.commitBlockList(['AAAA'], createOnly)),
  ].join(' '),
)
JS

seen=$(node "$dir/main.mjs" "$port")
echo "$seen"
[ "$seen" = '201 404 409 201' ] || { echo 'This has changed.'; exit 1; }
