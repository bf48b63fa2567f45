#!/usr/bin/env bash
# Garage 2.2.0 accepts a conditional PutObject and overwrites the existing object.
#
# In S3, PutObject with "If-None-Match: *" fails with 412 if the key exists. Backup tools use it so that only one of two writers
# can create a record. A store that lacks the feature could answer 501; Garage answers 200, so the writer cannot tell.
#
# Input: two conditional writes of the same key, then a read (AWS SDK for JavaScript 3.1169.0).
# Expected: 200, 412, and the first content. Seen: "200 200 second".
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
micromamba create --yes --quiet --prefix "$dir/env" --channel conda-forge --override-channels garage=2.2.0 >/dev/null
npm install --silent --no-audit --no-fund --prefix "$dir" @aws-sdk/client-s3@3.1169.0 >/dev/null

random_hex() { node -p "crypto.randomBytes($1).toString('hex')"; }
port=$((10000 + RANDOM % 5000))
cat >"$dir/garage.toml" <<TOML
metadata_dir = "$dir/meta"
data_dir = "$dir/data"
db_engine = "sqlite"
replication_factor = 1
rpc_bind_addr = "127.0.0.1:$((port + 1))"
rpc_public_addr = "127.0.0.1:$((port + 1))"
rpc_secret = "$(random_hex 32)"
[s3_api]
s3_region = "garage"
api_bind_addr = "127.0.0.1:$port"
TOML
garage() { "$dir/env/bin/garage" -c "$dir/garage.toml" "$@" 2>/dev/null; }
garage --version | cut -d' ' -f1,2
"$dir/env/bin/garage" -c "$dir/garage.toml" server >/dev/null 2>&1 &
server=$!
for _ in $(seq 120); do garage status >/dev/null && break || sleep 0.5; done

export AWS_ACCESS_KEY_ID="GK$(random_hex 12)" AWS_SECRET_ACCESS_KEY="$(random_hex 32)" AWS_REGION=garage
{
  garage layout assign --zone example --capacity 1G "$(garage node id --quiet | cut -d@ -f1)"
  garage layout apply --version 1
  garage key import --yes "$AWS_ACCESS_KEY_ID" "$AWS_SECRET_ACCESS_KEY"
  garage bucket create example
  garage bucket allow --read --write example --key "$AWS_ACCESS_KEY_ID"
} >/dev/null

cat >"$dir/main.mjs" <<'JS'
import { S3 } from '@aws-sdk/client-s3'

const s3 = new S3({ endpoint: `http://127.0.0.1:${process.argv[2]}`, forcePathStyle: true })
const object = { Bucket: 'example', Key: 'record' }
const create = async (Body) => (await s3.putObject({ ...object, Body, IfNoneMatch: '*' }).catch((error) => error)).$metadata.httpStatusCode
const statuses = [await create('first'), await create('second')]
console.log([...statuses, await (await s3.getObject(object)).Body.transformToString()].join(' '))
JS

seen=$(node --no-warnings "$dir/main.mjs" "$port")
echo "$seen"
[ "$seen" = '200 200 second' ] || { echo 'This has changed.'; exit 1; }
