/**
 * Restores a database into a live server, in place or as a copy: loads a staging database on that server, verifies it,
 * then renames it to its final name.
 */
import { tmpdir } from 'node:os'
import { errors } from '../../core/errors.ts'
import { formatBytes } from '../../core/format.ts'
import { formatNameTimestamp } from '../../core/points/ids.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { formatWarning } from '../../core/warnings.ts'
import { type Client, queryValue, withClient } from '../connection/client.ts'
import { withDatabase } from '../connection/conninfo.ts'
import { estimateLoss } from './estimate-loss.ts'
import { parseMajorVersion } from '../programs.ts'
import { requireServerSpace } from '../server/server-space.ts'
import { appendIdentifierSuffix, quoteIdentifier } from '../sql/quote.ts'
import { listUsedSettings } from '../backup/table-selection.ts'
import { dropLogin } from '../privileges/temporary-login.ts'
import type { ConfirmedJob, InPlace, InPlaceCommitResult } from '../../driver-kit/driver.ts'
import { requireFreeSpace } from '../../util/filesystem/free-space.ts'
import type { LogicalSourceConfig } from '../dump-config.ts'
import { findLoadBinDir, readRecordedSource } from '../dump/database-info.ts'
import {
  describeReplicationEffects,
  describeStoppedSubscriptions,
  dropDatabase,
  dropSlots,
  swapDatabaseNames,
} from './database-swap.ts'
import { dropReprintDatabase } from '../definitions/reprint.ts'
import { requirePreloadedLibraries } from './live-settings.ts'
import { listOmittedExtensions, runExtensionSteps } from '../load/extension-steps.ts'
import { type IncompleteObject, listIncompleteObjects, toIncompleteWarning } from '../load/materialized-views.ts'
import { readEntries } from '../load/plan-load.ts'
import { readCopyScript } from '../load/prepare-copy.ts'
import {
  connectToServer,
  type DatabaseTarget,
  describeForeignSessions,
  findDatabaseOid,
  identifyDatabase,
  locateTarget,
  type TargetJob,
} from './restore-target.ts'
import { describeReplicaSessions, endReplicaSessions } from './replica-sessions.ts'
import { formatNewInstanceHint, requireAcceptedTablesExist } from './require-complete.ts'
import {
  describeOmittedData,
  LIVE_PROPERTIES,
  prepareStaging,
  stageDatabase,
  stagingReplacedError,
} from './stage-database.ts'
import { toProblemWarning } from '../load/load-problems.ts'
import type { LoginRights } from '../privileges/login-rights.ts'
import { requireKnownDigestMethod } from '../../core/points/digest-methods.ts'
import { withoutLoginTriggers } from '../instance/login-triggers.ts'

type CheckJob = Omit<ConfirmedJob<LogicalSourceConfig>, 'dir'>

/**
 * The steps that replace a live database with a backup, or create it if it is missing. `stage` loads the backup into a
 * temporary database and returns its OID. `commit` renames that database, and keeps the old database under another
 * name. The login needs CREATEDB and the rights of the owners.
 */
export const databaseInPlace = {
  restoreOptions: ['server', 'roles', 'createRoles', 'skipUnrestorable', 'acceptDifferences', 'jobs'],
  identify: async ({ connection }, options) => identifyDatabase(await connectToServer({ connection, options })),
  async check(job) {
    requireKnownDigestMethod(job.manifest)
    return checkTarget(await connectToServer(job))
  },
  diff: async (job) =>
    estimateLoss({ ...job, isDump: true, connection: withDatabase(job.connection, (await locateTarget(job)).live) }),
  stage: stageDatabase,
  commit: (job, oid) => commitDatabase(job, oid),
  async rollback(job) {
    const { server, staging, role } = await locateTarget(await connectToServer(job))
    await dropDatabase(server, staging)
    await dropReprintDatabase({ connection: server, database: staging })
    await dropLogin(server, role)
  },
} satisfies InPlace<LogicalSourceConfig, string>

