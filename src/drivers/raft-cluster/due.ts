/** Whether so many entries came since the newest point that it is time for another one. */
import type { Manifest } from '../../core/records.ts'
import type { DriverContext, Due } from '../driver.ts'
import { leaderOf } from './cluster.ts'
import type { RaftClusterConfig } from './config.ts'
import { fact } from './parts.ts'

/** Reports whether at least `every.entries` entries were written since the newest recovery point. */
export async function isDue(config: RaftClusterConfig, { signal }: DriverContext, newest: Manifest | undefined): Promise<Due> {
  const every = config.every?.entries
  if (every === undefined) return { due: false, detail: 'the source has no every.entries' }
  if (!newest) return { due: true, detail: 'there is no recovery point yet' }
  const { metrics } = await leaderOf(config, signal)
  const before = Number(fact(newest, 'snapshot', 'entries at most') ?? 0)
  const came = metrics.totalEntries - before
  const detail = `${came} entries since ${newest.id}, of ${every}`
  // A lower count means that the cluster was restored, so no recovery point covers its new history.
  return { due: came >= every || came < 0, detail }
}
