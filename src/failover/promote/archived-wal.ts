/**
 * Lets a standby catch up from a streamed archive before an unplanned promotion. The segments go straight into its
 * `pg_wal`, which PostgreSQL reads before it ends the recovery. A `restore_command` would not do: PostgreSQL prefers an
 * archived file to its own, even if that is a shorter, padded segment.
 */
import { constants, ftruncateSync, linkSync, writeSync } from 'node:fs'
import { open, readFile, rm } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import type { ArchiveCatchUp } from '../../contract/failover.ts'
import { messageOf } from '../../core/errors.ts'
import {
  formatLsn,
  listContiguousRanges,
  parseLsn,
  segmentEnd,
  segmentNameInHistory,
  segmentNumberAt,
} from '../../core/wal/lsns.ts'
import type { ArchiveReader } from '../../driver-kit/capabilities.ts'
import { queryValue } from '../../postgres/connection/client.ts'
import { giveToPostgres } from '../../postgres/instance/isolated-instance.ts'
import { syncFolder } from '../../util/filesystem/durable-files.ts'
import { requireFreeSpace } from '../../util/filesystem/free-space.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
import { sendSignal } from '../../util/process/procfs.ts'
import { readFollowedTimeline } from '../followed-timeline.ts'
import { listSitePids, querySite, readPosition, type Site, withSite } from '../site.ts'
import { listOrphanedTempDirs, nameProcessTempDir } from '../../util/filesystem/process-temp-dir.ts'

/** Clients wait for both. A repository that is silent costs only the first. */
const LISTING_TIMEOUT_MS = 5_000
const CATCH_UP_TIMEOUT_MS = 30_000
/** The replay needs room too. */
const MIN_FREE_SEGMENTS = 16

/** Rejects after `timeoutMs`. A request to a silent disk cannot be cancelled, so `work` is abandoned. */
function abandonAfter<T>(timeoutMs: number, reason: string, work: Promise<T>): Promise<T> {
  const { promise, reject } = Promise.withResolvers<never>()
  const timer = setTimeout(() => reject(new Error(`${reason} within ${timeoutMs / 1000} s`)), timeoutMs)
  return Promise.race([work, promise]).finally(() => clearTimeout(timer))
}

/**
 * Finds the archived WAL of `timeline` beyond the position `lsn`.
 *
 * @returns `range`, the unbroken WAL that continues there, if any. `hasMore` is true if any later WAL is archived.
 * @throws If the archive cannot be listed within five seconds.
 */
export async function findWalBeyond(archive: ArchiveReader, { timeline, lsn }: { timeline: number; lsn: string }) {
  const listing = await abandonAfter(LISTING_TIMEOUT_MS, 'the repository did not answer', archive.list())
  const later = listContiguousRanges(timeline, listing).filter(({ endLsn }) => endLsn > parseLsn(lsn))
  const range = later.find(({ first }) => first.number <= segmentNumberAt(parseLsn(lsn), listing.segmentBytes))
  return { listing, range, hasMore: later.length > 0 }
}

const OWN_END_SQL =
  'select greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn())::text where pg_is_in_recovery()'

/**
 * Adds the archived WAL beyond its own to a standby whose primary is fenced, and starts its replay. Takes at most 30
 * seconds. Idempotent. If the archive fails, the standby keeps the segments that it has got, and the result says why.
 */
export async function catchUpFromArchive(standby: Site, archive: ArchiveReader): Promise<ArchiveCatchUp> {
  const ownEnd = await withSite(standby, (client) => queryValue<string | undefined>(client, OWN_END_SQL))
  if (ownEnd === undefined) return { bytes: 0, problem: `${standby.name} is not a standby` }

  const stopped = new AbortController()
  const signal = AbortSignal.any([stopped.signal, standby.signal ?? stopped.signal])
  let endLsn = parseLsn(ownEnd)
  const copy = async () => {
    for await (const lsn of copySegments({ ...standby, signal }, archive, ownEnd)) endLsn = lsn
  }
  const problem = await abandonAfter(CATCH_UP_TIMEOUT_MS, 'the WAL did not arrive', copy()).then(
    () => undefined,
    messageOf,
  )
  stopped.abort()

  const bytes = Number(endLsn - parseLsn(ownEnd))
  if (bytes > 0) await resumeReplay(standby)
  return { bytes, endLsn: formatLsn(endLsn), problem }
}

