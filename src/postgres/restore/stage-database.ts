/** Loads a recovery point into a staging database on a live server, and compares it with the backup. */
import { mkdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, hasErrorCode, type HoldfastError } from '../../core/errors.ts'
import { plural } from '../../core/format.ts'
import { omittedNames } from '../../core/points/omissions.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { queryColumn, queryValue } from '../connection/client.ts'
import { formatConnection, parseConnection, withDatabase } from '../connection/conninfo.ts'
import { warnAboutDumpLosses } from '../backup/dump-losses.ts'
import type { TocEntry } from '../backup/dump-toc.ts'
import { type LoginRights, readLoginRights } from '../privileges/login-rights.ts'
import { isBehindPooler } from '../connection/poolers.ts'
import { readProgramVersion, readServerVersion } from '../programs.ts'
import { readRecordedSettings } from '../server/server-settings.ts'
import { createLogin, requireLoginAllowed, useOwnLogin } from '../privileges/temporary-login.ts'
import { describeSkippedChecks } from '../../core/points/verification-failures.ts'
import type { StageResult } from '../../driver-kit/driver.ts'
import type { RestoreJob } from '../../driver-kit/job.ts'
import type { LogicalSourceConfig } from '../dump-config.ts'
import { findLoadBinDir, readRecordedSource } from '../dump/database-info.ts'
import { applyDatabaseProperties, applyDatabaseSettings, readDatabaseProperties } from './database-properties.ts'
import { copyTablespace, dropDatabase } from './database-swap.ts'
import { checkHandedOverDefinitions, checkLoadedDefinitions, listMissingObjects } from '../definitions/check-staged.ts'
import { selectSessionSettings } from './live-settings.ts'
import { analyzeTables } from '../load/analyze.ts'
import { listOmittedExtensions } from '../load/extension-steps.ts'
import { listExtensionData } from '../load/load-archive.ts'
import { type LoadJob, type LoadLogin, toLoadLogin } from '../load/load-job.ts'
import { withoutForcedPolicies } from '../load/materialized-views.ts'
import type { LoadPlan } from '../load/load-plan.ts'
import { planLoad } from '../load/plan-load.ts'
import { pauseJobs, runCopyScript } from '../load/prepare-copy.ts'
import { isLoss, type LoadProblem } from '../load/load-problems.ts'
import { describeMissingPasswords, loadDatabase, loadRoles } from '../load/roles-and-database.ts'
import { describeMissingRoleRights } from '../load/missing-role-rights.ts'
import { sizeServerLoad } from '../load/size-load.ts'
import { describeValuesAhead } from '../load/transaction-ids.ts'
import { handOver, replaceMissingPolicies } from '../load/unprivileged-load.ts'
import { requireComplete } from './require-complete.ts'
import {
  connectToServer,
  type DatabaseTarget,
  findDatabaseOid,
  locateTarget,
  requireReplaceable,
  type TargetJob,
} from './restore-target.ts'
import { checkContent, checkExtensionsWork, isSameMajorVersion } from '../verify/verify-dump.ts'
import { warnAboutLoginTriggers, withoutLoginTriggers } from '../instance/login-triggers.ts'

export const LIVE_PROPERTIES =
  'the restored database has the owner, privileges and settings of the database that it replaces'

/**
 * Inspects the server and the backup without changing anything.
 *
 * @throws SOURCE_UNFIT if the login or the server cannot complete the restore.
 */
export async function prepareStaging(job: TargetJob) {
  const planned = await planStaging(job, await locateTarget(job))
  const size = await sizeServerLoad(planned.target.server, job.options.jobs)
  return {
    ...planned,
    size,
    ownLoginReason: await findOwnLoginReason(job, planned.target, planned.rights, planned.plan),
  }
}

/** Like {@link prepareStaging}, without the choice of a login and of the number of jobs. */
export async function planStaging(job: TargetJob, target: DatabaseTarget) {
  const rights = await readLoginRights(job.connection)
  await requireReplaceable(job, target, rights)
  const recorded = await readRecordedSettings(job)
  const exists = (await findDatabaseOid(target.server, target.live)) !== undefined
  const defaults = {
    owner: rights.user,
    connectionLimit: -1,
    isTemplate: false,
    comment: null,
    grants: null,
    settings: [],
  }
  const properties =
    recorded.database ?? (exists ? await readDatabaseProperties(withDatabase(target.server, target.live)) : defaults)
  const plan = await planLoad({ job, target, rights, properties })
  return { target, rights, recorded, exists, properties, plan }
}

