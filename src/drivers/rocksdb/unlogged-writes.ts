/**
 * Looks for signs that an open store has writes only in its program's memory, where a checkpoint from `ldb` cannot
 * reach them.
 */
import { join } from 'node:path'
import { createInterface } from 'node:readline'
import { errors } from '../../core/errors.ts'
import type { OmissionReason } from '../../core/points/omissions.ts'
import { startChain } from '../../util/process/pipeline.ts'
import { noteProgress } from '../../util/concurrency/watchdog.ts'
import type { RocksdbJob } from './config.ts'
import { listWalFiles, readOption } from './wal.ts'

/** The evidence that a program does not write everything to its WAL at once. */
export type UnloggedWritesSign = 'empty-wal' | 'sequence-gap'

const SIGNS: Record<UnloggedWritesSign, string> = {
  'empty-wal': 'the store is open and its WAL is empty, so its program either is idle or sets disableWAL',
  'sequence-gap': 'the WAL skips sequence numbers, as it does if some writes set disableWAL',
}
const ADVICE = "Set checkpoint.command to the store's own command, which flushes them"

export const describeUnloggedWrites = (sign: UnloggedWritesSign): string =>
  `the backup may lack the writes since the last flush, up to whole column families: ${SIGNS[sign]}. ${ADVICE}`

/** A column family may be empty for good reason, so this omission does not degrade the backup. */
export const EMPTY_FAMILY: OmissionReason = {
  id: 'unlogged-writes',
  cause: 'unsupported',
  reason: 'any writes with disableWAL to column families that are empty in the checkpoint',
  next: ADVICE,
}

/** Throws SOURCE_UNFIT if the store's program buffers its WAL. */
export async function refuseManualWalFlush(path: string): Promise<void> {
  if ((await readOption(path, 'manual_wal_flush')) !== 'true') return
  throw errors.sourceUnfit(
    `Cannot back up ${path} with ldb: the store sets manual_wal_flush, so its newest writes are only in memory`,
    {
      object: path,
      next: "set checkpoint.command to the store's own command",
    },
  )
}

/** Inspects the WAL in the checkpoint of an open store. Returns undefined if it shows no sign. */
export async function findUnloggedWritesSign(
  job: RocksdbJob,
  checkpoint: string,
): Promise<UnloggedWritesSign | undefined> {
  // With two-phase commit, a transaction takes its sequence numbers later than it is logged.
  const allowsGaps = (await readOption(checkpoint, 'allow_2pc')) === 'true'
  let hasWrites = false
  for (const name of await listWalFiles(checkpoint)) {
    const { batches, hasGap } = await scanWal(job, join(checkpoint, name))
    if (hasGap && !allowsGaps) return 'sequence-gap'
    hasWrites ||= batches > 0
  }
  return hasWrites ? undefined : 'empty-wal'
}

/**
 * Counts the batches that have writes. Each line of `ldb dump_wal` begins with a batch's first sequence number and its
 * number of writes.
 */
async function scanWal({ config, signal }: RocksdbJob, file: string): Promise<{ batches: number; hasGap: boolean }> {
  const chain = startChain([{ program: config.programs.ldb, args: ['dump_wal', `--walfile=${file}`] }], {
    accept: [0, 1],
    signal,
  })
  const result = { batches: 0, hasGap: false }
  let expected: bigint | undefined
  for await (const line of createInterface(chain.stdout)) {
    noteProgress()
    const [, first, count] = /^(\d+),(\d+),/.exec(line) ?? []
    if (first === undefined || count === undefined || count === '0') continue
    result.batches += 1
    result.hasGap ||= expected !== undefined && BigInt(first) > expected
    expected = BigInt(first) + BigInt(count)
  }
  await chain.done
  return result
}
