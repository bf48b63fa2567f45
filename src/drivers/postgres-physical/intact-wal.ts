/** Recovers up to damaged WAL that no check has marked yet. Writes nothing to the repository. */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { amendError, HoldfastError, hasErrorCode, isIntegrityError } from '../../core/errors.ts'
import { roundUpToMillisecond } from '../../core/time/round-up.ts'
import { parseLsn, segmentNumberAt } from '../../core/wal/lsns.ts'
import { firstTimeAfter } from '../../core/wal/pitr-plan.ts'
import type { ReplayStopTarget } from '../../driver-kit/job.ts'
import { giveToPostgres } from '../../postgres/instance/isolated-instance.ts'
import { parseRecord, parseTransactionRecord } from '../../postgres/replication/waldump.ts'
import { isUnusableCopy } from '../../repository/wal/lost-files.ts'
import { createProcessTempDir } from '../../util/filesystem/process-temp-dir.ts'
import type { InstanceDirs, WalArchive } from './engine.ts'
import { type ArchivedWal, openSegmentReader } from './segment-reader.ts'
import { findTimeStop } from './time-target.ts'

/** The WAL that follows a base backup. `archive` delivers the segments of `listing`. */
export type WalAfterBackup = Omit<ArchivedWal, 'fetch'> & { archive: WalArchive }

/**
 * Calls `read`. If it finds a damaged segment, calls it again with the WAL before the damage.
 *
 * @returns The result of `read`, the WAL that it has used, and in `damage` the error of the earliest damage.
 */
async function readIntactWal<T>(
  all: WalAfterBackup,
  restored: InstanceDirs | undefined,
  read: (wal: ArchivedWal, damage: HoldfastError | undefined) => Promise<T>,
) {
  let wal = all
  let damage: HoldfastError | undefined
  for (;;) {
    const { archive, listing } = wal
    const failedFetches = new Map<unknown, string>()
    const fetch = (name: string, to: string) =>
      archive.archiveGet(name, to, restored).catch((error: unknown) => {
        failedFetches.set(error, name)
        throw error
      })
    try {
      return { result: await read({ ...wal, fetch }, damage), wal, damage }
    } catch (error) {
      if (!(error instanceof HoldfastError) || error === damage || !isUnusableCopy(error)) throw error
      // The error of pg_waldump names its segment.
      const name = failedFetches.get(error) ?? (isIntegrityError(error) ? error.object : undefined)
      const segment = listing.segments.find((listed) => listed.wal === name)
      if (!segment) throw error
      damage = error
      wal = await omitDamage(wal, segment)
    }
  }
}

/** Shortens a segment to its intact pieces, or removes it. The WAL then ends there. */
async function omitDamage(wal: WalAfterBackup, damaged: WalAfterBackup['listing']['segments'][number]) {
  const { archive, listing } = wal
  const start = await archive.openIntactStart?.(damaged.wal)
  const isShorter = start !== undefined && start.bytes < (damaged.endOffset ?? 0)
  // The later segments are of no use, and may be damaged too. A name starts with eight digits for the timeline.
  const others = listing.segments.filter(
    (segment) => segment !== damaged && segment.wal.slice(8) <= damaged.wal.slice(8),
  )
  const archiveGet: WalArchive['archiveGet'] = async (name, to, restored) =>
    name === damaged.wal ? isShorter && start.fetch(to).then(() => true) : archive.archiveGet(name, to, restored)
  return {
    ...wal,
    listing: { ...listing, segments: isShorter ? [...others, { ...damaged, endOffset: start.bytes }] : others },
    archive: { ...archive, archiveGet },
  }
}

/**
 * Like `findTimeStop`, but damage after the target does no harm. The replay must use the returned `wal`.
 *
 * @throws The error of the damaged file, if the WAL before it does not reach the target. The first moment after the
 *   backup is exempt, if the target accepts an earlier end: no earlier target leads to the data of that backup.
 */
export function findIntactTimeStop(wal: WalAfterBackup, restored: InstanceDirs, target: ReplayStopTarget) {
  const isFirstMoment = Date.parse(target.time ?? '') <= Date.parse(firstTimeAfter(wal.base.stoppedAt))
  return readIntactWal(wal, restored, (intact, damage) =>
    findTimeStop(intact, damage && !isFirstMoment ? { ...target, acceptsEarlierEnd: false } : target).catch(
      (error: unknown) => {
        throw damage && hasErrorCode(error, 'TARGET_NOT_REACHED') ? damage : error
      },
    ),
  )
}

/**
 * Returns the error of a failed replay. If the WAL is damaged before the target, `details.lastIntactAt` has the time
 * (ISO 8601) of the last intact transaction, or else the first moment after the backup. Reads all WAL up to the damage,
 * because the replay may have failed at later damage.
 */
export async function addLastIntactMoment(
  error: unknown,
  wal: WalAfterBackup,
  { time, acceptsEarlierEnd }: ReplayStopTarget,
) {
  if (!(error instanceof HoldfastError) || !(isUnusableCopy(error) || error.code === 'TARGET_NOT_REACHED')) return error
  const backupEnd = parseLsn(wal.base.lsnStop)
  let number = segmentNumberAt(backupEnd, wal.listing.segmentBytes)
  let newest = ''
  const isTargetReached = () => newest !== '' && Date.parse(roundUpToMillisecond(newest)) >= Date.parse(time ?? '')
  const onLines = (lines: string[]) => {
    for (const record of lines.map(parseRecord)) {
      const transaction = record && parseTransactionRecord(record)
      if (transaction && transaction.lsn >= backupEnd && transaction.time > newest) newest = transaction.time
    }
  }
  const scan = async (intact: ArchivedWal) => {
    const { nameOf, readRecords } = await openSegmentReader(intact)
    for (; !isTargetReached(); number++) {
      wal.onProgress({ phase: `look for damage in ${nameOf(number)}` })
      if (!(await readRecords({ first: number, last: number }, ['Transaction'], onLines))) return
    }
  }

  // The directories of the restored instance are untrusted once it has run.
  const dir = await createProcessTempDir('wal')
  const found = await giveToPostgres(dir, wal.osUser)
    .then(() => readIntactWal({ ...wal, walDir: join(dir, 'wal') }, undefined, scan))
    .catch(() => wal.signal.throwIfAborted())
    .finally(() => rm(dir, { recursive: true, force: true }))
  if (!found?.damage || isTargetReached()) return error

  // A restore refuses a time in the second in which its backup ended.
  const firstMoment = firstTimeAfter(wal.base.stoppedAt)
  const hasIntactCommit = newest !== '' && roundUpToMillisecond(newest) >= firstMoment
  if (!hasIntactCommit && !(acceptsEarlierEnd && Date.parse(time ?? '') > Date.parse(firstMoment))) return error
  const lastIntactAt = hasIntactCommit ? roundUpToMillisecond(newest) : firstMoment
  return amendError(error, {
    message: `the WAL is damaged after ${hasIntactCommit ? lastIntactAt : 'its base backup'}: ${found.damage.message}`,
    next: `for the last intact moment, restore with --time ${lastIntactAt}`,
    details: { ...error.details, lastIntactAt },
  })
}
