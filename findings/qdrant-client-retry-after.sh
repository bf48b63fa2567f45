#!/usr/bin/env bash
# @qdrant/js-client-rest 1.19.0 keeps only the first digit of the header Retry-After.
#
# Qdrant responds with 429 and Retry-After if a collection's rate limit is used up. The client takes the first character of the header's
# value, so a program that waits for `retry_after` seconds retries too early. The error also lacks the status and the server's message.
# Holdfast reads the header itself, and removes it before the client sees it.
#
# Input: a response with status 429 and "Retry-After: 30".
# Expected: "retry_after 30". Seen: "retry_after 3".
#
# Needs Node 22 or later, and npm. Exits with 0 as long as this is so, and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
npm install --prefix "$dir" --silent --no-audit --no-fund --legacy-peer-deps @qdrant/js-client-rest@1.19.0

cat >probe.mjs <<'EOF'
import { once } from 'node:events'
import { createServer } from 'node:http'
import { QdrantClient } from '@qdrant/js-client-rest'

const headers = { 'retry-after': '30', 'content-type': 'application/json', connection: 'close' }
const server = createServer((_, response) => response.writeHead(429, headers).end('{"status":{"error":"Rate limiting exceeded"}}'))
await once(server.listen(0, '127.0.0.1'), 'listening')
const client = new QdrantClient({ url: `http://127.0.0.1:${server.address().port}`, checkCompatibility: false })
await client.scroll('docs').catch((error) => console.log(`retry_after ${error.retry_after}`))
server.close()
EOF
seen=$(node probe.mjs)
echo "$seen"
[ "$seen" = 'retry_after 3' ] || { echo 'This has changed.'; exit 1; }
