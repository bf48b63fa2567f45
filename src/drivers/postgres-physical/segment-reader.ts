/** Downloads archived WAL segments, and lists their records with pg_waldump, in a sandbox. */
import { link, mkdir, open, realpath, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, hasErrorCode } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import {
  formatLsn,
  listContiguousRanges,
  parseLsn,
  segmentEnd,
  segmentName,
  segmentNameInHistory,
  segmentNumberBefore,
  type WalArchiveListing,
} from '../../core/wal/lsns.ts'
import type { PitrBase } from '../../core/wal/pitr-plan.ts'
import type { ResourceManager, WalRecordReader } from '../../driver-kit/capabilities.ts'
import { giveToPostgres, makePostgresFolder } from '../../postgres/instance/isolated-instance.ts'
import { parseRecord, planWaldumpRuns } from '../../postgres/replication/waldump.ts'
import { forEachConcurrently } from '../../util/concurrency/parallel.ts'
import { requireProgram } from '../../util/process/command.ts'
import { startChain } from '../../util/process/pipeline.ts'
import { sandboxedReader } from '../../util/process/sandbox.ts'

/** The archived WAL that follows a base backup. */
export interface ArchivedWal extends DriverContext {
  listing: WalArchiveListing
  timeline: number
  base: PitrBase
  /** Copies a segment to the path `to`. Returns false if the archive lacks the segment. */
  fetch(wal: string, to: string): Promise<boolean>
  /**
   * The directory for downloaded segments. Those around the last read remain there, so that replay does not download
   * them again.
   */
  walDir: string
  binDir: string
  osUser?: string
}

/** Maximum total size of the downloaded segments that are kept for replay. */
const MAX_KEPT_BYTES = 128 * 1024 * 1024
const CONCURRENT_DOWNLOADS = 4

/** Opens the unbroken WAL around the end of a base backup. */
export async function openSegmentReader(search: ArchivedWal): Promise<WalRecordReader> {
  const { listing, timeline, walDir, osUser } = search
  const { segmentBytes } = listing
  const nameOf = (number: number) => segmentNameInHistory(number, timeline, listing)
  const pathOf = (number: number) => join(walDir, nameOf(number))
  // The search must not read past a gap, nor into the zeros with which a streamed, incomplete segment is padded.
  const backupEnd = segmentNumberBefore(parseLsn(search.base.lsnStop), segmentBytes)
  const stored = listContiguousRanges(timeline, listing).find(({ last }) => last.number >= backupEnd)
  const walEnd = stored?.endLsn ?? 0n
  const kept: number[] = []
  await makePostgresFolder(walDir, osUser)

  async function download(number: number): Promise<boolean> {
    if (kept.includes(number)) return true
    if (segmentEnd(number - 1, segmentBytes) >= walEnd) return false
    search.signal.throwIfAborted()
    if (!(await search.fetch(nameOf(number), pathOf(number)))) return false
    await giveToPostgres(pathOf(number), osUser)
    kept.push(number)
    return true
  }

  const readRecords: WalRecordReader['readRecords'] = async ({ first, last }, managers, onLines) => {
    const numbers = listNumbers({ first, last })
    await forEachConcurrently(numbers, CONCURRENT_DOWNLOADS, download)
    if (!numbers.every((number) => kept.includes(number))) return false
    const bytes = numbers.length * segmentBytes
    const continued = await readContinuationBytes(pathOf(first))
    if (continued >= bytes) return true

    // The last record may continue in later segments. The margin covers their page headers.
    const start = segmentEnd(first - 1, segmentBytes)
    const next = segmentEnd(last, segmentBytes)
    const rest = (await download(last + 1)) ? await readContinuationBytes(pathOf(last + 1)) : 0
    let end = rest === 0 ? next : next + BigInt(Math.ceil(rest * 1.03) + 64)
    const files = new Map<string, string>()
    for (let each = first; each <= segmentNumberBefore(end, segmentBytes); each++)
      if (await download(each)) files.set(segmentName({ timeline, number: each }, segmentBytes), pathOf(each))
      else end = segmentEnd(each - 1, segmentBytes)
    if (end > walEnd) end = walEnd

    const isInRange = (line: string) => parseLsn(parseRecord(line)?.lsn ?? '0/0') < next
    try {
      for await (const lines of dumpRecords(search, managers, files, { start, end }))
        await onLines(lines.slice(0, lines.findLastIndex(isInRange) + 1))
    } catch (error) {
      if (!hasErrorCode(error, 'PROCESS_FAILED') || error.details['exitCode'] !== 1) throw error
      // No record starts in a segment that holds only the rest of a large record, or the rest of a 24-byte WAL switch.
      const mayBeEmpty = end < next || (continued > 0 && (continued < 24 || continued > 0.97 * bytes))
      if (mayBeEmpty && /could not find a valid record/.test(error.message)) return true
      const name = first === last ? `segment ${nameOf(first)}` : `from ${nameOf(first)} to ${nameOf(last)}`
      throw errors.integrity(`Cannot read the archived WAL ${name}: ${error.details['stderr']}`, {
        object: nameOf(first),
      })
    }
    return true
  }

  /** Keeps the segments around the last range, which the next call needs. */
  async function limitKeptSegments(around: number): Promise<void> {
    kept.sort((a, b) => Math.abs(b - around) - Math.abs(a - around))
    while (kept.length > Math.max(2, MAX_KEPT_BYTES / segmentBytes)) await rm(pathOf(kept.shift() as number))
  }
  return {
    segmentBytes,
    nameOf,
    first: stored?.first.number ?? backupEnd,
    last: stored?.last.number ?? backupEnd,
    async readRecords(range, managers, onLines) {
      // The call for that range repeats a failed download, and reports it.
      const ahead = forEachConcurrently(range.next ? listNumbers(range.next) : [], CONCURRENT_DOWNLOADS, download)
      const settled = ahead.catch(() => {})
      return readRecords(range, managers, onLines).finally(() => settled.then(() => limitKeptSegments(range.first)))
    },
  }
}

const listNumbers = ({ first, last }: { first: number; last: number }): number[] =>
  Array.from({ length: last - first + 1 }, (_, index) => first + index)

/**
 * Returns how many bytes of a record from an earlier segment remain at the start of a segment (`xlp_rem_len` of its
 * first page).
 */
async function readContinuationBytes(file: string): Promise<number> {
  const handle = await open(file)
  const { buffer } = await handle.read(Buffer.alloc(4), 0, 4, 16).finally(() => handle.close())
  return buffer.readUInt32LE()
}

/**
 * Yields the lines of pg_waldump for `files`, which maps link names to segments. pg_waldump reads only files that are
 * named after one timeline.
 */
async function* dumpRecords(
  { walDir, binDir, timeline, signal }: ArchivedWal,
  managers: readonly ResourceManager[],
  files: Map<string, string>,
  { start, end }: { start: bigint; end: bigint },
): AsyncGenerator<string[]> {
  const links = `${await realpath(walDir)}-links`
  const program = await realpath(requireProgram({ program: join(binDir, 'pg_waldump') }))
  const range = ['-p', links, '-t', String(timeline), '-s', formatLsn(start), '-e', formatLsn(end)]
  await mkdir(links)
  try {
    for (const [name, file] of files) await link(file, join(links, name))
    for (const { args, env, readLines } of await planWaldumpRuns(program, managers)) {
      const chain = startChain([await sandboxedReader({ program, args: [...args, ...range], env }, links)], { signal })
      try {
        yield* readLines(chain.stdout)
      } finally {
        await chain.stop()
      }
    }
  } finally {
    await rm(links, { recursive: true })
  }
}