/** Throws if the restore cannot succeed or is not confirmed. Returns the limits of the restore. */
async function checkTarget(job: CheckJob): Promise<string[]> {
  const { config, manifest } = job
  const { server } = job.options
  requireAcceptedTablesExist(job)
  if (!(await identifyDatabase(job)).isMissing) requireFullBackup(manifest)
  const { target, rights, plan, exists, ownLoginReason } = await prepareStaging(job)
  const { bytes, name } = readRecordedSource(manifest).database
  await requireCompatibleServer(job, rights)
  await findLoadBinDir(job)
  if (server?.script !== undefined) await readCopyScript(server.script)
  await requireFreeSpace(config.scratchDir ?? tmpdir(), manifest.sizeBytes, 'download the dump to the worker')
  const sessions = await describeForeignSessions(target.server, target.live)
  const isRelated = target.isCopy && (exists || target.live === name) && !plan.isOtherServer
  // Check the confirmation last. Its error prints the command to run, which must not then fail another check.
  await requireConfirmedReplacement(job, target)
  return [
    isRelated &&
      `${server?.name} has the system identifier of ${manifest.source}, so it is that server or a clone. ${target.live} is treated as a copy: MAKE SURE THAT IT IS NOT PRODUCTION`,
    ...[...plan.warnings.map(formatWarning), ...plan.risks, ...plan.notes],
    sessions && `${sessions}. Close them before the swap, or grant pg_signal_backend to ${rights.user}`,
    ownLoginReason &&
      `functions in the backup can run with the rights of ${rights.user} during the load, because ${ownLoginReason}`,
    !rights.isSuperuser &&
      `the server needs about ${formatBytes(bytes)} of free space, plus WAL. Only a superuser could check that`,
  ].flatMap((limit) => limit || [])
}

/**
 * Throws VERSION_UNFIT, SOURCE_UNFIT or SPACE_SHORT unless the server has the version, the libraries and the space for
 * the backup.
 */
export async function requireCompatibleServer(job: TargetJob, rights: LoginRights): Promise<void> {
  const { connection, manifest } = job
  const { server } = job.options
  const from = parseMajorVersion(manifest.versions['postgresql'] ?? '0')
  const to = Math.floor(rights.versionNumber / 10_000)
  if (server && to < from)
    throw errors.versionUnfit(
      `Cannot restore a backup of PostgreSQL ${from} to ${server.name}, which runs the older version ${to}`,
      {
        object: server.name,
        next: `choose a server of version ${from} or newer`,
      },
    )
  await withClient(connection, {}, async (client) => {
    if (!job.options.skipUnrestorable) await requirePreloadedLibraries(client, job)
    if (rights.isSuperuser) await requireServerSpace(client, readRecordedSource(manifest).database.bytes)
  })
}

/**
 * Throws unless the user has confirmed the replacement of this database. The error describes the effects of the
 * replacement.
 */
async function requireConfirmedReplacement(job: CheckJob, { server, live, isCopy }: DatabaseTarget): Promise<void> {
  const target = await identifyDatabase(job)
  if (target.isMissing) return job.requireConfirmed(target)
  const routineEffects = [
    isCopy ? `all its data is replaced with that of ${job.manifest.source}` : 'it loses all writes since the backup',
    'its clients are disconnected once',
    'the old database is kept under another name',
  ]
  const effects = [
    ...(await describeReplicationEffects(server, live)),
    ...(await describeReplicaSessions(server)),
    ...listOmittedExtensions(job.manifest).map(({ effect, copyNote }) => (isCopy ? copyNote : effect)),
    ...describeOmittedData(job.manifest),
  ]
  if (job.manifest.imported)
    effects.push(
      LIVE_PROPERTIES,
      'the imported dump can assign its functions and tables to any role, including a superuser',
    )
  await job.requireConfirmed({ ...target, routineEffects, effects })
}

/**
 * Throws SOURCE_UNFIT if the backup contains only selected tables. Replacing the database with such a backup would
 * lose all other data.
 */
function requireFullBackup(manifest: Manifest): void {
  if (listUsedSettings(readRecordedSource(manifest).selection).length === 0) return
  const object = `${manifest.source}/${manifest.id}`
  throw errors.sourceUnfit(
    `Cannot restore ${object} in place: it has only a selection of tables, so the rest of the database would be lost`,
    { object, next: formatNewInstanceHint(manifest) },
  )
}

