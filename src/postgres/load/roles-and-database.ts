/**
 * Loads a recovery point into a running server: creates the roles and the database, downloads the dump and restores it.
 */
import { createReadStream } from 'node:fs'
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { setInterval as every } from 'node:timers/promises'
import { errors, messageOf } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records/schemas.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { queryColumn, queryRows, queryValue, withClient } from '../connection/client.ts'
import { withDatabase } from '../connection/conninfo.ts'
import { readLeadingContents, rewriteContents } from '../backup/dump-toc.ts'
import { listRoles } from '../sql/role-mapping.ts'
import { quoteWords } from '../sql/sql-text.ts'
import { quoteIdentifier, quoteLiteral } from '../sql/quote.ts'
import { readPart } from '../../driver-kit/manifest.ts'
import { CORRECTIONS_PART, VALIDATIONS_PART } from '../dump/columns.ts'
import { createDatabaseSql, readRecordedSource } from '../dump/database-info.ts'
import { createArchiveFile, findSplitArchive, readContents } from '../dump/split-archive.ts'
import { restoreDefinitions } from './defer-definitions.ts'
import { dropWorkObjects, limitJobs, pinArchiveVersions, runExtensionSteps } from './extension-steps.ts'
import { restoreContents } from './load-archive.ts'
import { type LoadJob, type LocalArchive, runStatements, SKIP_HINT, skipOutsideSelection } from './load-job.ts'
import { loadScript } from './load-script.ts'
import { prepareArchive, refreshViews } from './materialized-views.ts'
import { retryDefinitions } from './retry-failed.ts'
import { createRewriter, editFile, rewriteScript } from './rewrite-dump.ts'
import { prepareUnprivilegedLoad } from './unprivileged-load.ts'
import { type LoadProblem, type Loss, type MissingObject, toLosses } from './load-problems.ts'
import { isUndefined, parseServerError } from './server-errors.ts'
import { sqlPattern, unquoteIdentifier, unquoteLiteral } from '../../core/sql-lexer.ts'

/** The roles that a restore creates on a live server. */
interface NewRoles {
  names: readonly string[]
  /** If true, no role becomes a superuser. */
  isCopy: boolean
  /**
   * If set, the roles become members of this role and of no other, get no members, and get none of the
   * {@link PRIVILEGED_ATTRIBUTES}.
   */
  marker?: string
}

/** The attributes with which a role can get at the data of other databases or roles. */
export const PRIVILEGED_ATTRIBUTES = ['SUPERUSER', 'CREATEROLE', 'REPLICATION', 'BYPASSRLS']
/** All boolean attributes of a role. */
export const ROLE_FLAGS = ['LOGIN', 'INHERIT', 'CREATEDB', ...PRIVILEGED_ATTRIBUTES]

/** The attributes of a role, apart from its password. */
export interface RoleAttributes {
  /** The {@link ROLE_FLAGS} that the role has. */
  flags: string[]
  /** -1 means unlimited. */
  connectionLimit: number
  /** The time at which the password expires, as PostgreSQL prints it, or `infinity`. */
  validUntil: string
}

/** The direct membership of the role `member` in the role `group`. */
export interface RoleMembership {
  group: string
  member: string
  isAdmin: boolean
  /** Undefined before PostgreSQL 16, where the attribute INHERIT of the member decides. */
  inherits?: boolean
  canSet: boolean
}

/**
 * Creates the backup's roles on the target server, and returns a warning for each failure. On a live server, existing
 * roles keep their passwords and privileges, and an administrator who is not a superuser becomes a member of the new
 * ones. Without `chosen`, the server is a scratch instance, which gets all roles and also the tablespaces that the
 * database may refer to.
 */
export async function loadRoles(load: LoadJob, chosen?: NewRoles): Promise<Warning[]> {
  const { manifest, connection } = load
  if (chosen?.names.length === 0) return []
  const existing = await queryColumn(connection, 'select rolname::text from pg_roles')
  const warnings: string[] = []
  if (findArtifact(manifest, 'globals'))
    warnings.push(...(await restoreGlobals(load, chosen && { ...chosen, existing })))
  else {
    // Without a globals artifact, only the role names are known.
    const missing = (chosen?.names ?? readRecordedSource(manifest).database.roles).filter(
      (role) => !existing.includes(role),
    )
    for (const role of missing)
      await queryRows(connection, `create role ${quoteIdentifier(role)} nologin${formatInRole(chosen?.marker)}`)
  }
  if (!load.isSuperuser)
    for (const role of chosen?.names ?? [])
      await queryRows(connection, `grant ${quoteIdentifier(role)} to current_user`)
  return toWarnings('privileges', ...warnings)
}

