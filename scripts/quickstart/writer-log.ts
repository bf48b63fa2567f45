/**
 * Reads the log in which the simulated application (writer.ts) records the outcome of each write, and finds lost
 * writes.
 */
import { readFile } from 'node:fs/promises'
import { until } from '../../src/util/concurrency/wait.ts'

export interface WriteOutcomes {
  /** The time of each acknowledgement in epoch milliseconds, by the ID of the write. */
  acknowledged: Map<number, number>
  unknown: Set<number>
  failed: number
  /** The longest time between two consecutive acknowledged writes, of any client. */
  longestGapMs: number
}

/** Returns the outcomes logged between `from` and `to`, inclusive, in milliseconds since the epoch. */
export async function readWriterLog(file: string, from = 0, to = Number.MAX_SAFE_INTEGER): Promise<WriteOutcomes> {
  const outcomes: WriteOutcomes = { acknowledged: new Map(), unknown: new Set(), failed: 0, longestGapMs: 0 }
  let lastAcknowledgedAt: number | undefined
  const text = await readFile(file, 'utf8').catch(() => '')
  for (const line of text.slice(0, text.lastIndexOf('\n') + 1).split('\n')) {
    const [outcome, id, at] = line.split(' ')
    if (Number(at) < from || Number(at) > to) continue
    if (outcome === 'a') {
      outcomes.acknowledged.set(Number(id), Number(at))
      outcomes.longestGapMs = Math.max(outcomes.longestGapMs, Number(at) - (lastAcknowledgedAt ?? Number(at)))
      lastAcknowledgedAt = Number(at)
    } else if (outcome === 'u') outcomes.unknown.add(Number(id))
    else if (outcome === 'f') outcomes.failed += 1
  }
  return outcomes
}

/**
 * Waits until `count` writes have been acknowledged since `since` (milliseconds since the epoch). Returns the actual
 * number.
 */
export async function awaitWrites(file: string, since: number, count: number, timeoutMs = 120_000): Promise<number> {
  return until(
    async () => {
      const { acknowledged } = await readWriterLog(file, since)
      return acknowledged.size >= count ? acknowledged.size : false
    },
    { timeoutMs, everyMs: 250, label: `${count} acknowledged writes` },
  )
}

/** Returns the IDs of lost writes: the server acknowledged them, but they are not among the `present` rows. */
export function findMissingIds(acknowledged: WriteOutcomes['acknowledged'], present: Set<number>): number[] {
  return [...acknowledged.keys()].filter((id) => !present.has(id))
}
