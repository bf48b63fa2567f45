/** Makes Holdfast's own logins work on the server that `recover` has restored a database to. */
import { getSourceConfig } from '../../config/lookup.ts'
import { mergePostgresLogin } from '../../config/restore-credentials.ts'
import { type Config, isDump } from '../../config/schema.ts'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import type { Warning } from '../../core/warnings.ts'
import { readRecordedSource } from '../../postgres/dump/database-info.ts'
import { getTraits, loadDriver } from '../../drivers/registry.ts'
import { openSource } from '../../drivers/source.ts'
import {
  formatConnection,
  parseConnection,
  queryRows,
  queryValue,
  withClient,
} from '../../postgres/connection/client.ts'
import { formatAddress, readLoginRights } from '../../postgres/privileges/login-rights.ts'
import { quoteIdentifier } from '../../postgres/sql/quote.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import { resolveArgumentSecret, resolveSecret } from '../../util/settings/secrets.ts'
import { getSettingsPath, loadWithDatabases } from './recover-databases.ts'
import type { RecoveredConfig } from './unpack.ts'
import { resolveConnection } from '../../postgres/connection/configured-connection.ts'
import { listConfiguredServers, replaceServers } from '../../postgres/connection/conninfo.ts'
import { readMemberships, readRoleAttributes } from '../../postgres/load/roles-and-database.ts'

/** A database that was just restored. */
interface LoginRecovery extends DriverContext {
  /** The name of the source. */
  name: string
  /** The configuration from before this run of `recover`. */
  config: Config
  recovered: RecoveredConfig
  /** The target of each source in this run. */
  targets: ReadonlyMap<string, string>
  /** The administrator's connection string. */
  server: string
  /** The roles that the server had before the restore. They are never changed. */
  existingRoles: readonly string[]
  manifest: Manifest
  artifacts: ArtifactSource
}

/** The result of {@link recoverLogins}. */
interface RecoveredLogins {
  /** True if the source's connection names the new server. */
  isReconnected: boolean
  /** The roles that got a password from the configuration. */
  rolesWithPassword: string[]
  warnings: Warning[]
}

/**
 * Sets up the roles of Holdfast's logins, points the source at the new server, and tests its logins. A failure becomes
 * a warning.
 */
export async function recoverLogins(job: LoginRecovery): Promise<RecoveredLogins> {
  const result: RecoveredLogins = { isReconnected: false, rolesWithPassword: [], warnings: [] }
  const warnOnFailure = (problem: string, step: () => Promise<unknown>) =>
    step().catch((error: unknown) => {
      if (job.signal.aborted) throw error
      result.warnings.push({
        id: 'step-failed',
        message: `${problem}: ${messageOf(error)}${error instanceof HoldfastError ? `. Next: ${error.next}` : ''}`,
      })
    })
  for (const [role, logins] of Map.groupBy(await listLogins(job), ({ user }) => user)) {
    if (job.existingRoles.includes(role)) continue
    await warnOnFailure(`Cannot set up the role ${role}`, () => setUpRole(job, role, logins, result))
  }
  await warnOnFailure(`Holdfast cannot log in with sources.${job.name}.connection`, async () => {
    const source = await reconnectSource(job)
    const connection = await resolveConnection(getTraits(source))
    if (formatAddress(connection) !== formatAddress(job.server))
      throw new Error(`it names ${formatAddress(connection)}, not the new server`)
    result.isReconnected = true
    await queryValue(connection, 'select 1')
    await warnOnFailure(`Holdfast cannot back up ${job.name}`, async () => {
      const context = { source: job.name, config: source, connection, secret: resolveSecret }
      const { checks } = await openSource(await loadDriver(source), context).preflight(job)
      for (const { required, ok, detail, next } of checks)
        if (required && !ok)
          result.warnings.push({
            id: 'check-failed',
            message: `Holdfast cannot back up ${job.name}: ${detail}. Next: ${next}`,
          })
    })
    const { restoreLogin } = getTraits(source)
    if (!restoreLogin) return
    const setting = `sources.${job.name}.restore.connection`
    await warnOnFailure(`Holdfast cannot log in with ${setting}`, async () =>
      queryValue(
        formatConnection(mergePostgresLogin(parseConnection(connection), await resolveSecret(restoreLogin), setting)),
        'select 1',
      ),
    )
  })
  return result
}

interface ConfiguredLogin {
  user: string
  password: string | undefined
  /** True for a login of the restored source. */
  isOwn: boolean
}

/**
 * Lists the configured logins of the source's old and new server, with the source's own logins first. The logins of
 * other servers are left out, because a role with the same name may be unrelated. So are the logins whose secrets are
 * not available.
 */
async function listLogins({ name, config, targets, server }: LoginRecovery): Promise<ConfiguredLogin[]> {
  const parse = (text: string | undefined, resolve: (text: string) => Promise<string> = resolveSecret) =>
    text === undefined
      ? undefined
      : resolve(text)
          .then(parseConnection)
          .catch(() => undefined)
  const readAddress = async (...args: Parameters<typeof parse>) => {
    const params = await parse(...args)
    return params && formatAddress(formatConnection(params))
  }
  const addresses = [formatAddress(server), await readAddress(getTraits(getSourceConfig(config, name)).connection)]
  const isSameServer = async (...args: Parameters<typeof parse>) =>
    addresses.includes((await readAddress(...args)) ?? '')
  const entries = [
    ...Object.entries(config.sources)
      .filter(([, source]) => isDump(source))
      .map(([key, source]) => ({ ...getTraits(source), isOwn: key === name, target: targets.get(key) })),
    ...Object.values(config.servers).map(({ connection }) => ({
      connection,
      restoreLogin: undefined,
      isOwn: false,
      target: undefined,
    })),
  ]
  const logins: ConfiguredLogin[] = []
  for (const { connection, restoreLogin, isOwn, target } of entries) {
    if (!isOwn && !(await isSameServer(connection)) && !(await isSameServer(target, resolveArgumentSecret))) continue
    for (const params of [await parse(connection), await parse(restoreLogin)])
      if (params?.['user']) logins.push({ user: params['user'], password: params['password'], isOwn })
  }
  return logins.sort((a, b) => Number(b.isOwn) - Number(a.isOwn))
}