/** Returns the statements that create the roles and tablespaces of the source. None if the backup lacks them. */
async function readGlobals({ manifest, artifacts }: Pick<LoadJob, 'manifest' | 'artifacts'>): Promise<string[]> {
  return findArtifact(manifest, 'globals')
    ? ((await readPart(manifest, artifacts, 'globals')).match(STATEMENT) ?? [])
    : []
}

/** Returns the direct memberships between the roles of the source, or undefined if the backup lacks them. */
export async function readMemberships(
  job: Pick<LoadJob, 'manifest' | 'artifacts'>,
): Promise<RoleMembership[] | undefined> {
  if (!findArtifact(job.manifest, 'globals')) return undefined
  const grants = (await readGlobals(job)).flatMap((statement) => {
    const [start, group = '', member = ''] = MEMBERSHIP_STATEMENT.exec(statement) ?? []
    if (start === undefined) return []
    const options = statement.slice(start.length).replace(GRANTED_BY, '')
    return { group: unquoteIdentifier(group), member: unquoteIdentifier(member), options }
  })

  // Since PostgreSQL 16, each grantor has its own grant, and the member has the options of all of them.
  return Array.from(Map.groupBy(grants, ({ group, member }) => JSON.stringify([group, member])).values(), (same) => {
    const [{ group, member }] = same as [(typeof same)[number]]
    const count = (option: string) => same.filter(({ options }) => options.includes(option)).length
    const inherits = count('INHERIT') > 0 ? count('INHERIT TRUE') > 0 : undefined
    return { group, member, isAdmin: count('ADMIN OPTION') > 0, inherits, canSet: count('SET FALSE') < same.length }
  })
}

const PARAMETER_GRANT = sqlPattern(/^GRANT ([A-Z, ]+) ON PARAMETER (<name>) TO (<name>)/)

/** Returns the privileges on server parameters that the roles of the source had. PUBLIC is the role `public`. */
export async function readParameterGrants(job: Pick<LoadJob, 'manifest' | 'artifacts'>) {
  return (await readGlobals(job)).flatMap((statement) => {
    const [, privileges, parameter = '', role = ''] = PARAMETER_GRANT.exec(statement) ?? []
    const listed = privileges === 'ALL' ? ['SET', 'ALTER SYSTEM'] : (privileges?.split(/, ?/) ?? [])
    const grantee = role === 'PUBLIC' ? 'public' : unquoteIdentifier(role)
    return listed.map((privilege) => ({ role: grantee, parameter: unquoteIdentifier(parameter), privilege }))
  })
}

const VALID_UNTIL = sqlPattern(/ VALID UNTIL (<string>);$/)

/** Returns the attributes of the source's roles by name. Empty if the backup lacks them. */
export async function readRoleAttributes(
  job: Pick<LoadJob, 'manifest' | 'artifacts'>,
): Promise<Map<string, RoleAttributes>> {
  const roles = new Map<string, RoleAttributes>()
  for (const statement of await readGlobals(job)) {
    const [start, , role = '', words = ''] = ROLE_ATTRIBUTES.exec(statement) ?? []
    if (start === undefined) continue
    roles.set(unquoteIdentifier(role), {
      flags: words.split(' ').filter((word) => ROLE_FLAGS.includes(word)),
      connectionLimit: words.endsWith(' CONNECTION LIMIT') ? Number.parseInt(statement.slice(start.length), 10) : -1,
      validUntil: unquoteLiteral(VALID_UNTIL.exec(statement)?.[1] ?? 'infinity'),
    })
  }
  return roles
}

