/** A TCP proxy that stops forwarding and keeps its sockets open, like a hung load balancer. */
import { type AddressInfo, connect, createServer, type Socket } from 'node:net'

export interface StallingProxy {
  port: number
  /**
   * A connection stalls when its client sends matching bytes. With `everything`, all other connections stall too, also
   * new ones.
   */
  stallAt(pattern: RegExp, options?: { everything?: boolean }): void
  /** New connections are forwarded again. */
  recover(): void
  /** Closes all connections. A stalled connection has lost data, so it cannot continue after `recover`. */
  disconnect(): void
  stop(): Promise<void>
}

export async function startStallingProxy(upstream: { host: string; port: number }): Promise<StallingProxy> {
  const sockets = new Set<Socket>()
  let trigger: { pattern: RegExp; everything: boolean } | undefined
  let isDown = false
  const server = createServer({ allowHalfOpen: true }, (client) => {
    const onward = connect(upstream)
    let isStalled = false
    const forwards = () => !isStalled && !isDown
    for (const [from, to] of [
      [client, onward],
      [onward, client],
    ] as const) {
      sockets.add(from)
      from.on('error', () => {})
      from.on('data', (chunk: Buffer) => {
        if (forwards()) to.write(chunk)
        if (from !== client || !trigger?.pattern.test(chunk.toString('latin1'))) return
        isStalled = true
        isDown ||= trigger.everything
      })
      for (const event of ['end', 'close']) from.on(event, () => forwards() && to.end())
    }
  })
  await new Promise<void>((resolve) => server.listen(0, '127.0.0.1', resolve))
  const disconnect = () => {
    for (const socket of sockets) socket.destroy()
  }
  return {
    port: (server.address() as AddressInfo).port,
    stallAt(pattern, { everything = false } = {}) {
      trigger = { pattern, everything }
    },
    recover() {
      trigger = undefined
      isDown = false
    },
    disconnect,
    stop: () =>
      new Promise((resolve) => {
        server.close(() => resolve())
        disconnect()
      }),
  }
}
