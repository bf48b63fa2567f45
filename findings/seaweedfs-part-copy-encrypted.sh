#!/usr/bin/env bash
# SeaweedFS 4.18 stores wrong data, without an error, if a multipart copy reads an object that has server-side encryption (SSE-S3).
#
# In S3, UploadPartCopy copies the plain bytes of a range, whatever the encryption of the original is. Programs must use it for objects
# above 5 GB, and many use it for smaller ones.
#
# Ordinary input: an object of 6 MB with ServerSideEncryption AES256, copied with CopyObject and with one UploadPartCopy (AWS SDK for
# JavaScript 3.1169.0). Expected: both copies equal the original. Seen: "original: equal; CopyObject: equal; UploadPartCopy: differs".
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
import { randomBytes } from 'node:crypto'
import { setTimeout as delay } from 'node:timers/promises'
import { S3 } from '@aws-sdk/client-s3'

const s3 = new S3({ endpoint: `http://127.0.0.1:${process.argv[2]}`, forcePathStyle: true })
for (let tries = 0; tries < 120 && !(await s3.listBuckets().catch(() => false)); tries++) await delay(500)
const [Bucket, CopySource, data] = ['example', 'example/original', randomBytes(6_000_000)]
await s3.createBucket({ Bucket })
await s3.putObject({ Bucket, Key: 'original', Body: data, ServerSideEncryption: 'AES256' })
await s3.copyObject({ Bucket, Key: 'CopyObject', CopySource })

const copy = { Bucket, Key: 'UploadPartCopy' }
const { UploadId } = await s3.createMultipartUpload(copy)
const { CopyPartResult } = await s3.uploadPartCopy({ ...copy, UploadId, PartNumber: 1, CopySource })
await s3.completeMultipartUpload({ ...copy, UploadId, MultipartUpload: { Parts: [{ PartNumber: 1, ETag: CopyPartResult.ETag }] } })

const results = []
for (const Key of ['original', 'CopyObject', 'UploadPartCopy']) {
  const { Body } = await s3.getObject({ Bucket, Key })
  results.push(`${Key}: ${data.equals(await Body.transformToByteArray()) ? 'equal' : 'differs'}`)
}
console.log(results.join('; '))
JS

seen=$(node --no-warnings "$dir/main.mjs" "$port")
echo "$seen"
[ "$seen" = 'original: equal; CopyObject: equal; UploadPartCopy: differs' ] || { echo 'This has changed.'; exit 1; }