/** Returns a note about each of the new roles `names` that may log in, but whose password the backup does not have. */
export async function describeMissingPasswords(
  load: Pick<LoadJob, 'manifest' | 'artifacts'>,
  names: readonly string[],
): Promise<string[]> {
  if (names.length === 0) return []
  const roles = (await readGlobals(load)).flatMap((statement) => {
    const [, , role = '', attributes = ''] = ROLE_ATTRIBUTES.exec(statement) ?? []
    const isWithoutPassword = / LOGIN\b/.test(attributes) && !statement.includes(" PASSWORD '")
    return isWithoutPassword && names.includes(unquoteIdentifier(role)) ? unquoteIdentifier(role) : []
  })
  return roles.map(formatMissingPassword)
}

/** Returns the note about a role that was created without its password. */
export const formatMissingPassword = (role: string): string =>
  `the role ${role} was created without a password. Set it in psql: \\password ${quoteIdentifier(role)}`

/**
 * Creates the database and loads it from the recovery point's pg_dump archive or imported SQL script. Returns the
 * missing or incomplete objects.
 *
 * @param onCreated - Called while the database is still empty. Not called if pg_restore creates the database.
 */
export async function loadDatabase(job: LoadJob, onCreated: () => Promise<void>): Promise<LoadProblem[]> {
  const load = skipOutsideSelection(limitJobs(job))

  // pg_restore creates the database if it can, because it then also restores the settings and privileges.
  const creates = isCreatedByArchive(load)
  const problems: LoadProblem[] = creates ? [] : await createDatabase(load)
  if (!creates) await onCreated()

  // The administrator's statements must be taken from the dump before the login runs the rest.
  const script = findArtifact(load.manifest, 'plain')
  const dump = script
    ? await fetchFile(load, script)
    : await pinArchiveVersions(await fetchArchive(load), load.manifest)
  if (typeof dump === 'string') await rewriteScript(load, dump)
  problems.push(...(await prepareUnprivilegedLoad(load, dump)))

  load.onProgress({ phase: 'restore' })
  const restore = () => (typeof dump === 'string' ? restoreScript(load, dump) : restoreArchive(load, dump, creates))
  return [...problems, ...(await withLoadProgress(load, restore))]
}

async function restoreScript(load: LoadJob, file: string): Promise<LoadProblem[]> {
  const problems = [...(await loadScript(load, file)), ...(await runExtensionSteps(load, 'afterLoad'))]
  await dropWorkObjects(load)

  // The failed refreshes may work now that the extensions do. `refreshViews` adds them to the login's list again.
  const views = load.login?.views ?? []
  if (load.login) load.login.views = []
  return [...problems, ...(await refreshViews(load, views))]
}

async function restoreArchive(load: LoadJob, archive: LocalArchive, creates: boolean): Promise<LoadProblem[]> {
  // The rows may only fit the tables once the definitions that pg_dump omitted are in place.
  const { problems, rest } = await restoreDefinitions(load, archive, creates)
  problems.push(...(await applyCorrections(load, CORRECTIONS_PART)))
  problems.push(...(await restoreContents(rest, archive)))

  return load.isStandby ? problems : [...problems, ...(await finishArchive(load, archive.views))]
}

/** Runs the steps that follow the last entry of an archive. `views` has the REFRESH statements to run. */
export async function finishArchive(load: LoadJob, views: readonly string[]): Promise<LoadProblem[]> {
  const problems: LoadProblem[] = []

  // A constraint does not exist if it is outside the backup's selection, or has been reported as missing.
  const reportExisting = (failed: readonly MissingObject[]) =>
    toLosses(failed.filter(({ error }) => !isUndefined(error)))
  if (!load.tables) problems.push(...(await applyCorrections(load, VALIDATIONS_PART, reportExisting)))

  // The query of a materialized view may use an extension.
  problems.push(...(await runExtensionSteps(load, 'afterLoad')))
  if (!load.tables) problems.push(...(await refreshViews(load, views)))
  return problems
}

/**
 * Creates the database with only the definitions of an archive, and reads no artifact. Returns the missing objects.
 *
 * @param contents - The header and table of contents of the archive. `job.shouldSkip` must exclude all rows.
 */
