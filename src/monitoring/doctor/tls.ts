/** Decides whether a connection that leaves this machine is encrypted and authenticates the server. Performs no I/O. */
import { isLoopbackOrSocket } from '../../util/network/local-address.ts'

/** The result of a TLS check. `next` describes the fix, and is set only if the check failed. */
interface TlsVerdict {
  detail: string
  next?: string
}

/**
 * Checks that a remote PostgreSQL connection uses TLS and verifies the server. `encrypted` is the value from
 * `pg_stat_ssl`.
 */
export function checkPostgresTls(session: {
  host: string
  sslmode: string
  encrypted: boolean
  hasBastion?: boolean
}): TlsVerdict {
  const { host, sslmode, encrypted, hasBastion } = session
  if (isLoopbackOrSocket(host))
    return { detail: `${host || 'a local socket'} stays on ${hasBastion ? 'the bastion' : 'this machine'}` }
  if (!encrypted)
    return {
      detail: `the session with ${host} is not encrypted (sslmode=${sslmode})`,
      next: 'enable ssl in postgresql.conf and set sslmode=verify-full with sslrootcert in the connection',
    }
  if (sslmode === 'verify-full' || sslmode === 'verify-ca')
    return { detail: `encrypted, server is verified (sslmode=${sslmode})` }
  const risk = sslmode === 'require' ? 'the server is unverified' : 'it may fall back to an unencrypted connection'
  return {
    detail: `encrypted now, but with sslmode=${sslmode} ${risk}`,
    next: 'set sslmode=verify-full with sslrootcert in the connection',
  }
}

/** Checks that a URL uses HTTPS or points to this machine. */
export function checkUrlTls(url: string): TlsVerdict {
  const { protocol, hostname } = new URL(url)
  if (protocol === 'https:') return { detail: `${url} is encrypted` }
  if (isLoopbackOrSocket(hostname)) return { detail: `${url} stays on this machine` }
  return {
    detail: `${url} is not encrypted`,
    next: 'use its https address; set caFile if its certificate is not from a public authority',
  }
}

export function checkTemporalTls(address: string, tls: boolean): TlsVerdict {
  if (tls) return { detail: `${address} is encrypted` }
  const host = address.replace(/:\d+$/, '').replace(/^\[|\]$/g, '')
  if (isLoopbackOrSocket(host)) return { detail: `${address} stays on this machine` }
  return {
    detail: `${address} is not encrypted`,
    next: 'enable TLS in the Temporal environment profile: TEMPORAL_TLS=true, or TEMPORAL_CONFIG_FILE',
  }
}
