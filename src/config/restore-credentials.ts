/**
 * Selects the privileged login of a restore in place or a copy-back: a file that the run names, else the source's
 * `restore.connection`, else the source's own login.
 *
 * Any user who may start a restore can name the file. It must therefore be in `access.credentialsDir` and be named
 * after the source. It cannot change the server or the database, and no error quotes its contents.
 */
import { basename, dirname, join, resolve } from 'node:path'
import { errors, type HoldfastError } from '../core/errors.ts'
import { DRIVERS, getTraits } from '../drivers/registry.ts'
import { hideSecret } from '../util/logging/redaction.ts'
import { trackLogin } from '../postgres/connection/configured-connection.ts'
import {
  type ConnectionParams,
  formatConnection,
  parseConnection,
  parseKeywordValues,
} from '../postgres/connection/conninfo.ts'
import type { Config, SourceConfig } from './schema.ts'
import { resolveSecret } from '../util/settings/secrets.ts'
import { getKind, isCredential } from '../util/settings/setting-kinds.ts'

/** Matches the parameters that decide where a session goes, including the private ones for bastions and replicas. */
const ADDRESS_PARAMETER = /^(host|hostaddr|port|dbname|holdfast_.*)$/

/** Requests the privileged login of a source. */
export interface RestoreAccess {
  /** A reference like `${file:orders}`, from the input of the run. */
  credentials?: string
  /** The name of an entry of `servers`, whose connection replaces the source's connection. */
  server?: string
}

type RestoreLoginRequest = RestoreAccess & { source: string }

/** The settings of a source, and the function that resolves their secrets. */
export interface SourceLogin<C = SourceConfig> {
  config: C
  secret(reference: string): Promise<string>
}

/**
 * Returns the source's settings with the privileged login in place of its own. They may contain secrets, so never store
 * or log them.
 *
 * @throws INPUT_INVALID if `credentials` names a file that is not allowed, or the source has no login.
 * @throws SECRET_MISSING if the secret cannot be read.
 * @throws CONFIG_INVALID if the secret is not a login, or names another server or database.
 */
export async function applyRestoreLogin<C extends SourceConfig>(
  access: Config['access'],
  config: C,
  request: RestoreLoginRequest,
): Promise<SourceLogin<C>> {
  const file = request.credentials === undefined ? undefined : resolveCredentialsFile(access.credentialsDir, request)
  const { connection, restoreLogin } = getTraits(config)
  const reference = file ? `\${file:${file}}` : restoreLogin
  if (!reference) return { config, secret: resolveSecret }
  const origin = file ?? `sources.${request.source}.restore.connection`
  const login = await (connection === undefined
    ? readLoginSettings(config, reference, origin)
    : readPostgresLogin(connection, reference, origin))
  const values = Object.values(login)
  return {
    config: { ...config, ...login },
    // These values are resolved already. A second pass would misread a password that contains `${`.
    secret: async (value) => (values.includes(value) ? value : resolveSecret(value)),
  }
}

function resolveCredentialsFile(folder: string, { source, credentials = '' }: RestoreLoginRequest): string {
  const path = resolve(folder, /^\$\{file:([\w./-]+)\}$/.exec(credentials)?.[1] ?? '')
  // Names of sources have no dots, so no file belongs to two sources.
  if (dirname(path) === resolve(folder) && basename(path).split('.')[0] === source) return path
  throw errors.inputInvalid(
    `Cannot use these credentials: a run may name only the files ${source} and ${source}.* in ${folder}`,
    {
      object: 'credentials',
      next: `write the login to ${join(folder, source)} on the worker, and pass \${file:${source}}`,
    },
  )
}

async function readPostgresLogin(connection: string, reference: string, origin: string) {
  const source = parseConnection(await resolveSecret(connection))
  return {
    connection: trackLogin(
      formatConnection(mergePostgresLogin(source, await resolveSecret(reference), origin)),
      reference,
    ),
  }
}

/**
 * Returns the parameters of `source` with the user and the password of the connection string `login`. Other parameters
 * of `login`, such as a client certificate, also take precedence.
 *
 * @param origin - The name of the setting or file that holds `login`, for error messages.
 * @throws CONFIG_INVALID if `login` is malformed, has no user, or names another server or database.
 */
export function mergePostgresLogin(source: ConnectionParams, login: string, origin: string): ConnectionParams {
  const params = tryParse(parseConnection, login)
  if (!params['user']) throw invalidLoginError(origin, 'user=… password=…, or a postgres:// URL')
  const { password: _, ...rest } = source
  // The default database is named after the user, so it must not follow the new user.
  const { PGDATABASE, PGUSER, USER = '' } = process.env
  const address = { ...rest, dbname: source['dbname'] || PGDATABASE || source['user'] || PGUSER || USER }
  const expected: ConnectionParams = { port: '5432', ...address }
  const other = Object.keys(params).find(
    (keyword) => ADDRESS_PARAMETER.test(keyword) && params[keyword] !== expected[keyword],
  )
  if (other === undefined) return { ...address, ...params }
  throw errors.configInvalid(`Cannot use ${origin}: its ${other} differs from that of the source's connection`, {
    object: origin,
    next: `leave ${other} out: a restore always uses the server and the database of the source`,
  })
}

/**
 * Returns all login settings of the driver. Settings that the secret lacks are undefined, so that two logins are never
 * mixed.
 */
async function readLoginSettings(
  { driver }: SourceConfig,
  reference: string,
  origin: string,
): Promise<Record<string, string | undefined>> {
  const schema = DRIVERS[driver].config
  const kinds = new Map(
    Object.entries('shape' in schema ? schema.shape : {}).map(([key, field]) => [key, getKind(field, key)]),
  )
  const keys = [...kinds.keys()].filter((key) => kinds.get(key) === 'user' || isCredential(kinds.get(key)))
  if (keys.length === 0)
    throw errors.inputInvalid(`Cannot use credentials: the ${driver} driver has no login`, {
      object: 'credentials',
      next: 'leave them out',
    })
  const given = tryParse(parseKeywordValues, await resolveSecret(reference))
  const names = Object.keys(given)
  if (names.length === 0 || names.some((name) => !keys.includes(name)))
    throw invalidLoginError(origin, `name=value pairs, with names from: ${keys.join(', ')}`)
  for (const [name, value] of Object.entries(given)) if (kinds.get(name) !== 'user') hideSecret(value)
  return Object.fromEntries(keys.map((key) => [key, given[key]]))
}

/**
 * Returns no parameters if the text is invalid. The parser's error is dropped, because it may quote a part of a
 * password.
 */
function tryParse(parse: (text: string) => ConnectionParams, text: string): ConnectionParams {
  try {
    return parse(text.trim())
  } catch {
    return {}
  }
}

const invalidLoginError = (origin: string, syntax: string): HoldfastError =>
  errors.configInvalid(`Cannot use ${origin}: it is not a valid login`, {
    object: origin,
    next: `write it as ${syntax}`,
  })
