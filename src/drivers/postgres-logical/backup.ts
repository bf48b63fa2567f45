/**
 * Takes a consistent logical backup by running every pg_dump on one exported snapshot. Starts over with a new snapshot
 * if a table is changed before pg_dump has locked the table, or if a parallel dump cannot start.
 */
import { mkdir, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { messageOf } from '../../core/errors.ts'
import { createOmissions, excludedBy, type OmissionCollector } from '../../core/points/omissions.ts'
import { ALL_TABLES, describeMissedComparisons, type PageReport } from '../../core/points/page-report.ts'
import type { Artifact, Inventory } from '../../core/records/schemas.ts'
import { buildRunName, terminateNamedSessions } from '../../postgres/backup/backup-sessions.ts'
import { explainConnectionLimit } from '../../postgres/backup/connection-limit.ts'
import {
  type Client,
  closeSession,
  describeConnection,
  queryValue,
  selectServer,
  withClient,
} from '../../postgres/connection/client.ts'
import { EXTENSIONS } from '../../postgres/extensions.ts'
import { resolveDumpPrograms } from '../../postgres/programs.ts'
import {
  type RecordedSettings,
  readRecordedSettings,
  readServerSettings,
  storeSettings,
} from '../../postgres/server/server-settings.ts'
import { translateLockTimeout, withReaders } from '../../postgres/backup/snapshot-readers.ts'
import { readStandbyDataTime } from '../../postgres/replication/standby-lag.ts'
import { runAllOrStop } from '../../util/concurrency/parallel.ts'
import type { BackupJob } from '../../driver-kit/job.ts'
import type { BackupOutput } from '../../core/records/driver-results.ts'
import { dedupeWarnings, toWarnings, type Warning } from '../../core/warnings.ts'
import { keepDirAlive, removeAbandonedDirs } from '../../driver-kit/scratch-dir.ts'
import {
  buildCorrections,
  buildValidations,
  CORRECTIONS_PART,
  digestColumns,
  listColumnTypes,
  VALIDATIONS_PART,
} from '../../postgres/dump/columns.ts'
import { listParts, type LogicalSourceConfig } from '../../postgres/dump-config.ts'
import {
  type DatabaseInfo,
  readDatabaseInfo,
  type RecordedSource,
  toHistoryFields,
  toRecordedDatabase,
} from '../../postgres/dump/database-info.ts'
import { readDatabaseProperties } from '../../postgres/restore/database-properties.ts'
import { toDatabaseContent } from '../../postgres/dump/dump-stats.ts'
import { listOmissionCandidates, recordDumpOmissions } from '../../postgres/dump/find-omissions.ts'
import {
  type DumpJob,
  type DumpPart,
  type RunningDump,
  startDump,
  startScriptDump,
  storeGlobals,
} from '../../postgres/dump/pg-dump.ts'
import { divideTables, type ParallelDump, ParallelStartError, startParallelDump } from './dump/parallel-dump.ts'
import { severalServersError, translateDumpError } from './dump/pg-dump-errors.ts'
import { planPages } from './pages/plan-pages.ts'
import {
  addDescendants,
  isSelected,
  limitRows,
  resolveSelection,
  type SourceRelation,
} from '../../postgres/dump/resolve-selection.ts'
import {
  asSchemaChange,
  readLockedColumns,
  readSchemaSnapshot,
  requireUnchangedSchema,
  schemaChangeError,
  type SchemaSnapshot,
  withoutLockQueue,
} from './dump/table-locks.ts'
import { readTimelinePosition } from '../../postgres/replication/timeline-position.ts'
import { readTableFiles } from '../../postgres/backup/table-files.ts'
import { readRowCounters, selectRowCounters } from '../../postgres/backup/row-counters.ts'

/**
 * Operations on the exported PostgreSQL snapshot of a running backup. The event store driver uses them to dump
 * additional tables.
 */
interface BackupSnapshot extends Pick<DumpJob, 'signal' | 'onWarning'> {
  omissions: OmissionCollector
  /**
   * Runs `use` with a new session that reads from the snapshot. The session is closed afterwards, which releases its
   * table locks.
   */
  read<T>(use: (client: Client) => Promise<T>): Promise<T>
  store(part: DumpPart): Promise<Artifact[]>
}

/**
 * A callback with which a driver stores extra data from the same database snapshot while pg_dump runs. Returns the
 * stored objects (`artifacts`), and statistics to record in the backup's manifest (`inventory`).
 */
type BackupExtension = (snapshot: BackupSnapshot) => Promise<{ artifacts: Artifact[]; inventory?: Inventory }>

/**
 * Maximum number of snapshots that a backup takes before failing. A frequently changed table can invalidate several in
 * a row.
 */
const MAX_SNAPSHOT_ATTEMPTS = 20

/**
 * Backs up the database with pg_dump, reading all data from one snapshot. Returns the artifacts and the content
 * statistics for later verification.
 *
 * @throws SOURCE_LOCKED if a table stays locked or is changed repeatedly, or if a type or schema is changed during the
 *   dump.
 * @throws SOURCE_UNFIT if pg_dump fails for a permanent reason, such as a missing privilege or a value that is too
 *   large.
 */
export async function backUpDatabase(
  given: BackupJob<LogicalSourceConfig>,
  extend?: BackupExtension,
): Promise<BackupOutput> {
  // No server is selected yet if none qualified when the driver was opened.
  const job = { ...given, connection: await selectServer(given.connection, { signal: given.signal }) }
  const { connection, config, request } = job
  const runName = buildRunName({ name: job.source, connection, config }, request.id)
  const attemptName = (attempt: number) => `holdfast ${runName} ${attempt}`
  const applicationName = attemptName(request.attempt)
  const earlierNames = Array.from({ length: request.attempt - 1 }, (_, index) => attemptName(index + 1))
  await terminateNamedSessions(connection, earlierNames)

  const root = config.scratchDir ?? tmpdir()
  await removeAbandonedDirs(root, 'holdfast-dump-')
  const folder = join(root, `holdfast-dump-${job.source}-${runName}`)
  const stopKeepAlive = keepDirAlive(folder)
  try {
    let jobs = request.rowsOf ? 1 : config.jobs
    let pagesObstacle: string | undefined
    for (let snapshots = 1; ; snapshots += 1) {
      try {
        await rm(folder, { recursive: true, force: true })
        await mkdir(folder, { recursive: true, mode: 0o700 })
        const backup = { ...job, config: { ...config, jobs }, applicationName, folder, pagesObstacle }
        return await withClient(connection, { applicationName }, (monitor) => backUpSnapshot(backup, monitor, extend))
      } catch (error) {
        // A session that waits for a lock does not notice that its client has exited, so terminate it. Ignore a failure
        // here, because the original error is more useful.
        await terminateNamedSessions(connection, [applicationName]).catch(() => {})
        if (error instanceof ParallelStartError) {
          // A single pg_dump needs fewer sessions and can safely wait for a lock. It repeats the error if the cause is
          // permanent. It is tried with the session for pages first, and then alone.
          if (jobs === 1)
            pagesObstacle = `the dump did not start beside the session for pages: ${messageOf(error.cause).split('\n')[0]}`
          jobs = 1
          job.onProgress({ phase: 'snapshot' })
          continue
        }
        const change = job.signal.aborted ? undefined : asSchemaChange(error)
        if (!change) throw explainConnectionLimit(translateError(error, connection))
        if (snapshots >= MAX_SNAPSHOT_ATTEMPTS) throw schemaChangeError(change, connection)
        // Every further session that needs locks gives a migration another chance to interrupt the start.
        if (snapshots >= MAX_SNAPSHOT_ATTEMPTS / 2)
          pagesObstacle ??= 'migrations interrupted the start of the backup repeatedly'
        job.onProgress({ phase: 'snapshot' })
      }
    }
  } finally {
    stopKeepAlive()
    await rm(folder, { recursive: true, force: true })
  }
}

/**
 * Exports one snapshot and runs every pg_dump of the backup on that snapshot.
 *
 * The main pg_dump takes the first lasting locks, and no other session may wait for a lock after that. Such a wait
 * could deadlock: the session would queue behind a TRUNCATE, the TRUNCATE would wait for pg_dump, and pg_dump stays
 * paused until the session has finished.
 *
 * @param monitor - A session outside the snapshot. It is closed as early as possible, which frees a connection slot.
 */
async function backUpSnapshot(
  backup: BackupJob<LogicalSourceConfig> &
    Pick<DumpJob, 'applicationName' | 'folder'> & { pagesObstacle: string | undefined },
  monitor: Client,
  extend?: BackupExtension,
): Promise<BackupOutput> {
  const { connection, config, applicationName } = backup
  const failed = new AbortController()
  const signal = AbortSignal.any([backup.signal, failed.signal])
  const omissions = createOmissions()
  const { binDir } = await resolveDumpPrograms(config, monitor)
  const { info, settings, position, standby, counters, tableFiles } = await readServerState(monitor, backup, signal)

  return withReaders(connection, { signal, applicationName }, async ({ clients: [reader], snapshot, time, lsn }) => {
    await requireOneServer([monitor, reader], connection)
    const warnings = toWarnings('source-behind', ...(standby?.warnings ?? []))
    const onWarning = (warning: Warning) => {
      if (!isHarmlessWarning(warning, info)) warnings.push(warning)
    }
    const selection = limitRows(await resolveSelection(reader, config), backup.request.rowsOf)
    if (config.tables?.length && selectsOnlyViews(selection.relations))
      warnings.push({ id: 'left-out', message: ONLY_VIEWS_WARNING })
    const job: DumpJob = { ...backup, signal, binDir, info, snapshot, selection: selection.dump, onWarning }
    const { dump, finishDump, ...plan } = await startReading(monitor, job, selection.relations, backup.pagesObstacle)
    // Read while pg_dump starts, so that its locks are not delayed.
    const schema = readSchemaSnapshot(reader)
    const schemaRead = Promise.allSettled([schema])
    let isReleased = false
    // Do not retry with a new snapshot once artifacts are stored, because only a new attempt gets new object names.
    const failAttempt = (error: unknown): never => {
      const change = asSchemaChange(error)
      throw change ? schemaChangeError(change, connection) : error
    }
    const lockAndStoreExtras = async () => {
      const tables = await dump.locked()
      const columns = await schema.then(() => readLockedColumns(reader, tables))
      await requireUnchangedSchema(monitor, await schema, tables)
      dump.checkColumns?.(columns)
      isReleased = true
      await Promise.all([plan.hasPageSessions || closeSession(monitor), dump.release(true)])
      settings.database = await readDatabaseProperties(reader)
      const stored = await storeExtraParts(job, { reader, schema: await schema, omissions, settings }, extend).catch(
        failAttempt,
      )
      stored.artifacts.push(...(await storeScripts(job, reader, columns)))
      return {
        ...stored,
        tables,
        columns,
        preloads: settings.preloads,
        candidates: await listOmissionCandidates(reader),
      }
    }
    // Await every task even after a failure. Otherwise its process could use the files of the next snapshot.
    const tasks = [lockAndStoreExtras, finishDump] as const
    const stop = () => schemaRead.then(() => stopDump(job, failed, dump))
    const [extras, dumped] = await runAllOrStop(tasks, stop).catch(async (cause: unknown) => {
      if (isReleased || backup.signal.aborted) throw cause
      if (translateError(cause, connection) !== cause) throw cause
      if (plan.isParallel || (plan.hasPageSessions && !asSchemaChange(cause)))
        throw new ParallelStartError('the parallel dump did not start', { cause })
      // A change can also make pg_dump fail, for example because a column is missing.
      const selected = selection.relations.filter(isSelected).map(({ oid }) => oid)
      const diagnose = async () => requireUnchangedSchema(connection, await schema, selected)
      throw (await diagnose().catch(asSchemaChange)) ?? cause
    })
    await requireUnchangedSchema(connection, await schema, extras.tables, { hasDumpEnded: true }).catch(failAttempt)

    const artifacts = [...extras.artifacts, ...dumped.artifacts]
    const { stats, pageReport } = dumped
    const { candidates, preloads, inventory } = extras
    const dumpedSnapshot = {
      reader,
      connection,
      config,
      binDir,
      signal,
      selection,
      candidates,
      archive: stats,
      isReplica: info.replica,
    }
    const { skipped, providerOnly, skippedExtensions } = await recordDumpOmissions(omissions, dumpedSnapshot)
    recordMissingParts(omissions, config, info)
    const source: RecordedSource = {
      database: toRecordedDatabase(info),
      selection: selection.dump,
      unrestorable: skipped.length > 0 ? skipped : undefined,
      providerOnly: providerOnly.length > 0 ? providerOnly : undefined,
      columns: digestColumns(extras.columns),
    }
    return {
      artifacts,
      sizeBytes: stats.bytes,
      fileCount: artifacts.length,
      warnings: dedupeWarnings(warnings),
      note: describeBackup(standby?.dataTime, pageReport),
      omissions: omissions.list(),
      content: { ...toDatabaseContent(stats, [...skipped, ...providerOnly]), columns: listColumnTypes(extras.columns) },
      inventory,
      consistency: {
        time,
        dataTime: standby?.dataTime,
        lsn,
        snapshot,
        ...source,
        pages: pageReport,
        counters: counters && selectRowCounters(counters, Object.keys(stats.tables)),
        preloads: preloads?.filter((name) => !skippedExtensions.includes(name)),
        ...toHistoryFields(info, position, lsn),
        walSource: config.walSource,
        tableFiles,
      },
    }
  })
}

/** Reads the facts about the server that a backup records, and that do not depend on its snapshot. */
async function readServerState(
  monitor: Client,
  { connection, config, request: { original } }: BackupJob<LogicalSourceConfig>,
  signal: AbortSignal,
) {
  const info = await readDatabaseInfo(monitor)
  const settings = await readServerSettings(monitor, config.verify.checks, {
    withDatabase: true,
    connection,
    original: original && (await readRecordedSettings(original)),
  })
  const position = await readTimelinePosition(monitor, connection, signal)
  const standby = info.replica && !original ? await readStandbyDataTime(monitor, signal) : undefined
  const tableFiles = config.walSource === undefined ? undefined : await readTableFiles(monitor)
  return { info, settings, position, standby, tableFiles, counters: await readRowCounters(monitor) }
}

/** The monitor's checks of locks and definitions would be worthless on another server than the snapshot's. */
async function requireOneServer(clients: readonly Client[], connection: string): Promise<void> {
  const starts = await Promise.all(
    clients.map((client) => queryValue(client, 'select extract(epoch from pg_postmaster_start_time())::text')),
  )
  if (new Set(starts).size > 1) throw severalServersError(connection)
}

/** Returns the note for the run, if any. */
function describeBackup(standbyDataTime: string | undefined, pages: PageReport | undefined): string | undefined {
  const obstacle = pages?.readWhole?.[ALL_TABLES]
  const notes = [
    standbyDataTime && `the server is a standby, and had all writes up to ${standbyDataTime}`,
    obstacle && `unchanged pages cannot be skipped, because ${obstacle}`,
    ...describeMissedComparisons(pages),
  ]
  return notes.filter(Boolean).join('; ') || undefined
}

const ONLY_VIEWS_WARNING =
  'the setting tables selects only views, so the backup has no rows: add the tables that the views read'

function selectsOnlyViews(relations: readonly SourceRelation[]): boolean {
  const selected = relations.filter(isSelected)
  return selected.length > 0 && selected.every(({ kind }) => kind === 'v' || kind === 'm')
}

/** Divides the tables between the pg_dump processes and the page sessions, and starts them. */
async function startReading(
  monitor: Client,
  job: DumpJob,
  relations: readonly SourceRelation[],
  pagesObstacle?: string,
) {
  const pages = await planPages(monitor, job, relations, pagesObstacle).catch((cause: unknown) => {
    throw job.signal.aborted || pagesObstacle
      ? cause
      : new ParallelStartError('the session for pages did not start', { cause })
  })
  const division = await divideTables(monitor, job, relations, pages.reading?.tables)
  const { groups, sessions } = division
  const dump: ParallelDump =
    groups.length + sessions.length > 0 ? startParallelDump(monitor, job, division, pages) : startDump(job)

  const hasPageSessions = sessions.length > 0
  async function finishDump() {
    const dumped = await dump.finished
    if (hasPageSessions) await closeSession(monitor)
    return { ...dumped, pageReport: pages.finish() }
  }
  return { dump, finishDump, hasPageSessions, isParallel: groups.length > 0 }
}

const translateError = (error: unknown, connection: string) =>
  translateLockTimeout(translateDumpError(error, connection), describeConnection(connection))

async function stopDump(
  { connection, applicationName }: DumpJob,
  failed: AbortController,
  dump: RunningDump,
): Promise<void> {
  failed.abort()
  await dump.release(false)
  await terminateNamedSessions(connection, [applicationName]).catch(() => {})
}

function recordMissingParts(
  omissions: OmissionCollector,
  config: LogicalSourceConfig,
  { superuser }: DatabaseInfo,
): void {
  if (!listParts(config).includes('globals')) omissions.add(excludedBy('parts'), ['roles and tablespaces'])
  else if (!config.rolePasswords)
    omissions.add({ ...excludedBy('rolePasswords'), id: 'role-passwords' }, ['role passwords'])
  else if (!superuser) {
    const next = 'To accept this, set rolePasswords: false'
    omissions.add({ id: 'role-passwords', cause: 'unavailable', reason: 'only a superuser may read them', next }, [
      'role passwords',
    ])
  }
}

/**
 * Stores the roles, tablespaces and settings, which are not in the snapshot. Also runs the `extend` callback to store
 * additional parts.
 */
async function storeExtraParts(
  job: DumpJob,
  {
    reader,
    schema,
    omissions,
    settings,
  }: { reader: Client; schema: SchemaSnapshot; omissions: OmissionCollector; settings: RecordedSettings },
  extend?: BackupExtension,
) {
  const { connection, config, applicationName, snapshot, signal, onWarning } = job
  const tasks = [
    ...(listParts(config).includes('globals') ? [() => storeGlobals(job)] : []),
    () => storeSettings(job, settings),
  ]
  const globals = await runAllOrStop(tasks, async () => {})
  if (!extend) return { artifacts: globals, inventory: undefined }

  // The main pg_dump has its locks already, so the sessions of the extension must not wait for any.
  const added = await withClient(connection, { applicationName, signal }, (monitor) => {
    const read: BackupSnapshot['read'] = (use) =>
      withReaders(
        connection,
        { applicationName, lockWaitMs: config.lockWaitMs, signal, snapshot },
        ({ clients: [client] }) => withoutLockQueue(monitor, applicationName, use(client)),
      )
    let count = 0
    const store = async (part: DumpPart): Promise<Artifact[]> => {
      const failed = new AbortController()
      // A separate session name allows terminating this dump without affecting the others.
      const partJob = {
        ...job,
        signal: AbortSignal.any([signal, failed.signal]),
        applicationName: `${applicationName} ${++count}`,
      }
      const dump = startScriptDump(partJob, { ...part, tables: await addDescendants(reader, part.tables) })
      const release = async () => {
        await requireUnchangedSchema(monitor, schema, await withoutLockQueue(monitor, applicationName, dump.locked()))
        await dump.release(true)
      }
      const [{ artifacts }] = await runAllOrStop([() => dump.finished, release], () => stopDump(partJob, failed, dump))
      return artifacts
    }
    return extend({ read, store, omissions, signal, onWarning })
  })
  return { artifacts: [...globals, ...added.artifacts], inventory: added.inventory }
}

function isHarmlessWarning({ message }: Warning, { extensions }: DumpJob['info']): boolean {
  // The omissions name the skipped subscriptions.
  if (/subscriptions not dumped/.test(message)) return true
  return Object.keys(extensions).some((name) => EXTENSIONS[name]?.harmlessDumpWarning?.test(message))
}

/** Stores the SQL scripts that a restore runs in addition to the dump. Empty scripts are left out. */
async function storeScripts(
  { sink }: DumpJob,
  reader: Client,
  columns: Parameters<typeof buildCorrections>[0],
): Promise<Artifact[]> {
  const artifacts: Artifact[] = []
  const scripts = {
    [CORRECTIONS_PART]: buildCorrections(columns),
    [VALIDATIONS_PART]: await buildValidations(reader),
  }
  for (const [part, script] of Object.entries(scripts))
    if (script) artifacts.push(await sink.storeBytes({ part, role: part, required: true, bytes: Buffer.from(script) }))
  return artifacts
}
