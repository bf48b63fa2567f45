/** Faults that a test injects with POST /_stand-in/fault. Each applies only to the next matching request. */
import type { ServerResponse } from 'node:http'

export interface Fault {
  /** The request path without the query. `*` is a wildcard. */
  path: string
  method?: string
  /** Delay before the request is handled. */
  delayMs?: number
  /** Blocks the request until `POST /_stand-in/release`. Only the stand-in for Qdrant supports it. */
  hold?: boolean
  /** Responds with this status without handling the request. */
  status?: number
  error?: string
  /** The header Retry-After of that response, in seconds. Only the stand-in for Qdrant supports it. */
  retryAfter?: number
  /** Closes the connection after this many bytes of the response body. */
  cutAfterBytes?: number
  /** Reports a wrong checksum for the snapshot. */
  wrongChecksum?: boolean
  /** The time in the name of the new snapshot, in epoch milliseconds. Only the stand-in for Qdrant supports it. */
  snapshotTime?: number
}

const faults: Fault[] = []

export function order(fault: Fault): void {
  faults.push(fault)
}

const held: (() => void)[] = []

export const hold = (): Promise<void> => new Promise((resolve) => held.push(resolve))

/** Control endpoints that count held requests, release them, or discard all faults and held requests. */
export const CONTROLS: Record<string, () => number> = {
  '/_stand-in/held': () => held.length,
  '/_stand-in/release': () => held.splice(0).map((release) => release()).length,
  '/_stand-in/reset': () => held.splice(0).length + faults.splice(0).length,
}

export function take(method: string, path: string): Fault | undefined {
  const fits = (fault: Fault) => (fault.method ?? method) === method && pattern(fault.path).test(path)
  const index = faults.findIndex(fits)
  return index < 0 ? undefined : faults.splice(index, 1)[0]
}

function pattern(path: string): RegExp {
  return new RegExp(`^${path.replace(/[^\w*/-]/g, '\\$&').replaceAll('*', '.*')}$`)
}

/** Simulates a network failure by closing the connection after `bytes` bytes of the body. */
export function cutAfter(response: ServerResponse, bytes: number): void {
  let left = bytes
  const write = response.write.bind(response)
  const through = (chunk: unknown): boolean => {
    const body = typeof chunk === 'string' ? Buffer.from(chunk) : (chunk as Buffer)
    if (body.length <= left) {
      left -= body.length
      return write(body)
    }
    write(body.subarray(0, left), () => response.socket?.destroy())
    return false
  }
  response.write = through as typeof response.write
  response.end = ((chunk?: unknown) => {
    if (chunk !== undefined) through(chunk)
    response.socket?.end()
    return response
  }) as typeof response.end
}
