#!/usr/bin/env bash
# During an outage of DNS, the Temporal CLI cannot reach a healthy server on its own machine by the default address.
#
# conda-forge's temporalio-cli 1.7.0 asks the name server for the SRV record _grpclb._tcp.localhost before it connects to
# localhost:7233, although /etc/hosts has that name. The error does not mention DNS.
#
# Ordinary input: `temporal operator cluster health`, on a machine whose name server does not answer.
# Expected: "SERVING". Seen: "failed reaching server: context deadline exceeded". With --address 127.0.0.1:7233, it prints "SERVING".
#
# Needs root for its namespaces, iproute2, Python 3 and micromamba. Exits with 0 while this behaviour lasts, and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
export MAMBA_ROOT_PREFIX="$dir/mamba"
micromamba create --yes --quiet --prefix "$dir/env" --channel conda-forge --override-channels temporalio-cli=1.7.0 >/dev/null
export PATH="$dir/env/bin:$PATH"
cd "$dir"
temporal --version

compare_addresses() {
  ip link set lo up
  echo 'nameserver 127.0.0.53' >resolv.conf
  echo '127.0.0.1 localhost' >hosts
  for file in resolv.conf hosts; do mount --bind "$file" "/etc/$file"; done
  python3 -uc '
import socket
server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(("127.0.0.53", 53))
while True: print(server.recv(512))' >queries.log &
  temporal server start-dev --headless >/dev/null 2>&1 &

  check_by_ip() { temporal operator cluster health --address 127.0.0.1:7233; }
  for _ in $(seq 120); do check_by_ip >/dev/null 2>&1 && break || sleep 0.5; done
  seen=$(check_by_ip) || { echo 'The server does not work.'; exit 2; }
  echo "127.0.0.1: $seen"

  seen=$(temporal operator cluster health 2>&1) || true
  echo "default address: $seen"
  [[ $seen == *'context deadline exceeded'* ]] && grep -q '_grpclb.*localhost' queries.log || { echo 'This has changed.'; exit 1; }
}
export -f compare_addresses
# The end of the PID namespace stops both servers.
unshare --net --mount --pid --fork --kill-child bash -euc compare_addresses
