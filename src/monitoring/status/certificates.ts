/** Reads the expiry dates of the TLS certificates that the configuration uses. */
import { X509Certificate } from 'node:crypto'
import { readFile } from 'node:fs/promises'

export interface CertificateExpiry {
  file: string
  endsAt: string
}

const PEM = /-----BEGIN CERTIFICATE-----[\s\S]+?-----END CERTIFICATE-----/g

/**
 * Returns the expiry date of each configured certificate file. Skips unreadable files and malformed certificates,
 * because connecting with them reports the error.
 */
export async function readCertificateExpiries(
  config: object,
  env: NodeJS.ProcessEnv = process.env,
): Promise<CertificateExpiry[]> {
  const clientCertificates = new Set(findConfigValues(config, 'certFile'))
  const authorities = new Set(findConfigValues(config, 'caFile'))
  if (env['TEMPORAL_TLS_CLIENT_CERT_PATH']) clientCertificates.add(env['TEMPORAL_TLS_CLIENT_CERT_PATH'])
  if (env['TEMPORAL_TLS_SERVER_CA_CERT_PATH']) authorities.add(env['TEMPORAL_TLS_SERVER_CA_CERT_PATH'])
  const found = await Promise.all([
    // In a certificate chain, the first entry is the leaf certificate.
    ...[...clientCertificates].map((file) => readExpiry(file, ([first = 0]) => first)),
    // A CA bundle may hold several authorities, for example during a rotation. The latest expiry counts.
    ...[...authorities].map((file) => readExpiry(file, (ends) => Math.max(...ends))),
  ])
  return found.flatMap((expiry) => expiry ?? [])
}

async function readExpiry(
  file: string,
  choose: (ends: readonly number[]) => number,
): Promise<CertificateExpiry | undefined> {
  const text = await readFile(file, 'utf8').catch(() => '')
  const ends = (text.match(PEM) ?? []).flatMap((pem) => {
    try {
      return Date.parse(new X509Certificate(pem).validTo)
    } catch {
      return []
    }
  })
  return ends.length === 0 ? undefined : { file, endsAt: new Date(choose(ends)).toISOString() }
}

/** Returns the string values of a key, at any depth of the configuration. */
function findConfigValues(value: unknown, key: string): string[] {
  if (value === null || typeof value !== 'object') return []
  return Object.entries(value).flatMap(([name, inner]) =>
    name === key && typeof inner === 'string' ? inner : findConfigValues(inner, key),
  )
}