export async function loadDefinitions(job: LoadJob, contents: Buffer): Promise<LoadProblem[]> {
  const load = { ...job, jobs: 1, tables: [] }
  await createDatabase(load)
  await restoreSearchPath(load)
  const archive = await openDefinitions(load, contents)
  const prepared = await prepareUnprivilegedLoad(load, archive)
  const { problems } = await restoreDefinitions(load, archive, false)
  return [...prepared, ...problems, ...(await restoreContents(load, archive))]
}

/** Writes a header and table of contents into `load.dir`, as an archive without rows. */
export async function openDefinitions(load: LoadJob, contents: Buffer): Promise<LocalArchive> {
  const file = join(load.dir, 'database')
  await writeFile(file, rewriteContents(contents, await createRewriter(load)), { flag: 'wx', mode: 0o600 })
  return pinArchiveVersions(await prepareArchive(file), load.manifest)
}

/**
 * Sets the `search_path` of the new database to the value recorded at backup time. SQL scripts and dumps of selected
 * tables do not contain this setting. Statements that fail during the load are retried, and may need the setting to
 * resolve unqualified names.
 */
export async function restoreSearchPath({ connection, manifest, database }: LoadJob): Promise<void> {
  const { searchPath } = readRecordedSource(manifest).database
  if (!searchPath) return
  await withClient(connection, {}, async (client) => {
    await client.query(`select set_config('search_path', $1, false)`, [searchPath])
    await client.query(`alter database ${quoteIdentifier(database)} set search_path from current`)
  })
}

/**
 * Runs a stored script with definitions that pg_dump omitted, as the role that loads the dump. Returns a problem for
 * each failure.
 */
