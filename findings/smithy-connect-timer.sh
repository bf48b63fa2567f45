#!/usr/bin/env bash
# In @smithy/node-http-handler 4.14.2, the HTTP handler of the AWS SDK, an aborted request can keep Node running until connectionTimeout.
#
# For a timeout of two seconds or more, the handler starts its timer one second after the request, and only a successful connection clears
# that timer. An abort rejects the request at once, but the process cannot exit. Holdfast's probes of a bucket set no connectionTimeout.
#
# Input: connectionTimeout 6000, a name lookup that is still pending, and an abort after 0.5 s or after 1.5 s.
# Expected: no timer after either abort. Seen: "AbortError, timers: 0" after 0.5 s, and "AbortError, timers: 1" after 1.5 s.
#
# Needs npm. Exits with 0 as long as this is so, and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
npm install --silent --prefix . @smithy/node-http-handler@4.14.2

abort_after() {
  node -e '
const { NodeHttpHandler } = require("@smithy/node-http-handler")
const handler = new NodeHttpHandler({ connectionTimeout: 6000, httpAgent: { lookup() {} } })
const aborter = new AbortController()
setTimeout(() => aborter.abort(), Number(process.argv[1]))
const request = { protocol: "http:", hostname: "bucket.example", method: "HEAD", path: "/", headers: {} }
handler.handle(request, { abortSignal: aborter.signal }).catch(({ name }) => {
  handler.destroy()
  setImmediate(() => console.log(`${name}, timers: ${process.getActiveResourcesInfo().filter((type) => type === "Timeout").length}`))
})' "$1"
}
seen="$(abort_after 500); $(abort_after 1500)"
echo "$seen"
[ "$seen" = 'AbortError, timers: 0; AbortError, timers: 1' ] || { echo 'This has changed.'; exit 1; }
