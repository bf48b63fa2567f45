#!/usr/bin/env bash
# SeaweedFS 4.18 tells neither how old a multipart upload is, nor that it was aborted.
#
# In S3, ListMultipartUploads gives the time at which each upload began, and ListParts of an aborted upload fails with
# NoSuchUpload. Programs that clean up rely on the first to spare running uploads, and on the second to see that an abort worked.
#
# Ordinary input: one upload with one part is listed, aborted, and asked for its parts (AWS SDK for JavaScript 3.1169.0).
# Expected: a time, then NoSuchUpload. Seen: "initiated: none; after the abort: 200 with 0 parts".
#
# Needs Node 20 or later, npm and micromamba. Exits with 0 as long as this is so, and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
server=
stop() {
  [ -z "$server" ] || { kill "$server" && wait "$server" || true; }
  rm -rf "$dir"
}
trap stop EXIT
export MAMBA_ROOT_PREFIX="$dir/mamba"
micromamba create --yes --quiet --prefix "$dir/env" --channel conda-forge --override-channels seaweedfs=4.18 >/dev/null
npm install --silent --no-audit --no-fund --prefix "$dir" @aws-sdk/client-s3@3.1169.0 >/dev/null
"$dir/env/bin/weed" version | sed -n 1p

export AWS_ACCESS_KEY_ID=example AWS_SECRET_ACCESS_KEY=example-secret AWS_REGION=us-east-1
port=$((10000 + RANDOM % 5000))
mkdir "$dir/data"
"$dir/env/bin/weed" -logtostderr=true server -ip=127.0.0.1 -ip.bind=127.0.0.1 -dir="$dir/data" -master.telemetry=false \
  -master.port=$((port + 1)) -volume.port=$((port + 2)) -filer.port=$((port + 3)) -master.volumeSizeLimitMB=64 -volume.max=0 \
  -volume.preStopSeconds=0 -s3 -s3.port="$port" -s3.port.iceberg=0 >/dev/null 2>&1 &
server=$!

cat >"$dir/main.mjs" <<'JS'
import { setTimeout as delay } from 'node:timers/promises'
import { S3 } from '@aws-sdk/client-s3'

const s3 = new S3({ endpoint: `http://127.0.0.1:${process.argv[2]}`, forcePathStyle: true })
for (let tries = 0; tries < 120 && !(await s3.listBuckets().catch(() => false)); tries++) await delay(500)
const object = { Bucket: 'example', Key: 'report' }
await s3.createBucket(object)
const { UploadId } = await s3.createMultipartUpload(object)
await s3.uploadPart({ ...object, UploadId, PartNumber: 1, Body: 'some text' })
const { Uploads } = await s3.listMultipartUploads(object)
await s3.abortMultipartUpload({ ...object, UploadId })
const after = await s3.listParts({ ...object, UploadId }).then(
  ({ $metadata, Parts = [] }) => `${$metadata.httpStatusCode} with ${Parts.length} parts`,
  (error) => error.name,
)
console.log(`initiated: ${Uploads[0].Initiated ?? 'none'}; after the abort: ${after}`)
JS

seen=$(node --no-warnings "$dir/main.mjs" "$port")
echo "$seen"
[ "$seen" = 'initiated: none; after the abort: 200 with 0 parts' ] || { echo 'This has changed.'; exit 1; }
