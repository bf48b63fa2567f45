/** Chooses the address at which a live Redis server reaches this worker during a restore in place. */
import { errors } from '../../core/errors.ts'
import { isLoopback, isThisMachine } from '../../util/network/local-address.ts'
import type { RedisClient } from './client.ts'

/** The advice for a server that cannot reach the worker. */
export const ADDRESS_ADVICE =
  'let the server open TCP connections to this worker, or set "address" to an address of this worker that the server can reach'

/**
 * Returns the configured address, or else the worker's address on its connection to the server. Redis has no harmless
 * command that opens a connection, so only the restore itself shows whether a firewall is in the way.
 *
 * @throws CONFIG_INVALID for a loopback address if the server has another network, as in another container.
 */
export async function chooseWorkerAddress(live: RedisClient, configured: string | undefined): Promise<string> {
  // An ACL may forbid this command.
  const connection = String(await live.call('CLIENT', 'INFO').catch(() => ''))
  const readHost = (field: string) => new RegExp(`\\b${field}=\\[?(\\S+?)\\]?:\\d+\\s`).exec(connection)?.[1]
  const seenByServer = readHost('addr')
  const serverAddress = readHost('laddr')

  // Behind a container's published port, the server sees another address of this machine than the worker does.
  const isOwn = seenByServer !== undefined && !isLoopback(seenByServer) && isThisMachine(seenByServer)
  const address = configured ?? (isOwn ? seenByServer : (live.stream.localAddress ?? '127.0.0.1'))
  if (isLoopback(address) && serverAddress !== undefined && !isThisMachine(serverAddress))
    throw errors.configInvalid(
      `Cannot restore in place: the server at ${serverAddress} cannot reach this worker at ${address}, which is its own loopback address`,
      { object: 'address', next: configured ? 'remove "address" from the source, or correct it' : ADDRESS_ADVICE },
    )
  return address
}
