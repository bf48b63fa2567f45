#!/usr/bin/env bash
# In Vault 2.0.1, a snapshot request succeeds with status 200 and a body of 10 bytes if the transit seal can no longer encrypt.
#
# The server encrypts the snapshot's checksums with its seal, after it has sent the gzip header. It then ends the response normally, and
# keeps serving secrets. A backup script that uses "curl --fail" stores an empty snapshot and reports success. OpenBao 2.7.2 does the same.
# Holdfast validates each snapshot while it reads it, and names the seal as the cause.
#
# Input: a server with Raft storage and a transit seal whose token was revoked, and GET /v1/sys/storage/raft/snapshot.
# Expected: an error status. Seen: "status 200, 10 bytes".
#
# Needs micromamba, curl and python3. Exits with 0 as long as this is so, and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
pids=()
trap 'kill "${pids[@]}" 2>/dev/null || true; wait; rm -rf "$dir"' EXIT
export MAMBA_ROOT_PREFIX="$dir/mamba"
micromamba create --yes --quiet --prefix "$dir/env" --channel conda-forge --override-channels vault=2.0.1 >/dev/null
vault="$dir/env/bin/vault"
"$vault" version
free_address() { python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print("127.0.0.1:%d" % s.getsockname()[1])'; }
transit=$(free_address) api=$(free_address) cluster=$(free_address)
call() { curl -fs --noproxy '*' -H "X-Vault-Token: $1" "http://$2" "${@:3}"; }
retry() { for _ in $(seq 240); do "$@" >/dev/null && return; sleep 0.5; done; return 1; }

"$vault" server -dev -dev-no-store-token -dev-root-token-id=root -dev-listen-address="$transit" >"$dir/transit.log" 2>&1 &
pids+=($!)
retry call root "$transit/v1/sys/mounts/transit" -d '{"type": "transit"}'
call root "$transit/v1/transit/keys/seal" -d '{}' >/dev/null
call root "$transit/v1/auth/token/create" -d '{"id": "seal"}' >/dev/null

mkdir "$dir/raft"
cat >"$dir/vault.hcl" <<EOF
storage "raft" { path = "$dir/raft" }
listener "tcp" { address = "$api", cluster_address = "$cluster", tls_disable = true }
seal "transit" { address = "http://$transit", token = "seal", key_name = "seal", mount_path = "transit/" }
api_addr = "http://$api"
cluster_addr = "https://$cluster"
disable_mlock = true
EOF
"$vault" server -config="$dir/vault.hcl" >"$dir/vault.log" 2>&1 &
pids+=($!)
retry call none "$api/v1/sys/init"
token=$(call none "$api/v1/sys/init" -d '{"recovery_shares": 1, "recovery_threshold": 1}' | python3 -c 'import json, sys; print(json.load(sys.stdin)["root_token"])')
retry call none "$api/v1/sys/health"

snapshot() { call "$token" "$api/v1/sys/storage/raft/snapshot" -o /dev/null -w 'status %{http_code}, %{size_download} bytes' || true; }
echo "before: $(snapshot)"
call root "$transit/v1/auth/token/revoke" -d '{"token": "seal"}'
seen=$(snapshot)
echo "$seen"
[ "$seen" = 'status 200, 10 bytes' ] || { echo 'This has changed.'; exit 1; }
