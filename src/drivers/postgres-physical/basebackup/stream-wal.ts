/** Streams the WAL of a primary into its archive. The archive alone says where to resume. */
import type { StreamedPosition } from '../../../contract/wal-stream.ts'
import { errors, hasErrorCode, HoldfastError, messageOf } from '../../../core/errors.ts'
import {
  formatLsn,
  listContiguousRanges,
  listTimelineSpans,
  parseHistory,
  parseLsn,
  segmentEnd,
  segmentName,
  segmentNumberAt,
  type WalArchiveListing,
} from '../../../core/wal/lsns.ts'
import type { WalStreamRequest } from '../../../driver-kit/capabilities.ts'
import { type Client, queryRow, queryValue, withClient } from '../../../postgres/connection/client.ts'
import { CommitScanner } from '../../../postgres/replication/commit-scanner.ts'
import { holdWal } from '../../../postgres/replication/stream-slot.ts'
import { historyFileName } from '../../../postgres/replication/wal-files.ts'
import {
  identifySystem,
  readTimelineHistory,
  receiveWal,
  sendStatus,
  withWalSender,
} from '../../../postgres/replication/wal-receiver.ts'
import { listIdentifiedWalFiles, selectClusterFiles } from '../../../repository/wal/clusters.ts'
import { parsePieceName, parseWalName, qualifyWalName } from '../../../repository/wal/layout.ts'
import { type ArchivedWalFile, listStoredSegments } from '../../../repository/wal/list.ts'
import { findWalDamage, markLostFiles } from '../../../repository/wal/lost-files.ts'
import { selectSupersededPieces } from '../../../repository/wal/pieces.ts'
import { DIVERGED_CLUSTER_HINT, pushStreamedWal } from '../../../repository/wal/push.ts'
import { SegmentWriter } from './segment-writer.ts'

/** With the time to notice and upload it, a commit is stored within ten seconds. */
const PIECE_INTERVAL_MS = 8_000
/** A segment with this many pieces is ended, because a recovery downloads each piece separately. */
const MAX_PIECES = 100
const SLOT_INTERVAL_MS = 30_000
/** A third of the time after which the server ends a silent connection. */
const KEEPALIVE_INTERVAL_MS = 10_000
const UNDEFINED_FILE = '58P01'

type StreamJob = WalStreamRequest & { connection: string }
type StreamedServer = Awaited<ReturnType<typeof identifySystem>> & { segmentBytes: number }

const isMissingFile = (error: unknown) => (error as { code?: string }).code === UNDEFINED_FILE

/**
 * Streams until the server shuts down. WAL that the server has already removed is skipped, which leaves a gap.
 * Damage at the end of the archive is replaced with the server's WAL, or else becomes a gap too.
 *
 * @throws STORE_CONFLICT if the archive has other WAL of the same cluster and timeline.
 * @throws SOURCE_UNREACHABLE if the server is a standby, or the error of a lost connection or of the store.
 */
export async function streamWal({ connection }: { connection: string }, request: WalStreamRequest): Promise<void> {
  const job = { ...request, connection }

  // The slot comes first, because it must keep the WAL especially while the repository is unreachable.
  const segmentBytes = await withSession(job, (client) => preparePrimary(job, client))
  const server = { ...(await withWalSender(connection, job.signal, identifySystem)), segmentBytes }
  const { listing, files } = await prepareArchive(job, server)

  const range = listContiguousRanges(server.timeline, listing).at(-1)
  if (range && range.endLsn > (await withWalSender(connection, job.signal, identifySystem)).lsn)
    throw errors.storeConflict(
      `Cannot stream the WAL: ${job.archive.archive} has timeline ${server.timeline} up to ${formatLsn(range.endLsn)}, but the server is only at ${formatLsn(server.lsn)}`,
      { object: job.archive.archive, next: DIVERGED_CLUSTER_HINT },
    )

  if (range) {
    // The last stored segment is received again if the server still has it, to confirm that both have the same history.
    if (await streamFrom(job, server, listing, { start: range.last.number, first: range.first.number })) return

    // The server cannot replace that segment any more. If it is damaged, the next one begins a new range.
    const isLost = await markLostFiles(job.archive, selectSegmentFiles(files, segmentName(range.last, segmentBytes)))
    const next = segmentNumberAt(range.endLsn, segmentBytes)
    const continuation = { start: next, first: isLost ? next : range.first.number }
    if (next > range.last.number && (await streamFrom(job, server, listing, continuation))) return
  }

  const start = segmentNumberAt(await withSession(job, (client) => readOldestLsn(client, job.slot)), segmentBytes)
  await streamFrom(job, server, listing, { start, first: start })
}

/** Returns the whole segment among `files`, or else its pieces. */
function selectSegmentFiles(files: readonly ArchivedWalFile[], segment: string): ArchivedWalFile[] {
  const own = files.filter(({ name }) => parseWalName(parsePieceName(name)?.segment ?? name).name === segment)
  const superseded = new Set(selectSupersededPieces(own).map(({ name }) => name))
  return own.filter(({ name }) => !superseded.has(name))
}

