/** Where a source is, and where its scratch server is: how to connect to each. */
import { readFile } from 'node:fs/promises'
import { type Authenticator, type ConnectionOptions, credsAuthenticator, nkeyAuthenticator } from 'nats'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { DriverDependencies } from '../driver.ts'
import type { NatsSourceConfig } from './config.ts'
import type { NatsEndpoint } from './jetstream.ts'

type Secrets = Pick<DriverDependencies, 'secret'>

export function createSourceEndpoint(config: NatsSourceConfig, wiring: Secrets): NatsEndpoint {
  return {
    servers: config.servers.join(', '),
    domain: config.jsDomain,
    options: async () => ({ servers: config.servers, ...(await resolveCredentials(config, wiring)), ...(await resolveTlsOptions(config)) }),
  }
}

async function resolveCredentials(config: NatsSourceConfig, { secret }: Secrets): Promise<ConnectionOptions> {
  const { token, user, password, nkeySeed, credentials } = config
  if (token !== undefined) return { token: await secret(token) }
  if (user !== undefined) return { user, pass: password === undefined ? '' : await secret(password) }
  const bytes = async (reference: string) => new TextEncoder().encode(await secret(reference))
  if (nkeySeed !== undefined) return { authenticator: createAuthenticator('nkeySeed', nkeyAuthenticator, await bytes(nkeySeed)) }
  if (credentials !== undefined) return { authenticator: createAuthenticator('credentials', credsAuthenticator, await bytes(credentials)) }
  return {}
}

/** Validates a key before connecting. The client's own error is discarded because it might contain the secret. */
function createAuthenticator(key: string, make: (bytes: Uint8Array) => Authenticator, bytes: Uint8Array): Authenticator {
  const authenticator = make(bytes)
  try {
    authenticator('nonce')
    return authenticator
  } catch {
    throw new HoldfastError('CONFIG_INVALID', `${key} of the source does not have the right form`, {
      object: key,
      next: key === 'nkeySeed' ? 'give the seed of a user, which begins with SU' : 'give the whole contents of a .creds file',
    })
  }
}

async function resolveTlsOptions({ tls, servers }: NatsSourceConfig): Promise<ConnectionOptions> {
  if (!tls) return servers.some((server) => server.startsWith('tls://')) ? { tls: {} } : {}
  for (const file of Object.values(tls)) {
    await readFile(file).catch((error: unknown) => {
      throw new HoldfastError('CONFIG_INVALID', `Cannot read ${file}: ${messageOf(error)}`, { object: file, cause: error })
    })
  }
  return { tls }
}
