#!/usr/bin/env bash
# In Temporal's TypeScript client 1.24.0, `fetchHistory()` of a missing workflow throws a raw gRPC error.
#
# The other methods of a workflow handle throw WorkflowNotFoundError, or NamespaceNotFoundError for a missing namespace. Code that
# catches WorkflowNotFoundError therefore fails on `fetchHistory()`, and the gRPC code does not tell the two causes apart.
#
# Ordinary input: a handle for a workflow ID that was never started, on `temporal server start-dev` (conda-forge's temporalio-cli 1.7.0).
# Expected: WorkflowNotFoundError from `describe()`, `result()` and `fetchHistory()`. Seen: a plain Error with the code 5 from the last.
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
npm install --silent --no-audit --no-fund --prefix "$dir" @temporalio/client@1.24.0 >/dev/null

port=$(node -e 'const s = require("net").createServer().listen(0, "127.0.0.1", () => { console.log(s.address().port); s.close() })')
"$dir/env/bin/temporal" server start-dev --headless --ip 127.0.0.1 --port "$port" --log-level never >/dev/null 2>&1 &
server=$!
for _ in $(seq 100); do
  "$dir/env/bin/temporal" workflow count --address "127.0.0.1:$port" >/dev/null 2>&1 && break
  sleep 0.5
done

cat >"$dir/main.mjs" <<'JS'
import { Client, Connection } from '@temporalio/client'

const connection = await Connection.connect({ address: `127.0.0.1:${process.argv[2]}` })
const handle = new Client({ connection }).workflow.getHandle('never-started')
const seen = []
for (const method of ['describe', 'result', 'fetchHistory']) seen.push(await handle[method]().catch(({ name, code = '' }) => name + code))
console.log(seen.join(' '))
await connection.close()
JS

seen=$(cd "$dir" && node main.mjs "$port")
echo "errors of describe, result and fetchHistory: $seen"
[ "$seen" = 'WorkflowNotFoundError WorkflowNotFoundError Error5' ] || { echo 'This has changed.'; exit 1; }
