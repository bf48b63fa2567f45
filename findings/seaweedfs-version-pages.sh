#!/usr/bin/env bash
# SeaweedFS 4.18 leaves keys out of a listing of versions that has several pages.
#
# In S3, the pages of ListObjectVersions together contain every version. SeaweedFS skips `orders-eu/a` if the first page ends inside
# `orders/`, which sorts after it. A program that recovers deleted objects then misses some, without an error.
#
# Ordinary input: five objects in a bucket with versioning, listed with two per page (AWS SDK for JavaScript 3.1169.0).
# Expected: five keys. Seen: "orders/a orders/b orders/c orders/d".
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
const Bucket = 'example'
await s3.createBucket({ Bucket })
await s3.putBucketVersioning({ Bucket, VersioningConfiguration: { Status: 'Enabled' } })
for (const Key of ['orders-eu/a', 'orders/a', 'orders/b', 'orders/c', 'orders/d']) await s3.putObject({ Bucket, Key, Body: 'some text' })
const keys = []
let page = {}
do {
  page = await s3.listObjectVersions({ Bucket, MaxKeys: 2, KeyMarker: page.NextKeyMarker, VersionIdMarker: page.NextVersionIdMarker })
  keys.push(...page.Versions.map(({ Key }) => Key))
} while (page.IsTruncated)
console.log(keys.join(' '))
JS

seen=$(node --no-warnings "$dir/main.mjs" "$port")
echo "$seen"
[ "$seen" = 'orders/a orders/b orders/c orders/d' ] || { echo 'This has changed.'; exit 1; }
