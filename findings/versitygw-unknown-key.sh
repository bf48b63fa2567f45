#!/usr/bin/env bash
# versitygw 1.8.0 answers a request with an unknown access key ID with the HTTP status 404.
#
# Amazon S3 answers 403 InvalidAccessKeyId. A client that takes 404 for a missing object sees an empty bucket after its key was replaced.
# The answer to HEAD has no body, so nothing tells it from that for a missing object.
#
# Ordinary input: a gateway with only its root account, and a client that still has an earlier key (AWS SDK for JavaScript 3.1169.0).
# Expected: 403. Seen: "GET 404 XAdminUserNotFound, HEAD 404 NotFound".
#
# Needs Node 20 or later, npm, and Go unless VERSITYGW names the program. Exits with 0 as long as this is so, and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
server=
stop() {
  [ -z "$server" ] || { kill "$server" && wait "$server" || true; }
  rm -rf "$dir"
}
trap stop EXIT
[ -n "${VERSITYGW:-}" ] || GOBIN="$dir" go install github.com/versity/versitygw/cmd/versitygw@v1.8.0
npm install --silent --no-audit --no-fund --prefix "$dir" @aws-sdk/client-s3@3.1169.0 >/dev/null

port=$((10000 + RANDOM % 5000))
mkdir "$dir/data"
ROOT_ACCESS_KEY_ID=current ROOT_SECRET_ACCESS_KEY=example-secret "${VERSITYGW:-$dir/versitygw}" --port "127.0.0.1:$port" \
  posix "$dir/data" >/dev/null 2>&1 &
server=$!

cat >"$dir/main.mjs" <<'JS'
import { setTimeout as delay } from 'node:timers/promises'
import { S3 } from '@aws-sdk/client-s3'

const settings = { endpoint: `http://127.0.0.1:${process.argv[2]}`, forcePathStyle: true, region: 'us-east-1' }
const open = (accessKeyId) => new S3({ ...settings, credentials: { accessKeyId, secretAccessKey: 'example-secret' } })
const [current, earlier] = [open('current'), open('earlier')]
for (let tries = 0; tries < 120 && !(await current.listBuckets().catch(() => false)); tries++) await delay(500)
const object = { Bucket: 'example', Key: 'report' }
await current.createBucket(object)
await current.putObject({ ...object, Body: 'some text' })

const describe = (request) => request.then(() => 'accepted', (error) => `${error.$metadata.httpStatusCode} ${error.name}`)
console.log(`GET ${await describe(earlier.getObject(object))}, HEAD ${await describe(earlier.headObject(object))}`)
JS

seen=$(node --no-warnings "$dir/main.mjs" "$port")
echo "$seen"
[ "$seen" = 'GET 404 XAdminUserNotFound, HEAD 404 NotFound' ] || { echo 'This has changed.'; exit 1; }
