/**
 * Translates libpq's TLS parameters into the options of Node's TLS client.
 *
 * @see https://www.postgresql.org/docs/18/libpq-ssl.html
 */
import { existsSync } from 'node:fs'
import { readdir, readFile } from 'node:fs/promises'
import { isIP } from 'node:net'
import { join } from 'node:path'
import type { ConnectionOptions, SecureVersion } from 'node:tls'
import { getHomeDir } from '../../util/process/command.ts'
import { type ConnectionParams, invalidConnectionError, isTlsRequired } from './connection-parameters.ts'

/**
 * Returns the TLS options to try, in order. `false` stands for an unencrypted connection. Unix sockets are never
 * encrypted.
 *
 * @param params - The result of `resolveParameters`.
 * @throws CONFIG_INVALID if a file cannot be read, or a revocation list would have no effect.
 */
export async function listTlsOptions(params: ConnectionParams): Promise<(ConnectionOptions | false)[]> {
  const { sslmode = 'prefer', sslcertmode, hostaddr, host } = params
  if (sslmode === 'disable' || (hostaddr ?? host)?.startsWith('/')) return [false]
  const read = (keyword: string, defaultName?: string) =>
    readPemFile(keyword, params[keyword] ?? findDefaultFile(defaultName))
  // If verification fails in the weaker modes, libpq connects without TLS. Skipping the default file is safer than that
  // fallback.
  const ca = await read('sslrootcert', isTlsRequired(params) ? 'root.crt' : undefined)
  const cert = sslcertmode === 'disable' ? undefined : await read('sslcert', 'postgresql.crt')
  const crl = await readRevocationLists(params, ca !== undefined)
  const options: ConnectionOptions = {
    ca,
    crl,
    cert,
    key: cert && (await read('sslkey', 'postgresql.key')),
    // The socket may lead to a tunnel or to one address of the host. SNI allows only names.
    host: host ?? hostaddr,
    servername: host && !isIP(host) ? host : undefined,
    minVersion: params['ssl_min_protocol_version'] as SecureVersion | undefined,
    maxVersion: params['ssl_max_protocol_version'] as SecureVersion | undefined,
    rejectUnauthorized: ca !== undefined || sslmode.startsWith('verify-'),
    // Without `ca`, Node trusts public authorities, so the host name must always be verified.
    ...(ca !== undefined && sslmode !== 'verify-full' && { checkServerIdentity: () => undefined }),
  }
  if (sslmode === 'allow') return [false, options]
  return sslmode === 'prefer' ? [options, false] : [options]
}

/** Returns the certificate revocation lists, one per element, because Node reads only the first list of a string. */
async function readRevocationLists(
  { sslcrl, sslcrldir }: ConnectionParams,
  hasAuthority: boolean,
): Promise<string[] | undefined> {
  const file = sslcrl ?? (hasAuthority && !sslcrldir ? findDefaultFile('root.crl') : undefined)
  if (!file && !sslcrldir) return undefined
  const keyword = sslcrldir ? 'sslcrldir' : 'sslcrl'
  if (!hasAuthority)
    throw invalidConnectionError(`${keyword} has no effect without sslrootcert`, 'add sslrootcert to the connection')
  const names = sslcrldir ? await readdir(sslcrldir).catch(throwUnreadable(keyword, sslcrldir)) : []
  // OpenSSL reads only the files that `openssl rehash` has named.
  const files = [file, ...names.filter((name) => /\.r\d+$/.test(name)).map((name) => join(sslcrldir ?? '', name))]
  const text = (await Promise.all(files.map((path) => readPemFile(keyword, path)))).join('\n')
  const lists = text.match(/-----BEGIN X509 CRL-----[^-]+-----END X509 CRL-----/g)
  if (lists) return lists
  throw invalidConnectionError(
    `${keyword} has no certificate revocation list`,
    'use the PEM format, and run openssl rehash on a folder',
  )
}

function findDefaultFile(name: string | undefined): string | undefined {
  const path = name && join(getHomeDir(), '.postgresql', name)
  return path && existsSync(path) ? path : undefined
}

const readPemFile = async (keyword: string, path: string | undefined): Promise<string | undefined> =>
  path && readFile(path, 'utf8').catch(throwUnreadable(keyword, path))

/**
 * Returns a rejection handler that throws CONFIG_INVALID for the file that the connection parameter `keyword` names.
 */
export const throwUnreadable =
  (keyword: string, path: string) =>
  ({ code }: NodeJS.ErrnoException): never => {
    throw invalidConnectionError(
      `Cannot read ${keyword} ${path}: ${code}`,
      "correct the path, or let the worker's user read it",
    )
  }
