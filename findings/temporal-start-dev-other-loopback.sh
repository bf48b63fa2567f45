#!/usr/bin/env bash
# Temporal's development server rejects every workflow start if --ip is a loopback address other than 127.0.0.1.
#
# Separate loopback addresses are a common way to run several test servers on the default port. With server 1.31.0 (conda-forge's
# temporalio-cli 1.7.0), `temporal server start-dev --ip 127.0.0.2` starts and listens, but its frontend connects to the internal
# services at 127.0.0.1, where they do not listen.
#
# Ordinary input: `temporal workflow start`, against a server on 127.0.0.1 and against a server on 127.0.0.2.
# Expected: both start the workflow. Seen: the second returns an error, and its server logs "dial tcp 127.0.0.1:PORT: connect:
# connection refused".
#
# Needs Linux, Python 3 and micromamba. Exits with 0 while this behaviour lasts, and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
servers=()
stop() {
  for pid in "${servers[@]}"; do kill -9 "$pid" && wait "$pid" 2>/dev/null || true; done
  rm -rf "$dir"
}
trap stop EXIT
export MAMBA_ROOT_PREFIX="$dir/mamba"
micromamba create --yes --quiet --prefix "$dir/env" --channel conda-forge --override-channels temporalio-cli=1.7.0 >/dev/null
temporal="$dir/env/bin/temporal"
"$temporal" --version

# Starts a server on the address $1, and returns the exit status of a workflow start on it.
start_workflow_on() {
  local port
  port=$(python3 -c 'import socket; s = socket.socket(); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')
  "$temporal" server start-dev --headless --ip "$1" --port "$port" --log-level error >"$dir/$1.log" 2>&1 &
  servers+=($!)
  for _ in $(seq 120); do
    "$temporal" operator namespace describe --namespace default --address "$1:$port" >/dev/null 2>&1 && break
    sleep 0.5
  done
  "$temporal" workflow start --address "$1:$port" --type example --task-queue example >/dev/null
}

start_workflow_on 127.0.0.1 || { echo 'The control server on 127.0.0.1 does not work.'; exit 2; }
echo '127.0.0.1: the workflow started'
if start_workflow_on 127.0.0.2; then
  echo 'This has changed: the server works on 127.0.0.2.'
  exit 1
fi
seen=$(grep -m 1 -oE 'dial tcp 127\.0\.0\.1:[0-9]+: connect: connection refused' "$dir/127.0.0.2.log") ||
  { echo 'This has changed: the start fails for another reason.'; exit 1; }
echo "127.0.0.2: the start failed, and the server logged: $seen"