/**
 * Returns the reason why the configured login must load the dump itself, or undefined if a temporary login can. A
 * superuser never does.
 *
 * @throws SOURCE_UNFIT if the login is a superuser, and the server allows no temporary login.
 */
export async function findOwnLoginReason(
  { manifest }: TargetJob,
  target: DatabaseTarget,
  rights: LoginRights,
  plan: LoadPlan,
) {
  const requireAllowed = () => requireLoginAllowed(withDatabase(target.server, target.staging), target.role)
  if (rights.isSuperuser) return requireAllowed().then(() => undefined)
  if (!rights.canCreateRoles) return 'it may not create a temporary role'
  if (isBehindPooler(target.server)) return 'a connection pooler does not know a temporary role'
  // The login may be unable to pass on its privileges for these.
  const hasRows = (entry: TocEntry) => (manifest.content?.tables[entry.copy.split(' ')[1] ?? '']?.rows ?? 1) > 0
  if (listExtensionData(plan.entries).some(hasRows)) return 'the backup has rows of extensions'
  if (!plan.ignoresTablespaces && plan.entries.some(({ tablespace }) => tablespace))
    return 'the backup uses tablespaces'
  return requireAllowed().then(
    () => undefined,
    (error: unknown) =>
      hasErrorCode(error, 'CANCELLED') ? Promise.reject(error) : 'the server does not let a temporary role log in',
  )
}

/**
 * Loads and verifies the staging database, and returns its OID. Other roles cannot connect to it until it is complete.
 *
 * @param finish - Callback that may modify the verified staging database. Receives the configured login's connection
 *   string for that database, and the name for a temporary login.
 */
export async function stageDatabase(
  request: RestoreJob<LogicalSourceConfig>,
  finish?: (connection: string, role: string) => Promise<void>,
): Promise<StageResult<string>> {
  // Refuse a restore that cannot succeed before anything is changed.
  const job = await connectToServer(request)
  const prepared = await prepareStaging(job)
  const { target, plan, recorded } = prepared
  const { server, live, staging, role, isCopy } = target
  const settings = await selectSessionSettings(job, recorded)

  // The definitions are later compared with the table of contents that was loaded.
  const loadServer = await withoutLoginTriggers(server)
  const load: LoadJob = {
    ...(await createLoadJob(job, prepared, settings.applyTo(loadServer))),
    ...prepared.size,
    matchedTables: [],
    // Statistics contain values, which a script may have to mask first.
    analyzedTables: job.options.server?.script === undefined ? [] : undefined,
  }
  let contents: Buffer | undefined
  load.onContents = (stored) => {
    contents = stored
  }

  // The OID distinguishes this attempt's database from a later attempt's database, which has the same name.
  let oid: string | undefined
  const onCreated = async () => {
    oid = await findDatabaseOid(server, staging)
    await copyTablespace(server, live, staging)
    await applySearchPaths(load, plan, live)
  }

  // An earlier attempt may have left its files and its database.
  await rm(load.dir, { recursive: true, force: true })
  await mkdir(load.dir, { mode: 0o700 })
  try {
    await dropDatabase(server, staging)

    // The roles come first, because the dump refers to them.
    const warnings = [
      ...plan.warnings,
      ...toWarnings('settings', ...settings.warnings),
      ...(await loadRoles(load, { names: plan.newRoles, isCopy })),
    ]

    // The dump can contain code, so a login without privileges runs it if the server allows that.
    const login = await openLoadLogin(load, prepared)
    load.login = login
    const problems = await loadDatabase(load, onCreated)

    // A load that has finished may still be incomplete, so the objects get their owners only after a comparison.
    const owner = plan.mapping.roles.get(prepared.properties.owner) ?? plan.properties.owner
    const checked = await checkAndHandOver({ job, load: { ...load, login }, plan, owner, problems, isCopy, contents })
    warnings.push(...checked.warnings)
    const notes = [...checked.notes, ...plan.notes, ...(await describeMissingPasswords(load, plan.newRoles))]

    // The roles of the source's own server are newer than the backup, and a copy usually has other roles.
    const comparesExisting = plan.isOtherServer && (!isCopy || job.options.createRoles === true)
    warnings.push(...toWarnings('privileges', await describeMissingRoleRights(load, prepared, comparesExisting)))

    // The remaining settings can no longer break the load. A copy is expected to differ from production in them.
    const differences = await applyDatabaseProperties(load, plan.properties, live)
    if (isCopy) notes.push(...differences)
    else warnings.push(...toWarnings('settings', ...differences))
    if (!recorded.database && !job.manifest.imported && prepared.exists)
      warnings.push({ id: 'settings', message: `${LIVE_PROPERTIES}, because those of the backup are not available` })

    // The caller's changes are the last ones. The result must not vouch for a database that another attempt has loaded.
    const connection = withDatabase(load.connection, staging)
    await finish?.(connection, role)
    if (oid === undefined || oid !== (await findDatabaseOid(server, staging))) throw stagingReplacedError(staging)

    // Omitted objects count as a loss only if the database will replace the live database.
    const omitted = listOmittedExtensions(job.manifest)
    if (isCopy) notes.push(...omitted.map(({ copyNote }) => copyNote), ...describeOmittedData(job.manifest))
    else warnings.push(...toWarnings('not-restored', ...omitted.map(({ warning }) => warning)))
    if (!isCopy && prepared.exists)
      warnings.push(...toWarnings('not-restored', ...(await describeLosses(job, target, connection))))
    warnings.push(...toWarnings('settings', ...(await settings.describeDifferences(withDatabase(loadServer, staging)))))

    const bytes = await queryValue<number>(server, 'select pg_database_size($1)::float8', staging)
    return { database: staging, staged: oid, bytes, notes, warnings: warnings.length > 0 ? warnings : undefined }
  } catch (error) {
    // The live database is unchanged. Drop the staging database, unless a later attempt has recreated it under the same
    // name.
    if (oid !== undefined && oid === (await findDatabaseOid(server, staging))) await dropDatabase(server, staging)
    await load.login?.drop()
    throw error
  } finally {
    // The commit may run on another worker, which could not remove the decrypted dump.
    await rm(load.dir, { recursive: true, force: true })
  }
}

