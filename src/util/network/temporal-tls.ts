/** Finds out whether TLS is the reason why a Temporal server cannot be used. gRPC reports only a timeout. */
import { once } from 'node:events'
import { isIP } from 'node:net'
import { connect } from 'node:tls'
import type { ClientConnectConfig } from '@temporalio/envconfig'

const TIMEOUT_MS = 2_000

/** The start of an HTTP/2 connection. A server answers it with its settings, or closes the connection if it expects TLS. */
export const HTTP2_PREFACE = Buffer.from('PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n')

/** Why a TLS connection fails, and what to do. */
export interface TlsProblem {
  reason: string
  next: string
}

const CLIENT_VARIABLES = 'TEMPORAL_TLS_CLIENT_CERT_PATH and TEMPORAL_TLS_CLIENT_KEY_PATH'

/** The advice for the error codes of Node and OpenSSL. The first match counts. */
const ADVICE: [code: RegExp, problem: TlsProblem][] = [
  [
    /ALERT_.*(CERTIFICATE|UNKNOWN_CA|HANDSHAKE_FAILURE)/,
    { reason: 'it does not accept this client', next: `set ${CLIENT_VARIABLES} to a valid certificate that it trusts` },
  ],
  [
    /SELF_SIGNED|UNABLE_TO_(VERIFY|GET_ISSUER)|CERT_SIGNATURE/,
    {
      reason: 'the authority of its certificate is not trusted',
      next: 'set TEMPORAL_TLS_SERVER_CA_CERT_PATH to the certificate of that authority',
    },
  ],
  [
    /ALTNAME_INVALID/,
    {
      reason: 'its certificate is for another name',
      next: 'use that name in temporal.address, or set TEMPORAL_TLS_SERVER_NAME to it',
    },
  ],
  [
    /CERT_HAS_EXPIRED|CERT_NOT_YET_VALID/,
    { reason: 'its certificate is not valid now', next: "renew that certificate, or correct this machine's clock" },
  ],
  [
    /WRONG_VERSION_NUMBER|PACKET_LENGTH_TOO_LONG/,
    { reason: 'it does not use TLS', next: 'set TEMPORAL_TLS=false, or unset the TEMPORAL_TLS variables' },
  ],
]

const TLS_REQUIRED = {
  reason: 'it requires TLS',
  next: `set TEMPORAL_TLS=true. A private authority also needs TEMPORAL_TLS_SERVER_CA_CERT_PATH, and a client certificate ${CLIENT_VARIABLES}`,
}

/** Attempts one TLS handshake with the settings of a client. Returns undefined if it shows no problem. Never throws. */
export async function findTlsProblem(
  { host, port }: { host: string; port: number },
  { tls }: ClientConnectConfig['connectionOptions'],
): Promise<TlsProblem | undefined> {
  const { serverRootCACertificate: ca, clientCertPair, serverNameOverride } = (typeof tls === 'object' && tls) || {}
  const toBuffer = (data: Uint8Array | undefined) => data && Buffer.from(data)
  const credentials = { ca: toBuffer(ca), cert: toBuffer(clientCertPair?.crt), key: toBuffer(clientCertPair?.key) }
  const servername = serverNameOverride ?? (isIP(host) ? undefined : host)
  let socket: ReturnType<typeof connect> | undefined
  try {
    socket = connect({ host, port, servername, ALPNProtocols: ['h2'], ...credentials })
    const signal = AbortSignal.timeout(TIMEOUT_MS)
    await once(socket, 'secureConnect', { signal })
    // With TLS 1.3, a server refuses the client's certificate only after the handshake.
    socket.write(HTTP2_PREFACE)
    await once(socket, 'data', { signal })
    return tls ? undefined : TLS_REQUIRED
  } catch (error) {
    const { code = '', reason: detail, message } = error as NodeJS.ErrnoException & { reason?: string }
    const [, problem] = ADVICE.find(([pattern]) => pattern.test(String(code))) ?? []
    if (!tls) return problem && problem !== ADVICE.at(-1)?.[1] ? TLS_REQUIRED : undefined
    return problem && { ...problem, reason: `${problem.reason} (${detail ?? message})` }
  } finally {
    socket?.on('error', () => {}).destroy()
  }
}
