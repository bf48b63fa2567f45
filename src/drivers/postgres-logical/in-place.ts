/** Restores a database in place: loads a staging database on the same server, verifies it, then swaps the database names. */
import { mkdir, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { errors, type HoldfastError } from '../../core/errors.ts'
import { formatKeyTimestamp } from '../../core/ids.ts'
import { omittedNames } from '../../core/omissions.ts'
import type { Manifest, VerificationCheck } from '../../core/records.ts'
import { formatRestoreLoginHint } from '../../core/shell.ts'
import { type Client, queryColumn, queryValue, withClient } from '../../postgres/client.ts'
import { describeConnection, withDatabase } from '../../postgres/conninfo.ts'
import { estimateLoss } from '../../postgres/estimate-loss.ts'
import { readRecordedSettings } from '../../postgres/server-settings.ts'
import { requireServerSpace } from '../../postgres/server-space.ts'
import { appendIdentifierSuffix, quoteIdentifier } from '../../postgres/sql.ts'
import { listUsedSettings } from '../../postgres/table-selection.ts'
import { createLogin, dropLogin, formatLoginName, requireLoginAllowed } from '../../postgres/temporary-login.ts'
import type { ConfirmedJob, InPlace, InPlaceCommitResult, LiveTarget, StageResult } from '../driver.ts'
import type { RestoreJob } from '../job.ts'
import { requireFreeSpace } from '../kit/free-space.ts'
import type { LogicalSourceConfig } from './config.ts'
import { findLoadBinDir, readRecordedSource } from './database-info.ts'
import { applyDatabaseProperties, applyDatabaseSettings, readDatabaseProperties } from './database-properties.ts'
import {
  copyTablespace,
  describeReplicationEffects,
  describeStoppedSubscriptions,
  dropDatabase,
  dropSlots,
  swapDatabaseNames,
} from './database-swap.ts'
import { requirePreloadedLibraries, selectSessionSettings } from './live-settings.ts'
import { listOmittedExtensions, runExtensionSteps } from './load/extension-steps.ts'
import type { LoadJob } from './load/load-job.ts'
import { loadDatabase, loadRoles } from './load/roles-and-database.ts'
import { listIncompleteObjects } from './load/materialized-views.ts'
import { MISSING_WARNING, NOT_VALID_WARNING } from './load/retry-failed.ts'
import { handOver } from './load/unprivileged-load.ts'
import { checkContent, checkExtensionsWork } from './verify.ts'

type InPlaceJob = RestoreJob<LogicalSourceConfig>
type CheckJob = Omit<ConfirmedJob<LogicalSourceConfig>, 'dir'>

/**
 * The steps that replace a live database with a backup. `stage` loads the backup into a temporary database and returns its OID. `commit`
 * renames that database to the live name, and keeps the old database under another name. Requires a superuser connection to the primary.
 */
export const databaseInPlace = {
  identify: ({ connection }) => identifyDatabase(connection),
  async check(job) {
    const { config, connection, manifest } = job
    requireFullBackup(manifest)
    await withClient(connection, {}, async (client) => {
      await requirePrimarySuperuser(client, job)
      await requirePreloadedLibraries(client, job)
      await requireServerSpace(client, readRecordedSource(manifest).database.bytes)
    })
    const { staging, role } = await readDatabaseNames(job)
    await requireLoginAllowed(withDatabase(connection, staging), role)
    await requireFreeSpace(config.scratchDir ?? tmpdir(), manifest.sizeBytes, 'download the dump to the worker')
    // Check the confirmation last. Its error prints the command to run, which must not then fail another check.
    await requireConfirmedReplacement(job)
  },
  diff: estimateLoss,
  stage: stageDatabase,
  commit: commitStagingDatabase,
  async rollback(job) {
    const { server, staging, role } = await readDatabaseNames(job)
    await dropDatabase(server, staging)
    await dropLogin(server, role)
  },
} satisfies InPlace<LogicalSourceConfig, string>

/**
 * Describes the live database, so that the user can confirm its replacement. The `fingerprint` of the result identifies the database
 * uniquely, in the form `<system identifier>/<database>/<oid>`.
 */
const identifyDatabase = async (connection: string): Promise<LiveTarget> => ({
  fingerprint: await queryValue(
    connection,
    `select (select system_identifier from pg_control_system()) || '/' || datname || '/' || oid from pg_database where datname = current_database()`,
  ),
  name: `the live database ${describeConnection(connection)}`,
  condition: 'this is the database to replace',
})

const LIVE_PROPERTIES = 'the restored database has the owner, privileges and settings of the database that it replaces'

/** Throws unless the user has confirmed the replacement of this database. The error describes the effects of the replacement. */
async function requireConfirmedReplacement(job: CheckJob): Promise<void> {
  const effects = [
    'it loses all writes since the backup',
    'its clients are disconnected once',
    'the old database is kept under another name',
  ]
  effects.push(...(await withClient(job.connection, {}, describeReplicationEffects)))
  effects.push(...listOmittedExtensions(job.manifest).map(({ effect }) => effect))
  effects.push(...describeOmittedData(job.manifest))
  if (job.manifest.imported)
    effects.push(LIVE_PROPERTIES, 'the imported dump can assign its functions and tables to any role, including a superuser')
  const target = await identifyDatabase(job.connection)
  await job.requireConfirmed({ ...target, condition: `${target.condition} (${effects.join('; ')})` })
}

/** Describes the data that the backup unexpectedly lacks. Role passwords are left out, because existing roles keep theirs. */
const describeOmittedData = ({ omissions = [] }: Manifest): string[] =>
  omissions
    .filter(({ cause, names }) => cause === 'unavailable' && !names.some((name) => /^(?:role passwords$|the separate dump )/.test(name)))
    .map((omission) => `the restored database lacks ${omittedNames(omission)} (${omission.reason})`)

/** Returns a warning if extensions have tables in the live database that they lack in the staging database, unless an omission names them. */
async function describeLostExtensionTables({ connection, manifest }: InPlaceJob, staging: string): Promise<string[]> {
  const sql = `select objid::regclass::text from pg_depend join pg_class c on c.oid = objid join pg_extension e on e.oid = refobjid
    where classid = 'pg_class'::regclass and deptype = 'e' and relkind in ('r', 'p') and extname = any($1) order by 1`
  const extensions = await queryColumn(staging, 'select extname from pg_extension')
  const known = new Set([...(await queryColumn(staging, sql, extensions)), ...(manifest.omissions ?? []).flatMap(({ names }) => names)])
  const lost = (await queryColumn(connection, sql, extensions)).filter((name) => !known.has(name))
  return lost.length > 0 ? [`the restored database lacks these tables of extensions: ${lost.slice(0, 20).join(', ')}`] : []
}

const newInstanceHint = ({ source, id }: Manifest): string =>
  `restore to a new instance, and copy back what you need: holdfast restore ${source} ${id}`

/**
 * Throws SOURCE_UNFIT if the backup contains only selected tables. Replacing the database with such a backup would
 * lose all other data.
 */
function requireFullBackup(manifest: Manifest): void {
  if (listUsedSettings(readRecordedSource(manifest).selection).length === 0) return
  const object = `${manifest.source}/${manifest.id}`
  throw errors.sourceUnfit(
    `Cannot restore ${object} in place: it has only a selection of tables, so the rest of the database would be lost`,
    { object, next: newInstanceHint(manifest) },
  )
}

async function requirePrimarySuperuser(client: Client, { connection, manifest: { source } }: CheckJob): Promise<void> {
  const object = describeConnection(connection)
  if (await queryValue<boolean>(client, 'select pg_is_in_recovery()'))
    throw errors.sourceUnfit(`Cannot restore ${object} in place: it is a standby`, { object, next: 'connect the source to the primary' })
  if ((await queryValue(client, 'show is_superuser')) === 'on') return
  const reason = 'its role is not a superuser, and so cannot restore the ownership of tables'
  throw errors.sourceUnfit(`Cannot restore ${object} in place: ${reason}`, {
    object,
    next: formatRestoreLoginHint('a superuser', source),
  })
}

/**
 * Loads and verifies the staging database.
 *
 * @param finish - Callback that may modify the verified staging database. Receives a superuser's connection string for that database,
 *   and the name for a temporary login.
 */
export async function stageDatabase(
  job: InPlaceJob,
  finish?: (connection: string, role: string) => Promise<void>,
): Promise<StageResult<string>> {
  const { config, manifest } = job
  const { server, live, staging, role } = await readDatabaseNames(job)
  const omitted = listOmittedExtensions(manifest)
  const recorded = await readRecordedSettings(job)
  const settings = await selectSessionSettings(job, recorded)
  const properties = recorded.database ?? (await readDatabaseProperties(job.connection))
  const load: LoadJob = {
    ...job,
    binDir: await findLoadBinDir(job),
    connection: settings.applyTo(server),
    database: staging,
    dir: join(job.dir, 'dump'),
    jobs: config.jobs,
    shouldSkip: (entry) => omitted.some(({ hasEntry }) => hasEntry(entry)),
  }
  let oid: string | undefined
  const onCreated = async () => {
    oid = await findDatabaseOid(server, staging)
    await copyTablespace(server, live, staging)
    // Retried statements and materialized views need the search path. Other settings could break the load, so they are applied afterwards.
    const searchPaths = properties.settings.filter(({ name }) => name === 'search_path')
    await applyDatabaseSettings(load, searchPaths)
  }
  await rm(load.dir, { recursive: true, force: true })
  await mkdir(load.dir, { mode: 0o700 })
  try {
    await dropDatabase(server, staging)
    const warnings = [...settings.warnings, ...(await loadRoles(load))]
    const remaining = { prepare: [], handOver: [], eventTriggers: [], views: [] }
    const login = { ...(await createLogin(load.connection, role)), ...remaining, isImported: manifest.imported !== undefined }
    load.login = login
    const loadWarnings = [...warnings, ...(await loadDatabase(load, onCreated))]
    const probed = await checkExtensionsWork({ ...job, connection: withDatabase(login.connection, staging) })
    const handedOver = await handOver({ ...load, login }, properties.owner)
    await login.drop()
    warnings.push(...(await applyDatabaseProperties(load, properties)))
    if (!recorded.database && !manifest.imported) warnings.push(`${LIVE_PROPERTIES}, because those of the backup are not available`)
    const connection = withDatabase(load.connection, staging)
    const compared = await checkContent({ ...job, binDir: load.binDir, connection, depth: 'full' })
    requireCompleteLoad(manifest, [...loadWarnings, ...handedOver.missing], [...compared, ...probed])
    await finish?.(connection, role)
    if (oid === undefined || oid !== (await findDatabaseOid(server, staging))) throw stagingReplacedError(staging)

    warnings.push(...handedOver.warnings, ...omitted.map(({ warning }) => warning))
    const losses = [...describeOmittedData(manifest), ...(await describeLostExtensionTables(job, connection))]
    warnings.push(...losses.map((loss) => `${loss}. Copy what you need from the old database, which is kept`))
    warnings.push(...(await settings.describeDifferences(withDatabase(server, staging))))
    const bytes = await queryValue<number>(server, 'select pg_database_size($1)::float8', staging)
    return { database: staging, staged: oid, bytes, warnings: warnings.length > 0 ? warnings : undefined }
  } catch (error) {
    // The live database is unchanged. Drop the staging database, unless a later attempt has recreated it under the same name.
    if (oid !== undefined && oid === (await findDatabaseOid(server, staging))) await dropDatabase(server, staging)
    await load.login?.drop()
    throw error
  } finally {
    // The commit may run on another worker, which could not remove the decrypted dump.
    await rm(load.dir, { recursive: true, force: true })
  }
}

const findDatabaseOid = (server: string, database: string) =>
  queryValue<string | undefined>(server, 'select oid::text from pg_database where datname = $1', database)

function requireCompleteLoad(manifest: Manifest, loadWarnings: readonly string[], checks: readonly VerificationCheck[]): void {
  // All definitions share one hash. Accept a mismatch only if no object is missing and there is a known cause: an omitted extension or a
  // NOT VALID constraint.
  const omitted = listOmittedExtensions(manifest)
  const isComplete = !loadWarnings.some((warning) => MISSING_WARNING.test(warning))
  const mayDiffer = isComplete && (omitted.length > 0 || loadWarnings.some((warning) => NOT_VALID_WARNING.test(warning)))
  const isExpected = (name: string) => (name === 'definitions' ? mayDiffer : omitted.some(({ hasCheck }) => hasCheck(name)))
  const failed = checks.filter(({ ok, name }) => !ok && !isExpected(name))
  // An imported dump has no recorded content, so only the warnings show that an object is missing.
  if (failed.length === 0 && (isComplete || manifest.content)) return
  const object = `${manifest.source}/${manifest.id}`
  const problems = [...loadWarnings, ...failed.map(({ name, expected, actual }) => `${name}: expected ${expected}, found ${actual}`)]
  throw errors.verifyFailed(`Cannot restore ${object} in place: it is incomplete on this server: ${problems.slice(0, 5).join('; ')}`, {
    object,
    next: `fix these problems, or ${newInstanceHint(manifest)}`,
  })
}

async function commitStagingDatabase(job: ConfirmedJob<LogicalSourceConfig>, oid: string): Promise<InPlaceCommitResult> {
  const { server, live, staging } = await readDatabaseNames(job)
  let keptAs = await findKeptDatabase(server, job.confirm, live)
  let previousProblems: string[] = []
  const startJobs = () => runExtensionSteps({ connection: server, database: live, signal: job.signal }, 'startJobs')
  if (!keptAs) {
    await requireConfirmedReplacement(job)
    const currentOid = await findDatabaseOid(server, staging)
    if (currentOid === undefined)
      throw errors.notFound(`Cannot put the restored database in place: ${staging} is missing`, {
        object: staging,
        next: 'start the restore again',
      })
    if (currentOid !== oid) throw stagingReplacedError(staging)
    previousProblems = await listIncompleteObjects(job.connection)
    keptAs = appendIdentifierSuffix(live, `_pre_restore_${formatKeyTimestamp(new Date()).slice(0, 15).replace('T', '_')}`)
    await swapDatabaseNames({ server, live, staging, oid, oldName: keptAs, onProgress: job.onProgress }).catch(async (error: unknown) => {
      // The failed swap may have ended the background jobs of the live database. Its error is more useful than an error here.
      await startJobs().catch(() => {})
      throw error
    })
  }
  job.onProgress({ phase: 'clean up' })
  const warnings = (await listIncompleteObjects(job.connection)).filter((problem) => !previousProblems.includes(problem))
  warnings.push(...(await startJobs()))
  const notes = [
    `the old database is kept as ${keptAs} with all writes since the backup, and refuses connections`,
    `to inspect it: alter database ${quoteIdentifier(keptAs)} allow_connections true`,
    `to delete it: drop database ${quoteIdentifier(keptAs)}`,
    ...(job.manifest.imported ? [`${LIVE_PROPERTIES}, not those in the dump`] : []),
    ...(await dropSlots(server, keptAs, live)),
    ...(await describeStoppedSubscriptions(server, keptAs, live)),
  ]
  return { database: live, keptAs, notes, warnings: warnings.length > 0 ? warnings : undefined }
}

function stagingReplacedError(database: string): HoldfastError {
  return errors.storeConflict(`Cannot continue with ${database}: another attempt of this restore replaced it`, {
    object: database,
    next: 'start the restore again',
  })
}

/** Returns the new name of the replaced database if an earlier attempt has already swapped the databases. Otherwise returns undefined. */
const findKeptDatabase = (server: string, confirm: string, live: string) =>
  queryValue<string | undefined>(
    server,
    `select datname::text from pg_database
     where (select system_identifier from pg_control_system()) || '/' || $2 || '/' || oid = $1 and datname <> $2 and datname ~ '_pre_restore_[0-9_]+$'`,
    confirm,
    live,
  )

/**
 * Returns the names of the live database (`live`) and of the temporary database that the backup is loaded into (`staging`). `server` is a
 * connection string to `postgres` or `template1`, because a session cannot rename or drop its own database. `role` names the temporary
 * login.
 */
async function readDatabaseNames({ connection, manifest }: CheckJob | InPlaceJob) {
  const live = await queryValue(connection, 'select current_database()::text')
  const server = withDatabase(connection, live === 'postgres' ? 'template1' : 'postgres')
  return { server, live, staging: appendIdentifierSuffix(live, `_restore_${manifest.id}`), role: formatLoginName(live) }
}
