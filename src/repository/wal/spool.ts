/**
 * Lets `wal push` and `wal fetch` work ahead of PostgreSQL, which asks for one segment at a time.
 *
 * After its own segment, a command transfers the following ones concurrently, and leaves a receipt for each in a spool
 * directory. The launcher (scripts/holdfast) answers the next calls from these receipts, without starting Node.
 *
 * The spool is among PostgreSQL's temporary files, which backups skip and a restart deletes. No process stays behind,
 * because a postmaster that is process 1 of a container would become its parent, and treat its failure as a crash.
 */
import { mkdir, readdir, rm, stat, writeFile } from 'node:fs/promises'
import { basename, dirname, join, resolve } from 'node:path'
import { parseSegmentName, segmentName } from '../../core/wal/lsns.ts'
import { forEachConcurrently } from '../../util/concurrency/parallel.ts'
import { readFreeBytes } from '../../util/filesystem/free-space.ts'
import { run } from '../../util/process/run.ts'
import { findClusterWalRecord } from './clusters.ts'
import { writeVerifiedFile } from './fetch.ts'
import { type FetchableWalArchive, parseWalName, type WalRecord } from './layout.ts'
import { pushWalInOrder, WAL_CONCURRENCY, type WritableWalArchive } from './push.ts'

const MAX_SEGMENTS = 64
const MAX_SPOOL_BYTES = 512 * 1024 * 1024
const MAX_SHARE_OF_FREE_SPACE = 0.1
/** PostgreSQL sees no progress while a command works ahead. This is well below the limit for a stalled archiver. */
const MAX_AHEAD_MS = 30_000
/** If one segment takes longer, the bandwidth is the limit, and concurrent transfers would not finish in time. */
const MAX_SEGMENT_MS = MAX_AHEAD_MS / WAL_CONCURRENCY

/** The spool of one command. */
export interface WalSpool {
  dir: string
  /** The command's words that a later call must repeat. */
  call: string
  configFile: string
  openedAt: number
}

/**
 * Empties the spool that the launcher has named in the environment. Returns undefined if there is none, such as for
 * a command that runs outside a data directory.
 */
export async function openWalSpool(configFile: string): Promise<WalSpool | undefined> {
  const { HOLDFAST_WAL_SPOOL: dir, HOLDFAST_WAL_CALL: call } = process.env
  if (!call || !dir?.startsWith('base/pgsql_tmp/pgsql_tmp_holdfast_')) return undefined
  // A recovery ends with a request for a history file, so this also removes the segments beyond its target.
  return rm(dir, { recursive: true, force: true }).then(
    () => ({ dir, call, configFile, openedAt: performance.now() }),
    () => undefined,
  )
}

/** Archives the segments that PostgreSQL has marked as ready after the archived file `path`. Never throws. */
export function pushAhead(spool: WalSpool, archive: WritableWalArchive, path: string, stop: AbortSignal) {
  return workAhead(spool, stop, async (signal) => {
    const paths = (await readdir(join(dirname(path), 'archive_status')))
      .flatMap((entry) => /^([0-9A-F]{24})\.ready$/.exec(entry)?.[1] ?? [])
      .filter((name) => name > basename(path))
      .sort()
      .slice(0, MAX_SEGMENTS)
      .map((name) => join(dirname(path), name))
    if (paths.length === 0 || parseWalName(basename(path)).kind !== 'segment') return

    // The receipts describe the files before they are read, so any later change makes a receipt invalid.
    const writeReceipt = await prepareReceipts(spool, paths)
    await pushWalInOrder(archive, paths, { signal, onArchived: writeReceipt })
  })
}

/** Downloads the segments that follow the segment that was fetched to `destination`. Never throws. */
export function fetchAhead(
  spool: WalSpool,
  archive: FetchableWalArchive,
  { name, systemId, artifact, destination }: WalRecord & { destination: string },
  stop: AbortSignal,
) {
  return workAhead(spool, stop, async (signal) => {
    const segmentBytes = artifact.plainBytes
    const fetched = parseSegmentName(name, segmentBytes)
    // That destination is pg_rewind's. It reads backwards, and fails if files appear in the data directory.
    if (!fetched || resolve(destination) === resolve('pg_wal', name)) return
    const getName = (offset: number) => segmentName({ ...fetched, number: fetched.number + offset }, segmentBytes)
    // A standby is usually at the end of the archive.
    if (!(await findClusterWalRecord(archive, getName(1), systemId))) return

    const bytes = Math.min(MAX_SPOOL_BYTES, MAX_SHARE_OF_FREE_SPACE * (await readFreeBytes('base')))
    const length = Math.min(MAX_SEGMENTS, Math.floor(bytes / segmentBytes))
    const names = Array.from({ length }, (_, index) => getName(index + 1))
    const writeReceipt = await prepareReceipts(spool, [])
    let hasEnded = false
    await forEachConcurrently(names, WAL_CONCURRENCY, async (next) => {
      const record = hasEnded ? undefined : await findClusterWalRecord(archive, next, systemId)
      hasEnded ||= !record
      if (!record) return
      // No fsync is needed: PostgreSQL syncs a restored segment, and deletes the spool after a crash.
      await writeVerifiedFile(archive, [{ record, from: 0 }], join(spool.dir, next), { signal, isDurable: false })
      await writeReceipt(next)
    })
  })
}

/** Ignores errors. A segment that fails gets no receipt, so PostgreSQL's own call for it reports the error. */
async function workAhead(spool: WalSpool, stop: AbortSignal, work: (signal: AbortSignal) => Promise<void>) {
  if (performance.now() - spool.openedAt > MAX_SEGMENT_MS) return
  const timeout = new AbortController()
  const timer = setTimeout(() => timeout.abort(), MAX_AHEAD_MS)
  await work(AbortSignal.any([stop, timeout.signal])).catch(() => {})
  clearTimeout(timer)
}

/**
 * Creates the spool, and returns a function that writes the receipt of a segment. A receipt has three lines: the call,
 * the path of the configuration, and the state of the configuration and, for one of `paths`, of that file.
 */
async function prepareReceipts({ dir, call, configFile }: WalSpool, paths: string[]) {
  // The launcher runs the same command. Every write to a file changes its ctime, which no program can set back.
  const { stdout } = await run({
    program: 'stat',
    args: ['-L', '-c', '%d:%i:%s:%.9Z', '--', configFile, ...paths],
    env: { LC_ALL: 'C' },
  })
  const [config, ...files] = stdout.trim().split('\n')
  await mkdir(dir, { recursive: true, mode: (await stat('base')).mode })
  return (path: string) => {
    const state = [config, files[paths.indexOf(path)]].join(' ').trim()
    return writeFile(join(dir, `${basename(path)}.done`), `${call}\n${configFile}\n${state}\n`, { mode: 0o600 })
  }
}