export type PreparedStaging = Omit<Awaited<ReturnType<typeof prepareStaging>>, 'size'>

/**
 * Retried statements and materialized views need the search path. Other settings could break the load, so they are
 * applied afterwards.
 */
export async function applySearchPaths(load: LoadJob, plan: LoadPlan, finalName: string): Promise<void> {
  const searchPaths = plan.properties.settings.filter(({ name }) => name === 'search_path')
  await applyDatabaseSettings(load, searchPaths, finalName)
}

/** Describes the load into the staging database, without the entries that the plan leaves out. */
export async function createLoadJob(
  job: RestoreJob<LogicalSourceConfig>,
  { target, rights, plan }: PreparedStaging,
  connection: string,
): Promise<LoadJob> {
  const skipped = new Set([...plan.leftOut].map(({ id }) => id))
  const omitted = listOmittedExtensions(job.manifest)
  return {
    ...job,
    binDir: await findLoadBinDir(job),
    connection: withLoginRole(connection),
    isSuperuser: rights.isSuperuser,
    ignoresTablespaces: plan.ignoresTablespaces,
    database: target.staging,
    dir: join(job.dir, 'dump'),
    jobs: job.config.jobs,
    canSimplify: job.options.skipUnrestorable,
    onNote: (note) => plan.notes.push(note),
    onPrepared: (losses) => requireComplete(job, plan, losses, []),
    shouldSkip: (entry) => skipped.has(entry.id) || omitted.some(({ hasEntry }) => hasEntry(entry)),
  }
}

/** Returns the login that runs the dump: a new temporary role if possible, otherwise the configured login. */
export async function openLoadLogin(
  { connection, manifest }: LoadJob,
  { target, rights, plan, ownLoginReason }: PreparedStaging,
  options?: { keepsRole: boolean },
): Promise<LoadLogin> {
  const session = ownLoginReason
    ? useOwnLogin(connection, rights.user)
    : await createLogin(connection, target.role, options)
  return toLoadLogin(session, manifest, plan.mapping)
}