/** Sessions are short, because an open one would prevent a restore in place of its database. */
const withSession = <T>({ connection, signal }: StreamJob, use: (client: Client) => Promise<T>) =>
  withClient(connection, { signal }, use)

/** Creates the slot if necessary, and returns the segment size in bytes. */
async function preparePrimary(job: StreamJob, client: Client): Promise<number> {
  const { isStandby, segmentBytes } = await queryRow<{ isStandby: boolean; segmentBytes: number }>(
    client,
    `select pg_is_in_recovery() as "isStandby", s.setting::int as "segmentBytes"
     from pg_settings s where s.name = 'wal_segment_size'`,
  )
  if (isStandby)
    throw errors.sourceUnreachable('Cannot stream the WAL: the server is in recovery', {
      next: 'if it is a standby, name the primary in the connection, or list all hosts there',
    })
  job.onSlotChecked((await holdWal(client, job.slot)).warning)
  return segmentBytes
}

/** Returns the oldest position whose WAL the server is known to have. */
async function readOldestLsn(client: Client, slot: string): Promise<bigint> {
  const sql = `select least(c.redo_lsn, (select r.restart_lsn from pg_replication_slots r
    where r.slot_name = $1 and r.wal_status <> 'lost'))::text from pg_control_checkpoint() c`
  return parseLsn(await queryValue(client, sql, slot))
}

/**
 * Stores the history files of the server's timeline and its ancestors, and lists the archived WAL of its cluster. The
 * history and the segment size come from the server, so that no damaged record can stop the receiver.
 */
async function prepareArchive(job: StreamJob, server: StreamedServer) {
  const { archive, signal } = job
  await archive.store.checkId?.()
  const files = selectClusterFiles(await listIdentifiedWalFiles({ ...archive, canUseCache: true }), server.systemId)

  const storeHistory = async (timeline: number) => {
    const text = await withWalSender(job.connection, signal, (sender) => readTimelineHistory(sender, timeline))
    const file = { name: historyFileName(timeline), bytes: Buffer.from(text) }
    await pushStreamedWal(archive, [file], { ...server, signal })
    return parseHistory(text)
  }
  // The current file is stored even if it exists, which fails if another server has used this timeline.
  const ancestors = server.timeline > 1 ? await storeHistory(server.timeline) : []
  for (const { timeline } of ancestors)
    if (timeline > 1 && (await findWalDamage(archive, qualifyWalName(historyFileName(timeline), server.systemId))))
      await storeHistory(timeline).catch((error: unknown) => isMissingFile(error) || Promise.reject(error))

  const segments = await listStoredSegments(archive, files)
  return {
    files,
    listing: { segments, histories: { [server.timeline]: ancestors }, segmentBytes: server.segmentBytes },
  }
}

/**
 * Streams each timeline of the server's history, from the segment `start` on. Returns false if the server has removed
 * that segment. `first` is the segment from which the archive then has no gap.
 */
async function streamFrom(
  job: StreamJob,
  server: StreamedServer,
  listing: WalArchiveListing,
  { start, first }: { start: number; first: number },
): Promise<boolean> {
  const { systemId, segmentBytes } = server
  const firstWal = segmentName({ timeline: server.timeline, number: first }, segmentBytes)
  let hasAdvanced = false
  for (const { timeline, from, to } of listTimelineSpans(server.timeline, listing).filter(({ to }) => to >= start)) {
    const onStored: StreamedSpan['onStored'] = (lsn, times) => {
      hasAdvanced ||= lsn > segmentEnd(start, segmentBytes)
      job.onStored({ systemId, timeline, lsn: formatLsn(lsn), firstWal, ...times })
    }
    try {
      const span = { timeline, from: Math.max(from, start), to, onStored }
      const stream = (sender: Client) => streamSpan(job, sender, server, span)
      if (!(await withWalSender(job.connection, job.signal, stream, job.slot))) break
    } catch (error) {
      // After progress, the listing is outdated, and the next call must plan again.
      if (hasAdvanced || !isMissingFile(error)) throw error
      return false
    }
  }
  return true
}

interface StreamedSpan {
  timeline: number
  from: number
  to: number
  onStored(lsn: bigint, times: Pick<StreamedPosition, 'completeAt' | 'lastCommitAt'>): void
}

