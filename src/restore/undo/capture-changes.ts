/**
 * Records the exact changes of some transactions in one replay. A standby waits on both sides of each commit record,
 * where the pages that the transaction changed are read. Nothing else happens between the two readings.
 */
import { mkdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import type { ReplayPlan } from '../../contract/wal-recovery.ts'
import { errors, hasErrorCode, ignoreErrorCodes } from '../../core/errors.ts'
import { formatShortList } from '../../core/format.ts'
import { findNewestPoint } from '../../core/points/selection-rules.ts'
import type { TableFiles } from '../../core/records/table-activity.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'
import { formatLsn, parseLsn } from '../../core/wal/lsns.ts'
import { toWarnings } from '../../core/warnings.ts'
import type { SteppedReplayRequest, SteppedStandby } from '../../driver-kit/capabilities.ts'
import { createMarkedDir } from '../../driver-kit/scratch-dir.ts'
import { readTableFiles } from '../../postgres/backup/table-files.ts'
import { withDatabase } from '../../postgres/connection/conninfo.ts'
import { readRecordedSource } from '../../postgres/dump/database-info.ts'
import { withoutUserCode, withRestoredSession } from '../../postgres/restore/restore-sessions.ts'
import { type Client, queryValue } from '../../postgres/restore/session-queries.ts'
import type { CapturedChanges } from '../changes/captured-changes.ts'
import { chooseRecoveryPoint, listChoiceWarnings } from '../choose-point.ts'
import { isOfCluster } from '../../history/recovery-history.ts'
import { openSourceRepositories } from '../source-repositories.ts'
import { findTable } from '../tables/table-info.ts'
import { dumpDatabase, openPoint, type ReplayJob, type StoredPoint, withBaseBackup } from '../wal/dump-from-wal.ts'
import { listUnsafeExtensionTables } from '../wal/extension-tables.ts'
import { openTemporaryRepository } from '../wal/temporary-repository.ts'
import { ChangeRecorder, type OriginalTables } from './change-recorder.ts'
import { readSteps, type Step, writeLinks } from './changed-pages.ts'
import type { WalTransaction } from './read-transactions.ts'
import { listRenames, renameTables } from './renamed-tables.ts'
import { listOriginalTables, READER_SETTINGS_SQL } from './replayed-tables.ts'
import type { MistakeSearch } from './search-wal.ts'
import { listTableParts } from './searched-tables.ts'

/** The transactions to capture. */
export interface CaptureRequest {
  found: Pick<MistakeSearch, 'history' | 'window' | 'database' | 'liveTables' | 'repository' | 'reader'>
  /** At least one, in commit order. */
  transactions: readonly WalTransaction[]
  /** The tables whose rows the dump must have, as the user typed them. The result omits unknown tables. */
  wholeTables: readonly string[]
  /** The directory of an empty temporary repository. It receives the dump and the files. */
  into: string
}

/** A position at which the replay waits: before an exclusive lock of a step, or on one side of its commit record. */
type Stop = { lsn: bigint; step: Step } & ({ kind: 'lock'; oids: number[] } | { kind: 'commit' | 'committed' })

/** One attempt to replay. */
interface Replay extends CaptureRequest {
  job: ReplayJob
  plan: ReplayPlan
  base: StoredPoint
  steps: Step[]
  stops: Stop[]
  workDir: string
}

const ADDRESSES_FILE = 'addresses'
const LOCK_NOT_AVAILABLE = '55P03'
const PARTIAL_WARNING =
  'A transaction may have begun before the searched WAL. The rows that it changed before then are not repaired'

/**
 * Replays the server in `job.dir`, writes the files of the result to `request.into`, and removes the server.
 *
 * @throws NOT_FOUND if a WAL segment is missing, or if the server did not have the database.
 * @throws TARGET_OUT_OF_RANGE if no base backup precedes the first commit.
 */
export async function captureChanges(job: ReplayJob, request: CaptureRequest): Promise<CapturedChanges> {
  const { found, transactions, into } = request
  const [first] = transactions
  if (!first) throw errors.unexpected('There is no transaction to replay', { object: found.history.source })

  const workDir = join(into, 'replay')
  await mkdir(workDir, { mode: 0o700 })
  try {
    const steps = await readSteps(job, { ...found, transactions, addressesPath: join(workDir, ADDRESSES_FILE) })
    const { plan, stops, warnings, bytes } = await planCapture(job, request, listStops(steps), first)
    const changes = await withBaseBackup(job, plan.base, async (base, driver) => {
      const replay = async (onlyDatabase: SteppedReplayRequest['onlyDatabase']) => {
        const { signal, onProgress, dir } = job
        await createMarkedDir(dir)
        await job.onCreated?.()
        let result: CapturedChanges | undefined
        const use = async (standby: SteppedStandby) => {
          result = await recordChanges({ ...request, job, plan, base, steps, stops, workDir }, standby)
        }
        const start = { lsn: formatLsn((stops[0] as Stop).lsn), timeline: plan.timeline }
        await driver.pointInTime
          ?.replayInSteps?.({ ...base, ...start, signal, onProgress, dir, onlyDatabase, use })
          .finally(() => driver.destroy({ dir }))
        if (!result) throw errors.unexpected(`${plan.base.source} cannot replay its WAL`, { object: plan.base.source })
        return result
      }

      // Without the other databases, a replay fails if `full_page_writes` was off, or if one was cloned during the backup.
      return replay({ oid: found.database, bytes: bytes ?? base.manifest.sizeBytes }).catch((error: unknown) => {
        if (job.signal.aborted || !hasErrorCode(error, 'INTEGRITY', 'PROCESS_FAILED', 'SOURCE_UNREACHABLE')) throw error
        return replay(undefined)
      })
    })
    const partial = transactions.some(({ isPartial }) => isPartial) ? PARTIAL_WARNING : undefined
    return { ...changes, warnings: [...changes.warnings, ...warnings, ...toWarnings('not-checked', partial)] }
  } finally {
    await rm(workDir, { recursive: true, force: true })
  }
}

/** Lists the stops of all steps in the order of the WAL. */
function listStops(steps: readonly Step[]): Stop[] {
  const stops = steps.flatMap((step): Stop[] => {
    const { events, lsn } = step.transaction
    const locks = Map.groupBy(
      events.filter(({ locked }) => locked !== undefined),
      (event) => event.lsn,
    )
    return [
      ...[...locks].map(
        ([at, some]): Stop => ({ kind: 'lock', lsn: at, step, oids: some.map(({ locked = 0 }) => locked) }),
      ),
      { kind: 'commit', lsn: parseLsn(lsn), step },
      { kind: 'committed', lsn: parseLsn(lsn), step },
    ]
  })
  return stops.sort((a, b) => Number(a.lsn - b.lsn))
}

/** Chooses the base backup, and returns the stops that it can reach. `bytes` is the size of the database, if known. */
async function planCapture(job: ReplayJob, { found }: CaptureRequest, all: Stop[], first: WalTransaction) {
  const { history, window, database: oid, repository } = found
  const { source, walSource = '', bases, points } = history
  const { timeline } = window
  const among = bases.flatMap((base) => (isOfCluster(base, window.systemId) ? base.id : []))
  const repositories = openSourceRepositories(job, walSource, { host: job.host, repository })
  const chooseFor = async (stops: Stop[]) => {
    const target = { lsn: formatLsn((stops[0] as Stop).lsn), timeline }
    return { stops, chosen: await chooseRecoveryPoint(repositories, { target, among }) }
  }

  // If a lock is older than every base backup, its table is read in a promoted copy, just before the commit.
  const { stops, chosen } =
    (await chooseFor(all).catch(ignoreErrorCodes('TARGET_OUT_OF_RANGE'))) ??
    (await chooseFor(all.filter(({ lsn }) => lsn >= parseLsn(first.lsn))))

  const dumpId = findNewestPoint(points)?.id
  const dump =
    dumpId === undefined
      ? undefined
      : await openPoint(job, { source, id: dumpId, repository }).catch(ignoreErrorCodes('NOT_FOUND'))
  const plan: ReplayPlan = {
    ...{ source, oid, timeline, time: first.at, stopTime: first.at },
    base: { source: walSource, id: chosen.id, repository: chosen.repository ?? repository },
    dumpId: repository === undefined ? dumpId : undefined,
  }
  const bytes = dump && readRecordedSource(dump.manifest).database.bytes
  return { plan, stops, bytes, warnings: listChoiceWarnings(chosen) }
}

/** Takes the dump, and then visits all stops. The standby must be at the first one. */
async function recordChanges(replay: Replay, standby: SteppedStandby): Promise<CapturedChanges> {
  const { job, plan, steps, stops, into, workDir } = replay
  const { originals, wholeOids, ...dump } = await dumpBefore(replay, standby)
  const recorder = new ChangeRecorder(originals, { into, spoolDir: workDir })

  const visits = stops.map((stop): Visit => {
    const { step, lsn } = stop
    return {
      advance() {
        job.onProgress({ phase: `read the changes of transaction ${step.number} of ${steps.length}` })
        return standby.advance(stop.kind === 'committed' ? 'through' : 'before', lsn)
      },
      async read(client, hidesUserCode) {
        if (stop.kind === 'committed') return recorder.readAfterCommit(client, step, hidesUserCode)
        if (stop.kind === 'lock') await recorder.readBeforeLock(client, step, stop.oids)
        else await recorder.readBeforeCommit(client, step)
        return true
      },
    }
  })
  visits.push({
    advance() {
      job.onProgress({ phase: 'count the rows of tables without a key' })
      return standby.advance('through', (stops.at(-1) as Stop).lsn)
    },
    read: (client, hidesUserCode) => recorder.writeCounts(client, hidesUserCode),
  })
  await visitAll(replay, standby, visits)

  const { tables, oids, definitions, warnings } = await recorder.finish()
  await writeLinks(join(workDir, ADDRESSES_FILE), (step, file) => recorder.findLinkTarget(step, file))
  const unlogged = warnOfUnloggedTables(plan.source, originals, steps, new Set([...oids, ...wholeOids]))
  return { ...dump, tables, definitions, warnings: [...unlogged, ...warnings] }
}

/** The work at one position. `advance` is idempotent. `read` returns false if it needs a session that hides user code. */
interface Visit {
  advance(): Promise<void>
  read(client: Client, hidesUserCode: boolean): Promise<boolean>
}

/** Makes the visits in one session, until the standby restarts. A visit that the standby cannot serve gets a promoted copy. */
async function visitAll(replay: Replay, standby: SteppedStandby, visits: readonly Visit[]): Promise<void> {
  let next = 0
  const visitOnStandby = async (client: Client): Promise<Visit | undefined> => {
    const { restarts } = standby
    await client.query(READER_SETTINGS_SQL)
    for (let visit = visits[next]; visit; visit = visits[++next]) {
      await visit.advance()
      if (standby.restarts !== restarts) return undefined

      // A standby keeps each lock until the commit, even if VACUUM released it much earlier.
      const isRead = await visit.read(client, false).catch((error: { code?: string }) => {
        if (error.code !== LOCK_NOT_AVAILABLE) throw error
      })
      if (!isRead) return visit
    }
    return undefined
  }

  while (next < visits.length) {
    await visits[next]?.advance()
    const blocked = await withSession(replay, standby, visitOnStandby)
    if (!blocked) continue
    replay.job.onProgress({ phase: 'copy the replayed server to read a locked table' })
    await standby.withPromotedCopy(() =>
      withSession(replay, standby, async (client) => {
        await client.query(`${READER_SETTINGS_SQL}; reset lock_timeout`)
        await withoutUserCode(client, () => blocked.read(client, true))
      }),
    )
    next += 1
  }
}

/** Returns the name that the database has at the position of the standby. */
async function findDatabaseName({ job, plan }: Replay, { connection }: SteppedStandby): Promise<string> {
  const name = await withRestoredSession(connection, job.signal, (client) =>
    queryValue<string | undefined>(client, 'select d.datname::text from pg_database d where d.oid = $1', plan.oid),
  )
  if (name) return name
  throw errors.notFound(`The server had no database ${plan.source} at ${plan.time}`, { object: plan.source })
}

const withSession = async <T>(replay: Replay, standby: SteppedStandby, use: (client: Client) => Promise<T>) =>
  withRestoredSession(withDatabase(standby.connection, await findDatabaseName(replay, standby)), replay.job.signal, use)

const HAS_LOCKS_SQL = `select exists (select from pg_locks l where l.database = $1 and l.mode = 'AccessExclusiveLock')`

/** Dumps all definitions and the rows of `wholeTables`, and describes the tables as they are in that dump. */
async function dumpBefore(replay: Replay, standby: SteppedStandby) {
  const { job, plan, base, wholeTables } = replay
  const { connection } = standby
  const name = await findDatabaseName(replay, standby)
  const inDatabase = <T>(use: (client: Client) => Promise<T>) =>
    withRestoredSession(withDatabase(connection, name), job.signal, use)
  const findRenames = async (client: Client) => listNeededRenames(replay, await readTableFiles(client))

  const dump = async () => {
    job.onProgress({ phase: 'dump the definitions from before the mistake' })
    const { tables, whole, rowsOf } = await inDatabase(async (client) => {
      await renameTables(client, await findRenames(client))
      const files = await readTableFiles(client)
      const requested = await Array.fromAsync(wholeTables, (typed) => findTable(client, typed))
      const whole = [...new Set(requested.flatMap((table) => (table && files[table.name] ? table.name : [])))]
      const rowsOf = listTableParts(files, whole).map(({ oid }) => oid)
      return { tables: await listOriginalTables(client), whole, rowsOf }
    })
    const { save } = await openTemporaryRepository(replay.into)
    const { manifest } = await save({ source: plan.source, driver: 'postgres-logical' }, job, (id, sink) =>
      dumpDatabase(job, { connection, base, endsAtDrop: false }, { ...plan, name }, { id, sink, attempt: 1, rowsOf }),
    )

    // The settings of the source may exclude a table.
    const { columns, tables: counted, partitionParents = {} } = manifest.content ?? {}
    const dumped = new Set(Object.keys({ ...columns, ...counted, ...partitionParents }).map(unquoteKeywords))
    const originals: OriginalTables = new Map(
      tables.map((table) => [table.oid, { ...table, isDumped: dumped.has(unquoteKeywords(table.name)) }]),
    )
    return { before: manifest.id, wholeTables: whole.map(unquoteKeywords), wholeOids: rowsOf, originals }
  }

  // pg_dump would wait for ever for a table that another transaction has locked, and a standby cannot change the catalog.
  const needsCopy =
    (await withRestoredSession(connection, job.signal, (client) =>
      queryValue<boolean>(client, HAS_LOCKS_SQL, plan.oid),
    )) ||
    (await inDatabase(async (client) => [...(await findRenames(client)), ...(await listUnsafeExtensionTables(client))]))
      .length > 0
  return needsCopy ? standby.withPromotedCopy(dump) : dump()
}

/** Lists the later renames of the requested tables, of the tables that a step has touched, and of their ancestors. */
function listNeededRenames({ found, steps, wholeTables }: Replay, before: TableFiles) {
  const files = new Set(
    steps.flatMap(({ pages, transaction }) => [...pages.keys(), ...transaction.removed.map(({ file }) => file)]),
  )
  const needed = new Set(steps.flatMap(({ transaction }) => transaction.events.flatMap(({ locked }) => locked ?? [])))
  for (const [oid, file] of [...Object.values(before), ...Object.values(found.liveTables)])
    if (files.has(file)) needed.add(oid)
  const parents = new Map(Object.values(before).map(([oid, , parent]) => [oid, parent]))
  for (const oid of needed) needed.add(parents.get(oid) ?? 0)

  const newNames = Object.entries(found.liveTables).flatMap(([name, [oid]]) =>
    needed.has(oid) && !before[name] ? name : [],
  )
  return listRenames(before, found.liveTables, [...wholeTables, ...newNames])
}

/** Warns of the unlogged tables that a step has emptied, and of the unlogged partitions and children of `captured`. */
function warnOfUnloggedTables(
  source: string,
  originals: OriginalTables,
  steps: readonly Step[],
  captured: Set<number>,
) {
  const removed = new Set(steps.flatMap(({ transaction }) => transaction.removed.map(({ file }) => file)))
  const isCaptured = (oid: number | null = null): boolean =>
    oid !== null && (captured.has(oid) || isCaptured(originals.get(oid)?.parent))
  const names = [...originals.values()].flatMap(({ oid, name, file, isLogged }) =>
    !isLogged && file !== 0 && (removed.has(file) || isCaptured(oid)) ? name : [],
  )
  const message = `The WAL has no rows of unlogged tables, so no row of ${formatShortList(names.sort())} comes back. To get them, restore the table from a dump of before the mistake: holdfast point list ${source}`
  return toWarnings('not-restored', names.length > 0 ? message : undefined)
}