/** Overrides a default role of the login, because the plan is based on the login's own rights. */
function withLoginRole(connection: string): string {
  if (isBehindPooler(connection)) return connection
  const params = parseConnection(connection)
  return formatConnection(params, { options: `${params['options'] ?? ''} -c role=none`.trim() })
}

interface LoadedDatabase {
  job: TargetJob
  load: LoadJob & { login: LoadLogin }
  plan: LoadPlan
  /** The role for the objects whose owner the dump does not name. */
  owner: string
  problems: LoadProblem[]
  isCopy: boolean
  /** The header and table of contents of the archive. Undefined for an SQL script. */
  contents: Buffer | undefined
}

/**
 * Compares the rows and definitions while the login owns all objects, prepares a copy, collects statistics, and assigns
 * the owners.
 *
 * @throws VERIFY_FAILED if the database differs from the backup in a way that the plan does not explain.
 */
async function checkAndHandOver(loaded: LoadedDatabase) {
  const { job, load, plan, isCopy } = loaded
  const script = job.options.server?.script

  // The login must see every row to compare, mask and analyze the tables.
  const { warnings, notes } = await withoutForcedPolicies(load, async () => {
    const result = await compareWithBackup(loaded)

    // A copy is changed only now, because it would no longer match the backup.
    if (isCopy) result.notes.push(...(await pauseJobs(load)))
    if (script !== undefined) {
      result.notes.push(`${script} ran after that comparison`)
      result.warnings.push(...(await runCopyScript(load, script)))
    }

    // Statistics contain values, so they are collected after the script has masked them.
    result.warnings.push(...toWarnings('statistics', ...(await analyzeTables(load))))
    if (plan.isOtherServer) result.warnings.push(...toWarnings('dependents', ...(await describeValuesAhead(load))))
    return result
  })

  return { warnings: [...warnings, ...(await handOverAndCheck(loaded))], notes }
}

/** Assigns the owners and privileges, and compares them with the backup. Returns the warnings. */
export async function handOverAndCheck({
  job,
  load,
  plan,
  owner,
  problems,
  contents,
}: LoadedDatabase): Promise<Warning[]> {
  const script = job.options.server?.script

  // The dump also has privileges on the objects that the script has dropped, or that the load has skipped.
  load.login.handOver.unshift(...plan.firstGrants.map((statement) => ({ statement })))
  const hasLosses = problems.some(isLoss)
  const handedOver = await handOver(load, owner, {
    allowsDropped: script !== undefined || (hasLosses && job.options.skipUnrestorable),
  })
  await load.login.drop()
  const warnings = [...requireComplete(job, plan, handedOver.problems, []), ...handedOver.warnings]
  warnings.push(...toWarnings('restored-differently', handedOver.viewsNote))
  warnings.push(...(await warnAboutDumpLosses(withDatabase(load.connection, load.database), load.signal)))
  warnings.push(...(await warnAboutLoginTriggers(withDatabase(load.connection, load.database))))

  // The server merges and orders privileges by role, and each major version has its own, so only an unchanged set can
  // be compared.
  const { roles, dropped } = plan.mapping
  const isChanged = roles.size + dropped.size > 0 || script !== undefined || handedOver.isChanged
  const isIncomplete = hasLosses || handedOver.problems.some(isLoss)
  const { versions, content } = job.manifest
  const isSameServer = isSameMajorVersion(versions['postgresql'], await readServerVersion(load.connection))
  const isSameDump = isSameMajorVersion(
    versions['pg_dump'],
    await readProgramVersion(join(load.binDir, 'pg_dump'), load.signal),
  )
  if (contents && content && isSameServer && isSameDump && !isChanged && !isIncomplete)
    warnings.push(...requireComplete(job, plan, [], await checkHandedOverDefinitions({ load, plan, contents })))
  return warnings
}

/**
 * Compares the rows and definitions of the loaded database with the backup, and makes sure that no table has lost its
 * row security.
 */