/** Streams the segments `from` to `to` of one timeline. Returns false if the server stops or changes before `to`. */
async function streamSpan(
  job: StreamJob,
  sender: Client,
  server: StreamedServer,
  { timeline, from, to, onStored }: StreamedSpan,
): Promise<boolean> {
  const present = await identifySystem(sender)
  if (present.systemId !== server.systemId || present.timeline !== server.timeline) return false

  const options = { ...job, ...server, commits: new CommitScanner() }
  let number = from
  let writer = new SegmentWriter(options, { timeline, number })
  await writer.resume()
  const keepSlot = createSlotKeeper(job, server)
  const lag = createLagTracker(present.lsn)
  const startLsn = writer.storedLsn
  let reportedLsn = startLsn
  let pieceDueAt = performance.now() + 1_000

  // The server would end the connection during a slow upload. A server that shuts down refuses the session, and so
  // does not wait for the whole backlog.
  const keepAlive = async () => {
    const lsn = await withSession(job, (client) => queryValue(client, 'select pg_current_wal_flush_lsn()::text'))
    lag.observe(parseLsn(lsn))
    sendStatus(sender, writer.storedLsn)
  }
  const transfer = <T>(bytes: number, start: () => Promise<T>): Promise<T> => {
    if (bytes > 0) job.onTransfer?.(bytes)
    const timer = setInterval(() => job.signal.aborted || keepAlive().catch(() => {}), KEEPALIVE_INTERVAL_MS)
    timer.unref()
    return start().finally(() => clearInterval(timer))
  }
  const storePiece = () => {
    const receivedLsn = segmentEnd(number, server.segmentBytes) - BigInt(writer.room)
    return transfer(Number(receivedLsn - writer.storedLsn), () => writer.storePiece())
  }

  const append = async (bytes: Buffer) => {
    for (let rest = bytes; rest.length > 0 && number <= to; ) {
      const { room } = writer
      const part = rest.subarray(0, room)
      await transfer(part.length === room ? server.segmentBytes : part.length, () => writer.append(part))
      rest = rest.subarray(room)
      if (writer.room === 0) writer = new SegmentWriter(options, { timeline, number: ++number })
    }
  }

  const messages = receiveWal(sender, { timeline, from: startLsn, getStoredLsn: () => writer.storedLsn })
  try {
    for await (const { bytes, serverLsn, isUrgent } of messages) {
      lag.observe(serverLsn)
      await append(bytes)
      if (number > to) return true

      const now = performance.now()
      const isDue = isUrgent || now >= pieceDueAt
      // If the server has finished this segment, a piece would only be uploaded a second time as part of it.
      const isFinished = lag.getServerLsn() >= segmentEnd(number, server.segmentBytes)
      if (isDue && !isFinished && (await storePiece())) pieceDueAt = now + PIECE_INTERVAL_MS
      // An idle stream reports its position again, as a sign of life.
      if (writer.storedLsn > (isDue ? startLsn : reportedLsn)) {
        reportedLsn = writer.storedLsn
        onStored(reportedLsn, {
          completeAt: lag.getCompleteAt(reportedLsn),
          lastCommitAt: options.commits.lastStoredAt,
        })
        if (!isUrgent) await keepSlot(writer)
      }
    }
    return false
  } catch (error) {
    // If the server was lost, this may be the only copy of its last commits.
    if (!(error instanceof HoldfastError) && !job.signal.aborted) await storePiece()
    throw error
  }
}

/**
 * Remembers when the server was seen at two positions: its newest position, and an earlier position that is not stored
 * yet.
 */
function createLagTracker(firstLsn: bigint) {
  let newest = { lsn: firstLsn, at: new Date() }
  let awaited = newest
  let completeAt: string | undefined
  return {
    observe(lsn: bigint) {
      if (lsn >= newest.lsn) newest = { lsn, at: new Date() }
    },
    getServerLsn: () => newest.lsn,
    getCompleteAt(storedLsn: bigint) {
      if (storedLsn < awaited.lsn) return completeAt
      completeAt = (storedLsn < newest.lsn ? awaited : newest).at.toISOString()
      awaited = newest
      return completeAt
    },
  }
}

/** Returns a function that releases the stored WAL on the server, and ends a segment that has too many pieces. */
function createSlotKeeper(job: StreamJob, { segmentBytes }: StreamedServer) {
  let last = { segment: -1, at: 0 }
  return async ({ storedLsn, pieceCount }: SegmentWriter): Promise<void> => {
    const segment = segmentNumberAt(storedLsn, segmentBytes)
    if (performance.now() - last.at < (segment === last.segment ? SLOT_INTERVAL_MS : 1_000)) return
    last = { segment, at: performance.now() }

    const update = async (client: Client) => {
      // The slot keeps the segment of the last stored byte, which the next receiver compares.
      const { isCreated, warning } = await holdWal(client, job.slot, storedLsn - 1n)
      const dropped = `the slot ${job.slot} was dropped or invalidated. Patroni drops it unless it is a permanent slot: see holdfast doctor --all`
      job.onSlotChecked(isCreated ? dropped : warning)
      if (pieceCount >= MAX_PIECES) await client.query('select pg_switch_wal()')
    }
    // A server that is out of connections or shutting down still sends WAL.
    await withSession(job, update).catch((error: unknown) => {
      if (!hasErrorCode(error, 'SOURCE_UNREACHABLE') || !error.retryable)
        job.onSlotChecked(`cannot maintain the slot ${job.slot}: ${messageOf(error)}`)
    })
  }
}