/** Yields the end of the standby's WAL after each segment. */
async function* copySegments(standby: Site, archive: ArchiveReader, ownEnd: string): AsyncGenerator<bigint> {
  const walDir = join(standby.dataDir, 'pg_wal')
  const reported = await withSite(standby, readPosition)
  const timeline = await readFollowedTimeline(standby, reported.timeline, reported.lsn ?? undefined)
  const { listing, range } = await findWalBeyond(archive, { timeline, lsn: ownEnd })
  const { segmentBytes } = listing

  // A killed attempt leaves its download behind.
  for (const path of await listOrphanedTempDirs(walDir)) await rm(path, { force: true })

  for (let number = segmentNumberAt(parseLsn(ownEnd), segmentBytes); range && number <= range.last.number; number++) {
    const segment = segmentNameInHistory(number, timeline, listing)
    const start = segmentEnd(number - 1, segmentBytes)
    const archivedBytes = Math.min(segmentBytes, Number(range.endLsn - start))
    const download = nameProcessTempDir('download', walDir)
    await requireFreeSpace(walDir, MIN_FREE_SEGMENTS * segmentBytes, `fetch ${segment}`)
    try {
      if (!(await archive.fetch(segment, download))) throw new Error(`the archive has lost ${segment}`)
      const lengths = { own: Math.max(0, Number(parseLsn(ownEnd) - start)), archived: archivedBytes }
      await extendSegment(standby, { download, segment }, lengths)
    } finally {
      await rm(download, { force: true })
    }
    yield start + BigInt(archivedBytes)
  }
}

/**
 * Adds the bytes of a download that the standby's segment lacks. A standby that was restarted may have more WAL than it
 * reports.
 *
 * An existing file is written in place, as by a WAL receiver. The WAL senders of the standby keep it open, and would send
 * their replicas the old content of a replaced file. The standby's own bytes are never written, so an interruption
 * leaves at worst an incomplete last record, which PostgreSQL takes for the end of the WAL.
 *
 * @param lengths - The length of the segment in bytes, as reported by the standby and as stored in the archive.
 */
async function extendSegment(
  standby: Site,
  { download, segment }: { download: string; segment: string },
  lengths: { own: number; archived: number },
): Promise<void> {
  const path = join(standby.dataDir, 'pg_wal', segment)
  // A worker that runs as root must not write through a link that the server's user has made.
  const file = await open(path, constants.O_RDWR | constants.O_NOFOLLOW).catch(ifMissing(undefined))
  if (!file) return addSegment(standby, download, path)
  try {
    const [own, archived] = await Promise.all([file.readFile(), readFile(download)])
    const isEqualUpTo = (bytes: number) => own.subarray(0, bytes).equals(archived.subarray(0, bytes))
    if (!isEqualUpTo(lengths.own)) throw new Error(`the archive and ${standby.name} have different WAL in ${segment}`)

    // Nothing may change after the timeout, because the promotion follows. So the writes are synchronous.
    standby.signal?.throwIfAborted()
    if (own.length < archived.length) ftruncateSync(file.fd, archived.length)
    let offset = isEqualUpTo(lengths.archived) ? lengths.archived : lengths.own
    while (offset < lengths.archived) offset += writeSync(file.fd, archived, offset, lengths.archived - offset, offset)
    await file.sync()
  } finally {
    await file.close()
  }
}

/** Installs a download as a new segment. Unlike a rename, the link fails if the server has created that file meanwhile. */
async function addSegment({ osUser, signal }: Site, download: string, path: string): Promise<void> {
  await giveToPostgres(download, osUser)
  const file = await open(download)
  await file.sync().finally(() => file.close())
  signal?.throwIfAborted()
  linkSync(download, path)
  await syncFolder(dirname(path))
}

/** A standby reads `pg_wal` again when its WAL receiver ends, or when a reload interrupts its pause between attempts. */
async function resumeReplay(standby: Site): Promise<void> {
  for (const pid of await listSitePids(standby)) {
    const title = await readFile(`/proc/${pid}/cmdline`, 'utf8').catch(() => '')
    if (/^postgres: (\S+: )?walreceiver( |\0|$)/.test(title)) sendSignal(pid, 'SIGTERM')
  }
  // Without that privilege, the promotion replays the WAL.
  await querySite(standby, 'select pg_reload_conf()').catch(() => {})
}