async function applyCorrections(load: LoadJob, part: string, report = toLosses): Promise<LoadProblem[]> {
  if (!findArtifact(load.manifest, part)) return []
  const script = (await createRewriter(load))(await readPart(load.manifest, load.artifacts, part))
  // Since PostgreSQL 18, a child table cannot drop an inherited NOT NULL.
  const canDropNotNull = Number(await queryValue(load.connection, 'show server_version_num')) < 180_000
  const statements = (script.match(sqlPattern(/ALTER (?:<string>|<quoted>|[^;'"])+;/g)) ?? []).filter(
    (sql) => canDropNotNull || !sql.endsWith(' DROP NOT NULL;'),
  )
  return retryDefinitions(
    load,
    statements.map((statement) => ({ statement, error: { kind: 'other', message: '' } })),
    report,
  )
}

const SIZE_POLL_MS = 3_000

/**
 * Runs `body`, and reports the size of the new database relative to the original. pg_restore reports no progress, and
 * the size also covers the index builds.
 */
async function withLoadProgress<T>(load: LoadJob, body: () => Promise<T>): Promise<T> {
  if (load.tables) return body()
  const totalBytes = readRecordedSource(load.manifest).database.bytes
  const finished = new AbortController()
  const signal = AbortSignal.any([load.signal, finished.signal])
  const sql = `select pg_database_size(${quoteLiteral(load.database)})`
  const poll = async () => {
    for await (const _ of every(SIZE_POLL_MS, undefined, { signal })) {
      // The query fails until pg_restore has created the database.
      const size = await withClient(load.connection, { signal }, (client) => queryValue(client, sql)).catch(
        () => undefined,
      )
      if (size !== undefined && !signal.aborted) load.onProgress({ phase: 'restore', bytes: Number(size), totalBytes })
    }
  }
  load.onProgress({ phase: 'restore', bytes: 0, totalBytes })
  const polling = poll().catch(() => {})
  try {
    return await body()
  } finally {
    finished.abort()
    await polling
  }
}

const findArtifact = ({ artifacts }: Manifest, role: string) => artifacts.find((artifact) => artifact.role === role)

/** True if pg_restore can create the database from the archive, which also restores its settings and privileges. */
function isCreatedByArchive({ manifest, database, login }: LoadJob): boolean {
  if (login) return false
  const source = readRecordedSource(manifest)
  return source.database.name === database && !source.selection.tables?.length && !findArtifact(manifest, 'plain')
}

/** Creates the empty database. Returns a loss if it has the server's default locale instead of the source's. */
async function createDatabase(load: LoadJob): Promise<Loss[]> {
  const { manifest, connection, database, isIsolated } = load
  const source = readRecordedSource(manifest)
  const versionNumber = Number(await queryValue(connection, 'show server_version_num'))
  const losses: Loss[] = []
  await queryRows(connection, createDatabaseSql(database, source.database, versionNumber)).catch(
    async (cause: { code?: string }) => {
      // 42809 is an unknown locale, and 0A000 a locale provider that the server was built without.
      if (isIsolated || !['42809', '0A000', '22023'].includes(cause.code ?? '')) throw cause
      const locale = source.database.icuLocale ?? source.database.collate
      if (!load.canSimplify) {
        const next = `install the locale ${locale} on the server, or ${SKIP_HINT}`
        throw errors.sourceUnfit(`Cannot create the database, and nothing was loaded: ${messageOf(cause)}`, {
          object: database,
          next,
          cause,
        })
      }
      // The locale C exists everywhere, and fits every encoding.
      await queryRows(
        connection,
        createDatabaseSql(database, { ...source.database, provider: 'c', collate: 'C', ctype: 'C' }, versionNumber),
      )
      losses.push({ kind: 'missing-locale', locale, error: parseServerError(messageOf(cause)) })
    },
  )
  // A dump of selected tables does not create their schemas.
  const schemas = source.selection.tables?.length ? (source.selection.schemas ?? []) : []
  for (const schema of schemas)
    await queryRows(withDatabase(connection, database), `create schema if not exists ${quoteWords(schema, () => true)}`)
  return losses
}

/**
 * Downloads the pg_dump archive of a recovery point. The rows of a split archive are downloaded later, when they are
 * needed.
 */
async function fetchArchive(load: LoadJob): Promise<LocalArchive> {
  const { manifest, artifacts } = load
  const rewrite = await createRewriter(load)
  const adapt = (contents: Buffer) => {
    load.onContents?.(contents)
    return rewriteContents(contents, rewrite)
  }
  const pieces = findSplitArchive(manifest)
  if (pieces) {
    const file = join(load.dir, 'database')
    const download = await createArchiveFile(pieces, adapt(await readContents(pieces, artifacts)), artifacts, file)
    return { ...(await prepareArchive(file)), download }
  }

  const whole = findArtifact(manifest, 'database')
  const object = `${manifest.source}/${manifest.id}`
  if (!whole)
    throw errors.sourceUnfit(`Cannot restore ${object}: it has no dump`, {
      object,
      next: 'restore another recovery point',
    })
  const file = await fetchFile(load, whole)
  const contents = await readLeadingContents(createReadStream(file))
  const adapted = contents && adapt(contents)
  if (contents && adapted && !adapted.equals(contents))
    await editFile(file, [{ start: 0, end: contents.length, bytes: adapted }])
  return prepareArchive(file)
}

async function fetchFile(load: LoadJob, artifact: Artifact): Promise<string> {
  const file = join(load.dir, artifact.part)
  load.onProgress({ phase: `download ${artifact.part}`, totalBytes: artifact.storedBytes })
  await load.artifacts.toFile(artifact, file)
  return file
}

/**
 * Matches the tablespace statements in a pg_dumpall script. If run unchanged, these statements could make a temporary
 * instance write to the directory of a live tablespace on the same machine.
 */
const TABLESPACE =
  /^(CREATE TABLESPACE|ALTER TABLESPACE|COMMENT ON TABLESPACE|SECURITY LABEL .*ON TABLESPACE|(GRANT|REVOKE) .* ON TABLESPACE) /

const LOCATION = /^(CREATE TABLESPACE .* LOCATION) .*;$/

/**
 * Runs the script that creates the roles and tablespaces of a recovery point. Returns a warning for each failed
 * statement, except for roles that already exist.
 *
 * @param chosen - On a live server, the roles to create and the existing roles.
 */
async function restoreGlobals(load: LoadJob, chosen?: NewRoles & { existing: string[] }): Promise<string[]> {
  const runAll = (all: string[]) =>
    runStatements(
      load,
      all.map((statement) => ({ statement })),
    )
  const statements = (await readGlobals(load))
    .map(await createRewriter(load))
    .filter((text) => !chosen || (!TABLESPACE.test(text) && isAboutNewRoles(text, chosen)))
    .map((text) =>
      chosen && (chosen.isCopy || !load.isSuperuser) ? removeReservedAttributes(text, load.isSuperuser) : text,
    )
    .flatMap((text) => (chosen?.marker === undefined ? text : restrictRoleStatement(text, chosen.marker)))
    .map((text) => text.replace(LOCATION, "SET allow_in_place_tablespaces = on; $1 '';"))
  const failed = await runAll(statements)
  // Retry without GRANTED BY, because the grantor may be missing on this server or lack the privilege.
  const { toRetry = [], final = [] } = Object.groupBy(failed, ({ statement }) =>
    GRANTED_BY.test(statement) ? 'toRetry' : 'final',
  )
  const retried = await runAll(toRetry.map(({ statement }) => statement.replace(GRANTED_BY, ';')))

  // A restore to a server reads the parameter privileges back, and then names the missing ones.
  const isReadBack = (statement: string) => chosen && chosen.marker === undefined && PARAMETER_GRANT.test(statement)
  return [...final, ...retried]
    .filter(({ statement }) => !isReadBack(statement))
    .map(
      ({ statement, error }) =>
        `${(MEMBERSHIP_STATEMENT.exec(statement) ?? sqlPattern(/^(?:\S+ ){2}<name>/).exec(statement))?.[0] ?? 'a statement about roles'} failed: ${error.message}`,
    )
}

/**
 * Matches a comment or a statement of pg_dumpall. A statement continues on the next line only inside quotes, as in a
 * role's setting.
 */
const STATEMENT = sqlPattern(/--[^\n]*|(?:<string>|<quoted>|[^\n'"]+)+/g)
const GRANTED_BY = sqlPattern(/ GRANTED BY <name>;$/)

const ROLE_STATEMENT = sqlPattern(/^(?:CREATE ROLE|ALTER ROLE|COMMENT ON ROLE) (<name>)/)
const MEMBERSHIP_STATEMENT = sqlPattern(/^GRANT (<name>) TO (<name>)/)

/** Returns true if the statement names no role, or a new role and otherwise only existing ones. */
function isAboutNewRoles(line: string, { names, existing }: NewRoles & { existing: string[] }): boolean {
  const named = (ROLE_STATEMENT.exec(line) ?? MEMBERSHIP_STATEMENT.exec(line))?.slice(1).map(unquoteIdentifier)
  if (!named) return !/^(?:GRANT|REVOKE|SECURITY) /.test(line) || listRoles(line).some((role) => names.includes(role))
  return (
    named.some((role) => names.includes(role)) && named.every((role) => names.includes(role) || existing.includes(role))
  )
}

const ROLE_ATTRIBUTES = sqlPattern(/^(ALTER ROLE (<name>) WITH)((?: [A-Z]+)+)/)

const formatInRole = (group: string | undefined): string =>
  group === undefined ? '' : ` in role ${quoteIdentifier(group)}`

/** Adapts a statement of pg_dumpall to the option `marker`. Returns no statement for a membership. */
function restrictRoleStatement(line: string, marker: string): string[] {
  if (MEMBERSHIP_STATEMENT.test(line)) return []
  if (line.startsWith('CREATE ROLE ')) return [`${line.slice(0, -1)}${formatInRole(marker)};`]
  const removePrivileged = (words: string) =>
    words.replace(/ (\w+)/g, (match, word) => (PRIVILEGED_ATTRIBUTES.includes(word) ? '' : match))
  return [
    line.replace(ROLE_ATTRIBUTES, (_, start: string, _role, words: string) => `${start}${removePrivileged(words)}`),
  ]
}

/**
 * Removes SUPERUSER from the attributes of a role. For other administrators, even naming some of the negated attributes
 * is an error.
 */
const removeReservedAttributes = (line: string, isSuperuser: boolean): string =>
  line.replace(ROLE_ATTRIBUTES, (_, start: string, _role, attributes: string) => {
    const reserved = isSuperuser ? / SUPERUSER/ : / (?:(?:NO)?(?:SUPERUSER|REPLICATION)|NOBYPASSRLS|NOCREATEDB)/g
    return `${start}${attributes.replace(reserved, '')}`
  })
