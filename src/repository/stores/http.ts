/** Helpers for the stores that use HTTP. */
import { readFileSync } from 'node:fs'
import { Agent as HttpAgent } from 'node:http'
import { Agent as HttpsAgent } from 'node:https'
import { Socket } from 'node:net'
import { Readable } from 'node:stream'
import { errors, messageOf } from '../../core/errors.ts'
import { getAgentProxyOptions } from '../../util/network/proxy.ts'

/** The HTTP statuses after which a request is retried. */
export const TRANSIENT_STATUSES = new Set([408, 429, 500, 502, 503, 504])
/** Matches Node's error codes for a failed TLS handshake. */
export const TLS_ERROR_CODE = /CERT|SELF_SIGNED|UNABLE_TO|ERR_SSL|EPROTO/

/** Reads the setting `caFile`. Throws CONFIG_INVALID if the file cannot be read. */
export function readCaFile(file: string): Buffer {
  try {
    return readFileSync(file)
  } catch (error) {
    throw errors.configInvalid(`Cannot read caFile ${file}: ${messageOf(error)}`, { object: file, cause: error })
  }
}

/** Returns a connection pool that closes idle sockets. An SDK by itself waits for ever on a dead connection. */
export function createAgent(
  url: string,
  { caFile, idleMs: timeout = 60_000 }: { caFile?: string; idleMs?: number },
): HttpAgent {
  const Agent: typeof HttpAgent = url.startsWith('https:') ? HttpsAgent : HttpAgent
  const closeWhenIdle = <S>(socket: S): S => {
    if (socket instanceof Socket)
      socket
        .setTimeout(timeout)
        .on('timeout', () => socket.destroy(new Error(`the connection was idle for ${timeout / 1000} s`)))
    return socket
  }
  class IdleTimeoutAgent extends Agent {
    override createConnection(...[options, callback]: Parameters<HttpAgent['createConnection']>) {
      // The socket of a tunnel through a proxy is not returned, but passed to the callback later.
      return closeWhenIdle(super.createConnection(options, (error, socket) => callback?.(error, closeWhenIdle(socket))))
    }
    override reuseSocket(...args: Parameters<HttpAgent['reuseSocket']>) {
      super.reuseSocket(...args)
      // A Keep-Alive header may have shortened the timeout.
      ;(args[0] as Socket).setTimeout(timeout)
    }
  }
  return new IdleTimeoutAgent({
    keepAlive: true,
    timeout,
    ...getAgentProxyOptions(url),
    ...(caFile && { ca: readCaFile(caFile) }),
  })
}

export const SLICE_BYTES = 256 * 1024

/**
 * Streams a request body in slices. TLS encrypts each write as a whole, and the connection retains a buffer of that
 * size.
 */
export const streamSlices = (body: Buffer): Readable => Readable.from(splitIntoSlices(body), { objectMode: false })

function* splitIntoSlices(body: Buffer): Generator<Buffer> {
  for (let at = 0; at < body.length; at += SLICE_BYTES) yield body.subarray(at, at + SLICE_BYTES)
}
