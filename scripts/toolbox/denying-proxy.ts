/**
 * A gRPC proxy that limits its clients to the rights of a writer in one namespace, as a shared Temporal cluster does.
 */
import { once } from 'node:events'
import {
  type ClientHttp2Session,
  connect,
  constants,
  createSecureServer,
  createServer,
  type Http2Server,
  type IncomingHttpHeaders,
  type ServerHttp2Session,
} from 'node:http2'
import { readFile } from 'node:fs/promises'
import type { Certificate } from './certificate.ts'
import { freePort } from './ports.ts'

/** The calls that Temporal's default authorizer allows only to administrators. */
const ADMIN_CALLS = /\.OperatorService\/|\/(UpdateNamespace|RegisterNamespace|DeprecateNamespace|ListNamespaces)$/
const PERMISSION_DENIED = '7'
/** gRPC reports a refused stream as UNAVAILABLE, as it would a server that is down. */
const REFUSED = constants.NGHTTP2_REFUSED_STREAM
const CANCEL = constants.NGHTTP2_CANCEL

const readCertificate = async ({ caFile, certFile, keyFile }: Certificate) => ({
  ca: await readFile(caFile),
  cert: await readFile(certFile),
  key: await readFile(keyFile),
})

/**
 * Starts the proxy on loopback, in front of the Temporal server at `target`. A test may add the names of calls to
 * `denied`.
 *
 * @param certificates - If set, both connections use TLS with client certificates.
 */
export async function startDenyingProxy(target: string, certificates?: Record<'server' | 'client', Certificate>) {
  const tls = certificates && {
    server: await readCertificate(certificates.server),
    client: await readCertificate(certificates.client),
  }
  const denied = new Set<string>()
  const sessions = new Set<ServerHttp2Session>()
  const ignore = () => {}
  let upstream: ClientHttp2Session | undefined
  const getUpstream = () => {
    // Temporal ends each connection after five minutes.
    if (!upstream || upstream.closed || upstream.destroyed)
      upstream = connect(`${tls ? 'https' : 'http'}://${target}`, tls?.client).on('error', ignore)
    return upstream
  }

  const server = tls
    ? (createSecureServer({ ...tls.server, requestCert: true }) as unknown as Http2Server)
    : createServer()
  server.on('session', (session) => sessions.add(session.on('error', ignore)))
  server.on('stream', (stream, headers) => {
    const path = String(headers[':path'])
    stream.on('error', ignore)
    if (ADMIN_CALLS.test(path) || denied.has(path.split('/').at(-1) ?? '')) {
      const status = { 'grpc-status': PERMISSION_DENIED, 'grpc-message': 'Request unauthorized.' }
      return stream.respond({ ':status': 200, 'content-type': 'application/grpc', ...status }, { endStream: true })
    }

    const request = getUpstream().request(headers)
    let trailers: IncomingHttpHeaders = {}
    request.on('error', () => stream.close(REFUSED)).on('trailers', (received) => (trailers = received))
    request.on('response', (response) => {
      if (stream.destroyed) return
      if (response['grpc-status'] !== undefined) return stream.respond(response, { endStream: true })
      stream.respond(response, { waitForTrailers: true })
      request.pipe(stream.on('wantTrailers', () => stream.sendTrailers(trailers)))
    })
    // A cancelled poll must end upstream too, or it would still receive a task.
    stream.on('close', () => request.close(CANCEL)).pipe(request)
  })
  const port = await freePort()
  await once(server.listen(port, '127.0.0.1'), 'listening')

  return {
    port,
    denied,
    async stop() {
      for (const session of [...sessions, upstream]) session?.destroy()
      await new Promise((resolve) => server.close(resolve))
    },
  }
}