async function compareWithBackup({ job, load, plan, problems, contents }: LoadedDatabase) {
  // The probes run restored code, so they use the login of the load.
  const connection = withDatabase(load.connection, load.database)
  const loginConnection = withDatabase(load.login.connection, load.database)
  const probed = await checkExtensionsWork({ ...job, connection: loginConnection })
  const { checks, entries } = await checkContent({
    ...job,
    binDir: load.binDir,
    connection,
    loginConnection,
    jobs: load.jobs,
    matchedTables: load.matchedTables,
    depth: 'full',
  })
  const warnings = requireComplete(job, plan, problems, [...checks, ...probed])

  // The result of a restore to a server lists the comparisons that were made.
  const notes: string[] = []
  const tables = checks.filter(({ id, ok }) => ok && id === 'table').length
  if (job.options.server && job.manifest.content) notes.push(`the rows of ${plural(tables, 'table')} match the backup`)
  notes.push(...describeSkippedChecks(probed))

  warnings.push(...(await compareDefinitions({ job, load, plan, problems, contents }, entries)))

  // A missing restrictive policy would let its roles see more rows than on the source.
  if (problems.some(isLoss) || plan.leftOut.size > 0 || readRecordedSource(job.manifest).unrestorable)
    warnings.push(...toWarnings('privileges', ...(await replaceMissingPolicies(load))))
  return { warnings, notes }
}

/**
 * Compares the definitions of the loaded database with the backup. Returns the warnings.
 *
 * @param found - The entries of a dump of the loaded database.
 * @param kinds - If given, only entries of these kinds are compared.
 */
export async function compareDefinitions(
  { job, load, plan, problems, contents }: Omit<LoadedDatabase, 'owner' | 'isCopy'>,
  found: readonly TocEntry[] | undefined,
  kinds?: ReadonlySet<string>,
): Promise<Warning[]> {
  if (!contents || !found) return []
  const staged = { load, plan, contents, kinds }

  // A reduced table, or a constraint that became NOT VALID, is a known difference in the text. Only missing objects are
  // then listed.
  const { skipUnrestorable } = job.options
  const hasKnownDifference =
    (problems.some(isLoss) && skipUnrestorable) || problems.some(({ kind }) => kind === 'not-valid')
  if (!hasKnownDifference) return requireComplete(job, plan, [], await checkLoadedDefinitions(staged, found))
  const missing = skipUnrestorable ? await listMissingObjects(staged, found) : []
  return toWarnings(
    'not-restored',
    missing.length > 0 ? `the restored database lacks these objects: ${missing.join(', ')}` : undefined,
  )
}

/**
 * Describes the data that the backup unexpectedly lacks. Role passwords are left out, because existing roles keep
 * theirs.
 */
export const describeOmittedData = ({ omissions = [] }: Manifest): string[] =>
  omissions
    .filter(({ id, cause }) => cause === 'unavailable' && id !== 'role-passwords' && id !== 'separate-dump')
    .map(
      (omission) =>
        `the restored database lacks ${omission.id === 'unlogged-rows' ? 'the rows of ' : ''}${omittedNames(omission)} (${omission.reason})`,
    )

/**
 * Returns warnings about omitted data, and about the tables that extensions have in the live database but not in the
 * staging database.
 */
async function describeLosses(
  { manifest }: TargetJob,
  { server, live }: DatabaseTarget,
  staging: string,
): Promise<string[]> {
  const sql = `select objid::regclass::text from pg_depend join pg_class c on c.oid = objid join pg_extension e on e.oid = refobjid
    where classid = 'pg_class'::regclass and deptype = 'e' and relkind in ('r', 'p') and extname = any($1) order by 1`
  const extensions = await queryColumn(staging, 'select extname from pg_extension')
  const known = new Set([
    ...(await queryColumn(staging, sql, extensions)),
    ...(manifest.omissions ?? []).flatMap(({ names }) => names),
  ])
  const lost = (await queryColumn(withDatabase(server, live), sql, extensions)).filter((name) => !known.has(name))
  const tables =
    lost.length > 0 ? [`the restored database lacks these tables of extensions: ${lost.slice(0, 20).join(', ')}`] : []
  return [...describeOmittedData(manifest), ...tables].map(
    (loss) => `${loss}. Copy what you need from the old database, which is kept`,
  )
}

export function stagingReplacedError(database: string): HoldfastError {
  return errors.storeConflict(`Cannot continue with ${database}: another attempt of this restore replaced it`, {
    object: database,
    next: 'start the restore again',
  })
}
