#!/usr/bin/env bash
# In Node 24.24.0, http.request changes the non-ASCII bytes of a Content-Disposition header if the body is passed to end().
#
# Node reads and writes a header value as one character per byte, and sends every other header unchanged. If it knows the length of the
# body, it decodes the bytes of Content-Disposition as UTF-8 and writes the result as Latin-1. A file name that was read from one response
# is therefore damaged in the next request, and a signed S3 request is rejected. Holdfast sends such a body as a stream.
#
# Input: the UTF-8 bytes of "ü€" (c3bce282ac) in Content-Disposition and in another header.
# Expected: the same bytes in both. Seen: "content-disposition fcac, x-name c3bce282ac".
#
# Needs npm. Exits with 0 as long as this is so, and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
npm install --silent --prefix "$dir" node@24.24.0
node="$dir/node_modules/.bin/node"
"$node" --version

seen=$("$node" -e '
const http = require("node:http")
const value = Buffer.from("ü€").toString("latin1")
const headers = { "content-disposition": value, "x-name": value }
const server = http.createServer((request, response) => {
  console.log(Object.keys(headers).map((name) => `${name} ${Buffer.from(request.headers[name], "latin1").toString("hex")}`).join(", "))
  response.end()
  server.close()
})
server.listen(0, "127.0.0.1", () =>
  http.request({ host: "127.0.0.1", port: server.address().port, method: "PUT", headers, agent: false }, (response) => response.resume())
    .end(Buffer.from("data")))')
echo "$seen"
[ "$seen" = 'content-disposition fcac, x-name c3bce282ac' ] || { echo 'This has changed.'; exit 1; }
