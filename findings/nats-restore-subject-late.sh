#!/usr/bin/env bash
# In a cluster, nats-server 2.15.1 can return the subject for the chunks of a stream restore before that subject has a subscriber.
#
# The response to STREAM.RESTORE travels on the route of the system account, and the subscription on another route of the pool. A client
# that sends its first chunk at once can therefore get "no responders". On a busy machine without added latency, this affected 4 of 3,526
# restores. The script delays the other routes by 300 ms to make the order certain. Holdfast sends the first chunk alone, and retries it.
#
# Input: the snapshot of a stream with one message, restored to server b by a client of server a (nats 2.29.3 for Node).
# Expected: the first chunk is accepted. Seen: "at once: 503; one second later: accepted; messages: 1".
#
# Needs Node 20 or later, npm and Go. Exits with 0 as long as this is so, and with 1 once it has changed.
set -euo pipefail
dir=$(mktemp -d)
servers=()
stop() {
  for pid in "${servers[@]}"; do kill "$pid" && wait "$pid" || true; done
  rm -rf "$dir"
}
trap stop EXIT
cd "$dir"
GOBIN="$dir" go install github.com/nats-io/nats-server/v2@v2.15.1
npm install --prefix "$dir" --silent --no-audit --no-fund nats@2.29.3
./nats-server --version

# Each server uses three ports: clients, routes, and a proxy in front of its routes.
port=$((10000 + RANDOM % 5000))
start() {
  cat >"$1.conf" <<CONF
server_name: $1
server_tags: [$1]
listen: "127.0.0.1:$2"
jetstream { store_dir: "$dir/$1" }
cluster { name: pair, listen: "127.0.0.1:$(($2 + 1))", advertise: "127.0.0.1:$(($2 + 2))", routes: ["nats://127.0.0.1:$(($3 + 2))"] }
CONF
  ./nats-server -c "$1.conf" >/dev/null 2>&1 &
  servers+=($!)
}
start a "$port" $((port + 3))
start b $((port + 3)) "$port"

cat >probe.mjs <<'JS'
import net from 'node:net'
import { setTimeout as delay } from 'node:timers/promises'
import { connect, createInbox } from 'nats'

const port = Number(process.argv[2])
for (const base of [port, port + 3]) {
  const proxy = net.createServer((incoming) => {
    const outgoing = net.connect(base + 1, '127.0.0.1')
    let isSystemRoute = false
    for (const [from, to] of [[incoming, outgoing], [outgoing, incoming]]) {
      let queue = Promise.resolve()
      from.on('error', () => {}).on('close', () => to.destroy())
      from.on('data', (data) => {
        isSystemRoute ||= from === incoming && data.includes('"route_account":"$SYS"')
        const due = delay(isSystemRoute ? 0 : 300)
        queue = queue.then(() => due).then(() => to.write(data))
      })
    }
  })
  proxy.listen(base + 2, '127.0.0.1')
}

const nc = await connect({ port, waitOnFirstConnect: true })
const api = async (subject, body) => (await nc.request(`$JS.API.${subject}`, body && JSON.stringify(body), { timeout: 3000 })).json()
const create = () => api('STREAM.CREATE.ORDERS', { name: 'ORDERS', subjects: ['orders'], placement: { tags: ['b'] } }).catch(() => ({}))
for (let attempt = 0; attempt < 60 && !(await create()).config; attempt++) await delay(500)
await delay(3000)
await nc.jetstream().publish('orders', 'first')

const inbox = nc.subscribe(createInbox())
const { config, state } = await api('STREAM.SNAPSHOT.ORDERS', { deliver_subject: inbox.getSubject() })
const chunks = []
for await (const message of inbox) {
  if (message.data.length === 0) break
  chunks.push(Buffer.from(message.data))
  message.respond()
}
await api('STREAM.DELETE.ORDERS')

const { deliver_subject: subject } = await api('STREAM.RESTORE.ORDERS', { config, state })
const send = () => nc.request(subject, Buffer.concat(chunks), { timeout: 3000 }).then(() => 'accepted', (error) => error.code)
const first = await send()
await delay(1000)
const second = first === 'accepted' ? 'not sent' : await send()
const restored = (await nc.request(subject, '', { timeout: 10000 })).json()
console.log(`at once: ${first}; one second later: ${second}; messages: ${restored.state?.messages}`)
process.exit()
JS
seen=$(node probe.mjs "$port")
echo "$seen"
[ "$seen" = 'at once: 503; one second later: accepted; messages: 1' ] || { echo 'This has changed.'; exit 1; }
