#!/usr/bin/env bash
# @google-cloud/storage 9.0.0 prints a deprecation warning for `keyFilename`, the option that its README shows.
#
# The warning comes from google-auth-library 11.4.1. It is written with console.warn, so it appears for every client,
# and Node's --no-deprecation and --no-warnings do not hide it. An `authClient` that the caller creates prints nothing.
#
# Input: two clients with `keyFilename`, and one with `authClient`. None sends a request.
# Expected: no warning with those flags. Seen: "The `keyFilename` option is deprecated", twice.
#
# Needs Node 22 and npm. Exits with 0 as long as this is so, and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
npm install --prefix . --silent --ignore-scripts @google-cloud/storage@9.0.0 google-auth-library@11.4.1
node --no-deprecation --no-warnings 2>stderr <<'JS'
const { generateKeyPairSync } = require('node:crypto')
const { Storage } = require('@google-cloud/storage')
const { JWT } = require('google-auth-library')
const email = 'backup@example.test'
const key = generateKeyPairSync('rsa', { modulusLength: 2048 }).privateKey.export({ type: 'pkcs8', format: 'pem' })
require('node:fs').writeFileSync('key.json', JSON.stringify({ type: 'service_account', client_email: email, private_key: key }))
const common = { projectId: 'test', apiEndpoint: 'http://127.0.0.1:1' }
new Storage({ ...common, keyFilename: 'key.json' })
new Storage({ ...common, keyFilename: 'key.json' })
new Storage({ ...common, authClient: new JWT({ email, key }) })
JS
cat stderr
[ "$(wc -l <stderr) $(grep -c 'keyFilename. option is deprecated' stderr)" = '2 2' ]