/**
 * Replaces the live database with the staging database that has this OID. Idempotent.
 *
 * @param handOver - Copies the last state of an existing live database. Receives its only session, and a connection
 *   string to the staging database. If it throws, nothing is replaced.
 */
export async function commitDatabase(
  request: ConfirmedJob<LogicalSourceConfig>,
  oid: string,
  handOver?: (live: Client, staging: string) => Promise<void>,
): Promise<InPlaceCommitResult> {
  const job = await connectToServer(request)
  const target = await locateTarget(job)
  const { server, live, staging } = target
  // Only the sessions in the restored database bypass its login triggers.
  const loadServer = await withoutLoginTriggers(server)
  const liveOid = await findDatabaseOid(server, live)
  let keptAs = await findKeptDatabase(job, target)
  let incompleteBefore: IncompleteObject[] = []
  const startJobs = (connection: string) =>
    runExtensionSteps({ connection, database: live, signal: job.signal }, 'startJobs')
  if (!keptAs && liveOid !== oid) {
    await requireConfirmedReplacement(job, target)
    const currentOid = await findDatabaseOid(server, staging)
    if (currentOid === undefined)
      throw errors.notFound(`Cannot put the restored database in place: ${staging} is missing`, {
        object: staging,
        next: 'start the restore again',
      })
    if (currentOid !== oid) throw stagingReplacedError(staging)
    if (liveOid !== undefined) {
      incompleteBefore = await listIncompleteObjects(withDatabase(server, live))
      keptAs = appendIdentifierSuffix(live, `_pre_restore_${formatNameTimestamp(new Date())}`)
    }
    const onIdle = handOver && ((last: Client) => handOver(last, withDatabase(loadServer, staging)))
    await swapDatabaseNames({ server, live, staging, oid, oldName: keptAs, onIdle, onProgress: job.onProgress }).catch(
      async (error: unknown) => {
        // The failed swap may have ended the background jobs of the live database. Its error is more useful than an
        // error here.
        await startJobs(server).catch(() => {})
        throw error
      },
    )
  }
  job.onProgress({ phase: 'clean up' })
  const replicas = keptAs ? await endReplicaSessions(server, keptAs) : { notes: [], warnings: [] }
  // Without a live database to compare with, only what the restore has made incomplete is worth a warning.
  const backup = job.options.server || !keptAs ? await readEntries(job) : []
  const isNew = ({ kind, name }: IncompleteObject) =>
    !incompleteBefore.some((old) => old.kind === kind && old.name === name)
  const warnings = (await listIncompleteObjects(withDatabase(loadServer, live), backup))
    .filter(isNew)
    .map(toIncompleteWarning)
  warnings.push(
    ...(await startJobs(loadServer)).map((problem) => toProblemWarning(problem, job.manifest)),
    ...replicas.warnings,
  )
  const notes = keptAs
    ? [
        `the old database is kept as ${keptAs}${job.options.server ? '' : ' with all writes since the backup'}, and refuses connections`,
        `to inspect it: alter database ${quoteIdentifier(keptAs)} allow_connections true`,
        `to delete it: drop database ${quoteIdentifier(keptAs)}`,
        ...(job.manifest.imported ? [`${LIVE_PROPERTIES}, not those in the dump`] : []),
        ...replicas.notes,
        ...(await dropSlots(server, keptAs, live, (message) => warnings.push({ id: 'leftover', message }))),
        ...(await describeStoppedSubscriptions(server, keptAs, live)),
      ]
    : []
  return { database: live, keptAs, notes, warnings: warnings.length > 0 ? warnings : undefined }
}

/**
 * Returns the new name of the replaced database if an earlier attempt has already swapped the databases. Otherwise
 * returns undefined.
 */
async function findKeptDatabase(job: CheckJob, { server, live }: DatabaseTarget): Promise<string | undefined> {
  const { fingerprint } = await identifyDatabase(job)
  const sql = `select datname::text from pg_database where $1::text || oid = $2 and datname <> $3 and datname ~ '_pre_restore_[0-9_]+$'`
  return queryValue<string | undefined>(server, sql, fingerprint.replace(/\w+$/, ''), job.confirm, live)
}