const SET_PASSWORD_SQL = `do $$ begin
  execute format('alter role %I password %L', current_setting('holdfast.role'), current_setting('holdfast.password')); end $$`

/**
 * Sets the password of a new role. Without a superuser, a restore creates only the roles that the database refers to,
 * and may omit their attributes. This function then attempts to complete the role, and reports the statements that the
 * server refuses.
 */
async function setUpRole(
  job: LoginRecovery,
  role: string,
  logins: ConfiguredLogin[],
  result: RecoveredLogins,
): Promise<void> {
  const { server, manifest } = job
  const rights = await readLoginRights(server)
  const isMissing = !rights.roles.includes(role)
  if (isMissing && !(logins.some(({ isOwn }) => isOwn) && readRecordedSource(manifest).database.roles.includes(role)))
    return
  // An earlier attempt without a superuser may have created the role without its attributes.
  const isComplete =
    !isMissing &&
    rights.isSuperuser &&
    (await queryValue<boolean>(server, 'select rolcanlogin from pg_roles where rolname = $1', role))
  const statements = [
    ...(isMissing ? [`create role ${quoteIdentifier(role)} login`] : []),
    ...(isComplete ? [] : await listRecordedRights(job, role)),
  ]
  const refused: string[] = []
  for (const statement of statements) await queryRows(server, statement).catch(() => refused.push(`${statement};`))
  const password = logins.find((login) => login.password)?.password
  const isCreated = !isMissing || !refused.includes(`${statements[0]};`)
  if (!isCreated && password) refused.push(`\\password ${quoteIdentifier(role)}`)
  if (refused.length > 0)
    result.warnings.push({
      id: 'privileges',
      message: `Holdfast's login ${role} is incomplete, because ${rights.user} may not run these statements. Run them in psql as a superuser: ${refused.join(' ')}`,
    })
  if (!isCreated || !password) return
  // Parameters keep the password out of the statements that the server logs for DDL and for errors.
  await withClient(server, {}, async (client) => {
    await queryRows(
      client,
      "select set_config('holdfast.role', $1, false), set_config('holdfast.password', $2, false)",
      role,
      password,
    )
    await client.query(SET_PASSWORD_SQL)
  })
  result.rolesWithPassword.push(role)
}

/**
 * Returns one statement for each attribute and each inherited membership that the role had at the time of the backup.
 */
async function listRecordedRights(job: LoginRecovery, role: string): Promise<string[]> {
  const name = quoteIdentifier(role)
  const memberships = await readMemberships(job)
  if (!memberships) return [`alter role ${name} login`]
  const { flags = [] } = (await readRoleAttributes(job)).get(role) ?? {}
  const statements = flags
    .filter((flag) => flag !== 'INHERIT')
    .map((flag) => `alter role ${name} ${flag.toLowerCase()}`)
  // Skips the memberships that exist, and the roles that the server lacks.
  const sql =
    "select exists (select from pg_roles where rolname = $1 and pg_has_role(to_regrole($2)::oid, oid, 'member') is not true)"
  for (const { group, member, inherits = true } of memberships)
    if (member === role && inherits && (await queryValue<boolean>(job.server, sql, group, name)))
      statements.push(`grant ${quoteIdentifier(group)} to ${name}`)
  return statements
}

/** Writes the address of the new server into the logins of the source, and returns the changed source. */
async function reconnectSource({ name, config, targets, recovered, server }: LoginRecovery) {
  // The first recovered database also changes the connection of its server source. A later database gets its own
  // connection if it is restored to another server.
  const { sources, discovered } = await loadWithDatabases(recovered, config)
  const serverSource = discovered?.get(name)?.server
  const siblings = [...(discovered?.values() ?? [])].filter(
    (entry) => entry.server === serverSource && !entry.dropAccepted,
  )
  const isFirst = siblings.every(({ source }) => sources[source]?.awaitingRecovery && targets.get(source) !== 'keep')

  for (const keys of [['connection'], ['restore', 'connection']]) {
    const [own, shared] = [
      [...getSettingsPath(config, name), ...keys],
      ['sources', serverSource ?? name, ...keys],
    ]
    const path = isFirst && recovered.get(own) === undefined ? shared : own
    const written = recovered.get(own) ?? recovered.get(shared)
    if (typeof written !== 'string') continue
    const edited = replaceServers(written, listConfiguredServers(server))
    if (edited === written) continue
    await recovered.set(path, edited)
    // The new server was reached directly, and the old bastion may be lost.
    const bastion = [...path.slice(0, -1), 'ssh']
    if (recovered.get(bastion) !== undefined) await recovered.set(bastion, undefined)
  }
  return getSourceConfig(await loadWithDatabases(recovered, config), name)
}
