#!/usr/bin/env bash
# versitygw 1.8.0 refuses a create-only write to the key of a deleted object.
#
# In S3, a PUT with "If-None-Match: *" succeeds if the current version is a delete marker. With the posix backend, HEAD says that the key
# is free, and the PUT says that it is taken. A program that never overwrites can then not write that key again.
#
# Ordinary input: one upload to a bucket with versioning, its deletion, and a create-only upload (AWS SDK for JavaScript 3.1169.0).
# Expected: "HEAD 404, PUT 200". Seen: "HEAD 404, PUT 412".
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

export AWS_ACCESS_KEY_ID=example AWS_SECRET_ACCESS_KEY=example-secret AWS_REGION=us-east-1
port=$((10000 + RANDOM % 5000))
mkdir "$dir/data" "$dir/versions"
ROOT_ACCESS_KEY_ID=$AWS_ACCESS_KEY_ID ROOT_SECRET_ACCESS_KEY=$AWS_SECRET_ACCESS_KEY "${VERSITYGW:-$dir/versitygw}" --port "127.0.0.1:$port" \
  posix --versioning-dir "$dir/versions" "$dir/data" >/dev/null 2>&1 &
server=$!

cat >"$dir/main.mjs" <<'JS'
import { setTimeout as delay } from 'node:timers/promises'
import { S3 } from '@aws-sdk/client-s3'

const s3 = new S3({ endpoint: `http://127.0.0.1:${process.argv[2]}`, forcePathStyle: true })
for (let tries = 0; tries < 120 && !(await s3.listBuckets().catch(() => false)); tries++) await delay(500)
const object = { Bucket: 'example', Key: 'report' }
await s3.createBucket(object)
await s3.putBucketVersioning({ ...object, VersioningConfiguration: { Status: 'Enabled' } })
await s3.putObject({ ...object, Body: 'some text' })
await s3.deleteObject(object)
const getStatus = async (request) => (await request.catch((error) => error)).$metadata.httpStatusCode
const head = await getStatus(s3.headObject(object))
console.log(`HEAD ${head}, PUT ${await getStatus(s3.putObject({ ...object, Body: 'new text', IfNoneMatch: '*' }))}`)
JS

seen=$(node --no-warnings "$dir/main.mjs" "$port")
echo "$seen"
[ "$seen" = 'HEAD 404, PUT 412' ] || { echo 'This has changed.'; exit 1; }
