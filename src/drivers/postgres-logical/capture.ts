/**
 * Takes a consistent logical backup: exports a snapshot, runs every pg_dump on it, and starts over if a table is rewritten before it is
 * locked.
 */
import { createHash } from 'node:crypto'
import { mkdir, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { createOmissions, excludedBy, type OmissionCollector } from '../../core/omissions.ts'
import { HoldfastError } from '../../core/errors.ts'
import type { Artifact, Inventory } from '../../core/records.ts'
import type { ArtifactSink, BackupOutput, BackupRequest, DriverContext } from '../driver.ts'
import { keepDirAlive, removeAbandonedDirs } from '../common/forgotten.ts'
import { type Client, describeConnection, withClient } from '../postgres-common/connect.ts'
import { translateLockTimeout } from '../postgres-common/locked.ts'
import { type SnapshotReaders, withReaders } from '../postgres-common/readers.ts'
import { recordUndumpedTables } from '../postgres-common/omissions.ts'
import { type PgDumpOptions, globalsCommand } from './commands.ts'
import type { SplitSizes } from './cut.ts'
import { type RunningDump, type DumpContext, type DumpPart, startDirectoryDump, startDump } from './dump.ts'
import { type DatabaseInfo, readDatabaseInfo, toRecordedDatabase, type RecordedSource } from './facts.ts'
import { mergeDumpStats } from './measured.ts'
import { findReusablePieces, type ReusablePieces } from './pieces.ts'
import type { ResolvedLogicalConfig } from './programs.ts'
import { requireNoLockQueue, requireTablesUnchanged, asTableRewrite, repeatedRewriteError } from './rewritten.ts'
import { runAllOrStop } from './together.ts'
import { parseDumpWarnings } from './warnings.ts'

export interface LogicalSource {
  /** Name of the source in the configuration. */
  name: string
  config: ResolvedLogicalConfig
  connection: string
  /** How long to wait for a locked table. */
  lockWaitMs: number
  cutSizes?: SplitSizes | undefined
}

/** Hooks with which another driver adds data from the same snapshot to the backup. */
export interface BackupHooks {
  /** Returns entries for the manifest's inventory. `client` reads from the snapshot. */
  look(client: Client, onWarning: (text: string) => void): Promise<Inventory>
  /** Stores additional parts while the main dump runs. */
  parts(dump: { store(part: DumpPart): Promise<Artifact[]>; context: DriverContext; omissions: OmissionCollector }): Promise<{
    artifacts: Artifact[]
    inventory: Inventory
  }>
}

/** A frequently rewritten table can invalidate several snapshots in a row. After this many, the backup fails. */
const MAX_SNAPSHOT_ATTEMPTS = 20

/**
 * Dumps the configured parts from one snapshot and stores them in `sink`. Returns the artifacts and the content statistics for later
 * verification.
 *
 * @throws SOURCE_LOCKED if a table stays locked or is rewritten repeatedly.
 * @throws CANCELLED if the signal is aborted.
 */
export async function backUpDatabase(
  source: LogicalSource,
  context: DriverContext,
  request: BackupRequest,
  sink: ArtifactSink,
  hooks?: BackupHooks,
): Promise<BackupOutput> {
  const { connection, config } = source
  const run = buildRunName(source, request.id)
  const nameOf = (attempt: number) => `holdfast ${run} ${attempt}`
  const applicationName = nameOf(request.attempt)
  const server = describeConnection(connection)
  // Terminate the sessions of earlier attempts, which a killed worker may have left behind.
  await terminateNamedSessions(
    connection,
    Array.from({ length: request.attempt - 1 }, (_, index) => nameOf(index + 1)),
  )
  const root = config.scratchDir ?? tmpdir()
  await removeAbandonedDirs(root, 'holdfast-dump-')
  const folder = join(root, `holdfast-dump-${run}`)
  const done = keepDirAlive(folder)
  try {
    for (let taken = 1; ; taken += 1) {
      try {
        await rm(folder, { recursive: true, force: true })
        await mkdir(folder, { recursive: true, mode: 0o700 })
        const stored = findReusablePieces(request.base, new Date())
        return await backUpSnapshot({ source, applicationName, folder, sink, context, stored, ...(hooks && { additions: hooks }) })
      } catch (error) {
        // A session that waits for a lock does not notice that its client has exited, so terminate it. Ignore a failure here, because the
        // original error is more useful.
        await terminateNamedSessions(connection, [applicationName]).catch(() => {})
        const rewritten = context.signal.aborted ? undefined : asTableRewrite(error)
        if (!rewritten) throw error
        if (taken === MAX_SNAPSHOT_ATTEMPTS) throw repeatedRewriteError(rewritten, server)
        context.onProgress({ phase: 'snapshot' })
      }
    }
  } catch (error) {
    throw context.signal.aborted
      ? new HoldfastError('CANCELLED', 'the dump was cancelled', { object: server, cause: error })
      : translateLockTimeout(error, server)
  } finally {
    done()
    await rm(folder, { recursive: true, force: true })
  }
}

/**
 * Returns a name that is stable across the attempts of a run. It includes a hash of the source, because backups of two sources that start
 * in the same second have the same id.
 */
export function buildRunName({ name, connection, config }: { name: string; connection: string; config: object }, id: string): string {
  const source = createHash('sha256')
    .update(JSON.stringify([name, connection, config]))
    .digest('hex')
  return `${id}-${source.slice(0, 8)}`
}

interface SnapshotBackupOptions {
  source: LogicalSource
  applicationName: string
  folder: string
  sink: ArtifactSink
  context: DriverContext
  stored: ReusablePieces
  additions?: BackupHooks
}

/**
 * The session that exports the snapshot reads only catalogs, and pg_dump starts first and takes the table locks. A second session with its
 * own locks could end up waiting for a TRUNCATE that is itself waiting for pg_dump.
 */
async function backUpSnapshot({
  source,
  applicationName,
  folder,
  sink,
  context,
  stored,
  additions,
}: SnapshotBackupOptions): Promise<BackupOutput> {
  const { connection } = source
  const failed = new AbortController()
  const signal = AbortSignal.any([context.signal, failed.signal])
  const omissions = createOmissions()
  const facts = await withClient(connection, { applicationName }, async (client) => {
    const found = await readDatabaseInfo(client)
    await recordUndumpedTables(omissions, client, source.config, found.replica)
    return found
  })
  recordMissingParts(omissions, source.config, facts)
  return withReaders(connection, { signal, applicationName }, async (readers) => {
    const warnings = new Set<string>()
    let skippedSubscriptions = false
    const onWarning = (warning: string) => {
      if (/subscriptions not dumped/.test(warning)) skippedSubscriptions = true
      else warnings.add(warning)
    }
    const options: PgDumpOptions = { ...source, facts, snapshot: readers.snapshot, applicationName }
    const dumping: DumpContext = { options, folder, sink, context: { ...context, signal }, stored, onWarning }
    const requireLocked = async (dump: RunningDump) => requireTablesUnchanged(readers.clients[0], connection, await dump.locked())
    const dumps = startDumps(dumping)
    const lockAndStoreExtras = async () => {
      const locked = dumps.map(requireLocked)
      await Promise.all([...locked, requireNoLockQueue(readers.clients[0], applicationName, locked)])
      await Promise.all(dumps.map((dump) => dump.goOn(true)))
      return storeExtraParts({ dumping, omissions, requireLocked, ...(additions && { additions }) }).catch((error: unknown) => {
        // Do not retry with a new snapshot here. Artifacts are already stored, and only a new attempt gets new object names.
        const rewritten = asTableRewrite(error)
        throw rewritten ? repeatedRewriteError(rewritten, describeConnection(connection)) : error
      })
    }
    // Await every task even after a failure. Otherwise its process could use the files of the next snapshot.
    const tasks = [lockAndStoreExtras, ...dumps.map((dump) => () => dump.finished)] as const
    const [{ artifacts, inventory }, ...dumped] = await runAllOrStop(tasks, async () => {
      failed.abort()
      for (const dump of dumps) await dump.goOn(false)
      await terminateNamedSessions(connection, [applicationName]).catch(() => {})
    })
    if (skippedSubscriptions) omissions.add({ cause: 'unavailable', reason: 'only a superuser may dump them' }, ['subscriptions'])
    const all = [...artifacts, ...dumped.flatMap((one) => one.artifacts)]
    const measured = dumped.map((one) => one.measured)
    return {
      artifacts: all,
      sizeBytes: Math.max(0, ...measured.map(({ bytes }) => bytes)),
      storedBytes: all.reduce((sum, artifact) => sum + (stored.has(artifact.contentBlake3 ?? '') ? 0 : artifact.storedBytes), 0),
      fileCount: all.length,
      warnings: [...warnings],
      omissions: omissions.list(),
      content: mergeDumpStats(measured),
      ...(inventory && { inventory }),
      consistency: describeConsistency(options, readers),
    }
  })
}

function recordMissingParts(
  omissions: OmissionCollector,
  { parts, rolePasswords }: ResolvedLogicalConfig,
  { superuser }: DatabaseInfo,
): void {
  if (parts.every((part) => part === 'schema' || part === 'globals')) omissions.add(excludedBy('parts'), ['the rows of all tables'])
  if (!parts.includes('globals')) omissions.add(excludedBy('parts'), ['roles and tablespaces'])
  else if (!rolePasswords) omissions.add(excludedBy('rolePasswords'), ['role passwords'])
  else if (!superuser)
    omissions.add({ cause: 'unavailable', reason: 'only a superuser may read them', next: 'To accept this, set rolePasswords: false' }, [
      'role passwords',
    ])
}

/** Starts all dumps together. If a TRUNCATE queued behind the first dump, a later dump would find the table empty. */
function startDumps(dumping: DumpContext): RunningDump[] {
  const { parts, format } = dumping.options.config
  const archives = [...new Set(parts)].filter((part) => part !== 'globals')
  return archives.map((contents) =>
    contents === 'database' && format === 'directory'
      ? startDirectoryDump(dumping)
      : startDump(dumping, { part: contents, role: contents, required: true, contents, script: contents === 'plain' }),
  )
}

interface ExtraPartsOptions {
  dumping: DumpContext
  omissions: OmissionCollector
  additions?: BackupHooks
  requireLocked(dump: RunningDump): Promise<void>
}

/** Stores the globals, which cannot be read from the snapshot, and the parts that another driver adds. */
async function storeExtraParts({
  dumping,
  omissions,
  additions,
  requireLocked,
}: ExtraPartsOptions): Promise<{ artifacts: Artifact[]; inventory?: Inventory }> {
  const { options, sink, context, onWarning } = dumping
  const artifacts: Artifact[] = []
  if (options.config.parts.includes('globals')) {
    context.onProgress({ phase: 'globals' })
    const stages = [globalsCommand(options)]
    artifacts.push(
      await sink.store({
        part: 'globals',
        role: 'globals',
        required: true,
        stages,
        onSaid: (text) => parseDumpWarnings(text).forEach(onWarning),
      }),
    )
  }
  if (!additions) return { artifacts }
  const { connection, applicationName, snapshot, lockWaitMs } = options
  // Use a short-lived session, because the hook reads tables and so takes locks.
  const inventory = await withReaders(
    connection,
    { applicationName, lockWaitMs, signal: context.signal, snapshot },
    ({ clients: [client] }) => additions.look(client, onWarning),
  )
  let count = 0
  const store = async (part: DumpPart): Promise<Artifact[]> => {
    // A separate session name allows terminating this dump without affecting the others.
    const name = `${applicationName} ${++count}`
    const failed = new AbortController()
    const within = { ...context, signal: AbortSignal.any([context.signal, failed.signal]) }
    const dump = startDump({ ...dumping, context: within, options: { ...options, applicationName: name } }, part)
    const locked = async () => {
      await requireLocked(dump)
      await dump.goOn(true)
    }
    const [{ artifacts: stored }] = await runAllOrStop([() => dump.finished, locked], async () => {
      failed.abort()
      await dump.goOn(false)
      await terminateNamedSessions(connection, [name]).catch(() => {})
    })
    return stored
  }
  const added = await additions.parts({ store, context, omissions })
  return { artifacts: [...artifacts, ...added.artifacts], inventory: { ...inventory, ...added.inventory } }
}

function describeConsistency({ config, facts }: PgDumpOptions, { time, lsn, snapshot }: SnapshotReaders): BackupOutput['consistency'] {
  const { schemas, tables, excludeTables } = config
  const source: RecordedSource = {
    database: toRecordedDatabase(facts),
    selection: { ...(schemas && { schemas }), ...(tables && { tables }), ...(excludeTables && { excludeTables }) },
  }
  return {
    time,
    lsn,
    snapshot,
    ...source,
    ...(facts.systemId ? { systemId: facts.systemId } : {}),
    ...(facts.timeline === null ? {} : { timeline: facts.timeline }),
  }
}

/**
 * Terminates every session whose `application_name` equals one of the names, or starts with one followed by a space. A role needs no
 * privilege to terminate its own sessions.
 */
export async function terminateNamedSessions(connection: string, applicationNames: readonly string[]): Promise<void> {
  if (applicationNames.length === 0) return
  await withClient(connection, {}, async (client) => {
    await client.query(
      `select pg_catalog.pg_terminate_backend(a.pid) from pg_catalog.pg_stat_activity a
       where a.pid <> pg_catalog.pg_backend_pid()
         and exists (select from unnest($1::text[]) as name where pg_catalog.starts_with(a.application_name || ' ', name || ' '))`,
      [applicationNames],
    )
  })
}
