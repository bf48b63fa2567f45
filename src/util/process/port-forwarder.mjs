/**
 * Forwards TCP ports between the host and a sandbox, through Unix sockets in the working directory, for as long as a
 * command runs. One copy runs on each side. The sandbox's copy imports only Node's own modules, because it sees no
 * other file of Holdfast.
 *
 * Usage: `port-forwarder.mjs host|sandbox ROUTES PROGRAM [ARGUMENT…]`. ROUTES is a JSON list of `[listen options,
 * connect options]`.
 */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { rmSync } from 'node:fs'
import { connect, createServer } from 'node:net'
import { constants } from 'node:os'

const [side, routes, program, ...args] = process.argv.slice(2)
const { isFromOwner } = side === 'host' ? await import('./socket-owner.mjs') : {}

for (const [from, to] of JSON.parse(routes)) {
  if (from.path) rmSync(from.path, { force: true })
  const options = { allowHalfOpen: true, noDelay: true }
  const server = createServer(options, (client) => {
    if (side === 'host' && from.port && !from.isPublic && !isFromOwner(client)) return client.destroy()
    const target = connect({ ...to, ...options })
    client.on('error', () => target.destroy()).pipe(target)
    target.on('error', () => client.destroy()).pipe(client)
  })
  await once(server.listen({ ...from, writableAll: true }), 'listening').catch(exitWithError)
}
const child = spawn(program, args, { stdio: 'inherit' })
child.on('error', exitWithError).on('exit', (code, signal) => process.exit(code ?? 128 + constants.signals[signal]))
for (const signal of ['SIGINT', 'SIGTERM']) process.on(signal, () => child.kill(signal))

function exitWithError(error) {
  process.stderr.write(`${error.message}\n`)
  process.exit(1)
}
