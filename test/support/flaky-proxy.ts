/** A proxy that injects faults in front of a plain HTTP server. */
import { createServer, type IncomingHttpHeaders, type IncomingMessage, request, type ServerResponse } from 'node:http'
import type { AddressInfo } from 'node:net'
import { text } from 'node:stream/consumers'
import { REPOSITORY_ID_KEY } from '../../src/repository/stores/repository-id.ts'

/**
 * The faults that the proxy can inject.
 * - `busy`: responds with 503 without forwarding.
 * - `denied`: responds with 403 without forwarding.
 * - `no effect`: responds with 204 without forwarding.
 * - `lost reply`: forwards the request, then closes the connection.
 * - `cut`: closes the connection in the middle of the response.
 * - `silent`: stalls in the middle of the response.
 * - `no next page`: removes the continuation token and the next markers from a listing.
 * - `truncated`: marks a complete listing as truncated.
 */
export type ProxyFault =
  | 'busy'
  | 'denied'
  | 'no effect'
  | 'lost reply'
  | 'cut'
  | 'silent'
  | 'no next page'
  | 'truncated'

export interface FlakyProxy {
  endpoint: string
  /** Makes the next `times` matching requests fail with `fault`. */
  failNext(matches: (method: string, url: string) => boolean, fault: ProxyFault, times?: number): void
  readonly requests: string[]
  /** The headers of each entry in `requests`. */
  readonly headers: IncomingHttpHeaders[]
  stop(): Promise<void>
}

const SLOW_DOWN =
  '<?xml version="1.0"?><Error><Code>SlowDown</Code><Message>Please reduce your request rate.</Message></Error>'
const ACCESS_DENIED = '<?xml version="1.0"?><Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>'

export async function startFlakyProxy(upstream: string): Promise<FlakyProxy> {
  const target = new URL(upstream)
  const faults: { matches: (method: string, url: string) => boolean; fault: ProxyFault }[] = []
  const requests: string[] = []
  const headersOf: IncomingHttpHeaders[] = []

  const take = (method: string, url: string): ProxyFault | undefined => {
    const index = faults.findIndex(({ matches }) => matches(method, url))
    return index < 0 ? undefined : faults.splice(index, 1)[0]?.fault
  }

  const handle = (incoming: IncomingMessage, outgoing: ServerResponse) => {
    const { method = '', url = '', headers } = incoming
    // The circuit breaker sends this probe only if the machine is slow, which must not change a count of requests.
    if (method !== 'HEAD' || !url.endsWith(REPOSITORY_ID_KEY)) {
      requests.push(`${method} ${url}`)
      headersOf.push(headers)
    }
    const fault = take(method, url)
    if (fault === 'busy' || fault === 'denied') {
      const [status, body] = fault === 'busy' ? [503, SLOW_DOWN] : [403, ACCESS_DENIED]
      incoming.resume().once('end', () => outgoing.writeHead(status, { 'content-type': 'application/xml' }).end(body))
      return
    }
    if (fault === 'no effect') {
      incoming.resume().once('end', () => outgoing.writeHead(204).end())
      return
    }
    const onward = request({ host: target.hostname, port: target.port, method, path: url, headers }, (answer) =>
      reply(answer, outgoing, fault),
    )
    onward.once('error', () => outgoing.destroy())
    incoming.pipe(onward)
  }

  // Closing an idle connection would reset a request that reuses it at that moment, which is a fault that no test has
  // asked for.
  const server = createServer({ keepAliveTimeout: 0 }, handle)
  await new Promise<void>((resolve) => server.listen(0, '127.0.0.1', resolve))
  return {
    endpoint: `http://127.0.0.1:${(server.address() as AddressInfo).port}`,
    requests,
    headers: headersOf,
    failNext: (matches, fault, times = 1) => {
      for (let time = 0; time < times; time++) faults.push({ matches, fault })
    },
    stop: () =>
      new Promise((resolve) => {
        server.close(() => resolve())
        server.closeAllConnections()
      }),
  }
}

function reply(answer: IncomingMessage, outgoing: ServerResponse, fault: ProxyFault | undefined): void {
  if (fault === 'lost reply') {
    answer.resume().once('end', () => outgoing.destroy())
    return
  }
  if (fault === 'no next page' || fault === 'truncated') {
    const edit = (xml: string) =>
      fault === 'truncated'
        ? xml.replace('<IsTruncated>false', '<IsTruncated>true')
        : xml.replace(/<(Next\w+)>[^<]*<\/\1>/g, '')
    void text(answer).then((xml) => outgoing.writeHead(200, { 'content-type': 'application/xml' }).end(edit(xml)))
    return
  }
  outgoing.writeHead(answer.statusCode ?? 502, answer.headers)
  if (fault === undefined) {
    answer.pipe(outgoing)
    return
  }
  answer.once('data', (chunk: Buffer) => {
    answer.destroy()
    outgoing.write(chunk.subarray(0, Math.ceil(chunk.length / 2)), () => {
      if (fault === 'cut') outgoing.destroy()
    })
  })
}
