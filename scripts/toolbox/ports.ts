/** Allocates ports for local servers, below the kernel's ephemeral port range. */
import { createSocket } from 'node:dgram'
import { createServer, type Server } from 'node:net'
import { HoldfastError } from '../../src/core/errors.ts'

const FIRST_PORT = 20_000
const SLICES = 96
const SLICE_SIZE = 125
const PORT_COUNT = SLICES * SLICE_SIZE

// Test files run in separate processes with adjacent PIDs. Each starts in a different slice of the range to avoid
// collisions.
let next = (process.pid % SLICES) * SLICE_SIZE

/**
 * Returns a free port and reserves it for the lifetime of this process, so that a server can be stopped and restarted
 * on it.
 *
 * @throws NOT_FOUND if no port is free or the address cannot be bound.
 */
export function freePort(address = '127.0.0.1'): Promise<number> {
  return freePortOn([address])
}

/** Like `freePort`, but the port is free for TCP and UDP on all of the addresses. */
export async function freePortOn(addresses: readonly string[]): Promise<number> {
  for (let tries = 0; tries < PORT_COUNT; tries++) {
    const port = FIRST_PORT + (next++ % PORT_COUNT)
    // Reserve first. The probe binds the port, which would make the server of its owner fail to start.
    if ((await reservePort(port)) && (await isFreeOnAll(port, addresses))) return port
  }
  throw new HoldfastError(
    'NOT_FOUND',
    `no port from ${FIRST_PORT} to ${FIRST_PORT + PORT_COUNT - 1} is free on ${addresses.join(' and ')}`,
    {
      next: 'stop the processes that use these ports; list them with: ss -ltnp',
    },
  )
}

const reserved: Server[] = []

/**
 * Reserves a port among toolbox processes. Returns false if this or another process has already reserved it.
 * The reservation is an abstract Unix socket, which the kernel releases when the process exits.
 */
export function reservePort(port: number): Promise<boolean> {
  if (process.platform !== 'linux') return Promise.resolve(true)
  return new Promise((resolve, reject) => {
    const reservation = createServer()
    reservation.once('error', (error: NodeJS.ErrnoException) =>
      error.code === 'EADDRINUSE' ? resolve(false) : reject(error),
    )
    reservation.listen({ path: `\0holdfast-port-${port}` }, () => {
      reservation.unref()
      reserved.push(reservation)
      resolve(true)
    })
  })
}

async function isFreeOnAll(port: number, addresses: readonly string[]): Promise<boolean> {
  for (const address of addresses)
    if (!(await isTcpPortFree(port, address)) || !(await isUdpPortFree(port, address))) return false
  return true
}

function isTcpPortFree(port: number, host: string): Promise<boolean> {
  return new Promise((resolve, reject) => {
    const server = createServer()
    server.once('error', (error) => handleBindError(error, host, resolve, reject))
    server.listen({ port, host, exclusive: true }, () => server.close(() => resolve(true)))
  })
}

function isUdpPortFree(port: number, address: string): Promise<boolean> {
  return new Promise((resolve, reject) => {
    const socket = createSocket('udp4')
    socket.once('error', (error) => {
      socket.close()
      handleBindError(error, address, resolve, reject)
    })
    socket.bind({ port, address, exclusive: true }, () => socket.close(() => resolve(true)))
  })
}

/**
 * Handles a failed bind: calls `resolve(false)` if the port is in use. Any other error means that the address is
 * unusable, and rejects.
 */
function handleBindError(
  error: NodeJS.ErrnoException,
  address: string,
  resolve: (free: boolean) => void,
  reject: (error: Error) => void,
): void {
  const next = 'check that the address exists on this machine: ip address show'
  if (error.code === 'EADDRINUSE') resolve(false)
  else
    reject(
      new HoldfastError('NOT_FOUND', `Cannot bind a port on ${address}: ${error.message}`, {
        object: address,
        next,
        cause: error,
      }),
    )
}
