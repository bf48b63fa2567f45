#!/usr/bin/env bash
# In Temporal's TypeScript SDK 1.24.0, a gRPC error of a NativeConnection has empty `details`.
#
# A Client accepts both kinds of connection, and `isGrpcServiceError()` accepts the errors of both. With a Connection, `details` has the
# server's text. With a NativeConnection, only `message` has it, so code that reads `details` silently stops matching inside a worker.
#
# Ordinary input: `describeNamespace` of a missing namespace, on `temporal server start-dev` (conda-forge's temporalio-cli 1.7.0).
# Expected: the same `details` from both. Seen: "Namespace missing is not found." and "".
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
micromamba create --yes --quiet --prefix "$dir/env" --channel conda-forge --override-channels temporalio-cli=1.7.0 >/dev/null
npm install --silent --no-audit --no-fund --prefix "$dir" @temporalio/client@1.24.0 @temporalio/worker@1.24.0 >/dev/null

port=$(node -e 'const s = require("net").createServer().listen(0, "127.0.0.1", () => { console.log(s.address().port); s.close() })')
"$dir/env/bin/temporal" server start-dev --headless --ip 127.0.0.1 --port "$port" --log-level never >/dev/null 2>&1 &
server=$!
for _ in $(seq 100); do
  "$dir/env/bin/temporal" workflow count --address "127.0.0.1:$port" >/dev/null 2>&1 && break
  sleep 0.5
done

cat >"$dir/main.mjs" <<'JS'
import { Connection, isGrpcServiceError } from '@temporalio/client'
import { NativeConnection } from '@temporalio/worker'

const seen = []
for (const kind of [Connection, NativeConnection]) {
  const connection = await kind.connect({ address: `127.0.0.1:${process.argv[2]}` })
  const error = await connection.workflowService.describeNamespace({ namespace: 'missing' }).catch((error) => error)
  seen.push(isGrpcServiceError(error) && error.details)
  await connection.close()
}
console.log(JSON.stringify(seen))
JS

seen=$(cd "$dir" && node main.mjs "$port")
echo "details with Connection and NativeConnection: $seen"
[ "$seen" = '["Namespace missing is not found.",""]' ] || { echo 'This has changed.'; exit 1; }
