/**
 * Takes a consistent logical backup: exports a snapshot, runs every pg_dump on it, and starts over if a table is rewritten before it is
 * locked.
 */
import { mkdir, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { type HoldfastError, errors, messageOf } from '../../core/errors.ts'
import { type OmissionCollector, createOmissions, excludedBy } from '../../core/omissions.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { Artifact, Inventory } from '../../core/records.ts'
import { buildRunName, terminateNamedSessions } from '../../postgres/backup-sessions.ts'
import { type Client, describeConnection, withClient } from '../../postgres/client.ts'
import { recordUndumpedTables } from '../../postgres/relations.ts'
import { type SnapshotReaders, translateLockTimeout, withReaders } from '../../postgres/snapshot-readers.ts'
import { asPolling } from '../../process/watchdog.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import type { BackupOutput, BackupRequest } from '../job.ts'
import { keepDirAlive, removeAbandonedDirs } from '../kit/scratch-dir.ts'
import { type DatabaseInfo, type RecordedSource, readDatabaseInfo, toRecordedDatabase } from './database-info.ts'
import { mergeDumpStats } from './dump-stats.ts'
import {
  type DumpContext,
  type DumpPart,
  type PgDumpOptions,
  type RunningDump,
  globalsCommand,
  parseDumpWarnings,
  startDirectoryDump,
  startDump,
} from './dump/pg-dump.ts'
import { type ReusablePieces, type SplitSizes, findReusablePieces } from './dump/split-archive.ts'
import type { ResolvedLogicalConfig } from './programs.ts'
import { runAllOrStop } from '../../process/concurrency.ts'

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
      ? errors.cancelled('the dump was cancelled', { object: server, cause: error })
      : translateLockTimeout(error, server)
  } finally {
    done()
    await rm(folder, { recursive: true, force: true })
  }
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
        onStderr: (text) => parseDumpWarnings(text).forEach(onWarning),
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
 * Signals that a table changed between the snapshot and pg_dump's lock, so a new snapshot is needed. TRUNCATE and table rewrites are not
 * MVCC-safe: an older snapshot sees the table as empty.
 */
export class TableRewrittenError extends Error {
  readonly tables: string[]

  constructor(tables: string[]) {
    super(`${tables.join(', ')}: rewritten, renamed or dropped after the snapshot`)
    this.tables = tables
  }
}

/**
 * Throws `TableRewrittenError` if a table's file or name has changed since the snapshot. pg_dump locks and reads tables by name, so after a
 * rotation (`rename to log_old`, `create table log`) it would read the new, empty table.
 *
 * @param reader - A session that reads from the snapshot.
 */
async function requireTablesUnchanged(reader: Client, connection: string, oids: readonly number[]): Promise<void> {
  const { rows: atSnapshot } = await reader.query<{ oid: string; file: string | null; name: string | null }>(
    `select o.oid::text as oid, nullif(c.relfilenode, 0)::text as file, ${TABLE_NAME_SQL} as name from unnest($1::oid[]) o (oid) ${CATALOG_JOINS}`,
    [oids],
  )
  const { rows: changed } = await withClient(connection, {}, (now) =>
    now.query<{ name: string }>(
      `select coalesce(o.name, ${TABLE_NAME_SQL}) as name from unnest($1::oid[], $2::oid[], $3::text[]) o (oid, file, name) ${CATALOG_JOINS}
       where pg_catalog.pg_relation_filenode(o.oid) is distinct from o.file or ${TABLE_NAME_SQL} is distinct from o.name order by 1`,
      [atSnapshot.map(({ oid }) => oid), atSnapshot.map(({ file }) => file), atSnapshot.map(({ name }) => name)],
    ),
  )
  if (changed.length > 0) throw new TableRewrittenError(changed.map(({ name }) => name))
}

const TABLE_NAME_SQL = `case when c.oid is not null then pg_catalog.format('%I.%I', n.nspname, c.relname) end`
const CATALOG_JOINS = 'left join pg_catalog.pg_class c on c.oid = o.oid left join pg_catalog.pg_namespace n on n.oid = c.relnamespace'

/**
 * Throws `TableRewrittenError` if one pg_dump waits for a table after another has all its locks. The waiting dump is then queued behind a
 * statement such as TRUNCATE, which waits for the other dump and blocks the application.
 */
async function requireNoLockQueue(client: Client, applicationName: string, locked: readonly Promise<void>[]): Promise<void> {
  if (locked.length < 2) return
  let all = false
  void Promise.allSettled(locked).then(() => {
    all = true
  })
  await Promise.race(locked)
  while (!all) {
    // `pg_stat_activity` is cached for the rest of a transaction unless the cache is cleared.
    await asPolling(() => client.query('select pg_catalog.pg_stat_clear_snapshot()'))
    const { rows } = await asPolling(() =>
      client.query<{ name: string }>(
        `select distinct l.relation::pg_catalog.regclass::text as name from pg_catalog.pg_locks l join pg_catalog.pg_stat_activity a on a.pid = l.pid
       where a.application_name = $1 and l.locktype = 'relation' and not l.granted`,
        [applicationName],
      ),
    )
    if (rows.length > 0) throw new TableRewrittenError(rows.map(({ name }) => name))
    await delay(100)
  }
}

/**
 * Returns the error as a `TableRewrittenError`, or undefined if it is unrelated. A table or schema that was dropped before pg_dump could
 * lock it also counts.
 */
function asTableRewrite(error: unknown): TableRewrittenError | undefined {
  if (error instanceof TableRewrittenError) return error
  const dropped = /(?:relation|schema) "(.+)" does not exist[\s\S]*LOCK TABLE/.exec(messageOf(error))?.[1]
  return dropped === undefined ? undefined : new TableRewrittenError([dropped])
}

function repeatedRewriteError({ tables }: TableRewrittenError, server: string): HoldfastError {
  const names = tables.slice(0, 5).join(', ')
  return errors.sourceLocked(
    `Cannot back up ${names} of ${server}: something rewrites it again and again before pg_dump can lock it, so it would be empty in the backup`,
    { object: names, next: 'back up while no TRUNCATE, VACUUM FULL or ALTER TABLE runs, or add the table to excludeTables of the source' },
  )
}
