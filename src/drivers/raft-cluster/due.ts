/** Whether so many entries came since the newest point that it is time for another one. */
import type { Manifest } from '../../core/records.ts'
import type { DriverContext, BackupDueResult } from '../driver.ts'
import { waitForLeader } from './cluster.ts'
import type { RaftClusterConfig } from './config.ts'
import { getInventoryValue } from './parts.ts'

/** Reports whether at least `every.entries` entries were written since the newest recovery point. */
export async function checkBackupDue(
  config: RaftClusterConfig,
  { signal }: DriverContext,
  newest: Manifest | undefined,
): Promise<BackupDueResult> {
  const every = config.every?.entries
  if (every === undefined) return { due: false, detail: 'the source has no every.entries' }
  if (!newest) return { due: true, detail: 'there is no recovery point yet' }
  const { metrics } = await waitForLeader(config, signal)
  const before = Number(getInventoryValue(newest, 'snapshot', 'entries at most') ?? 0)
  const newEntries = metrics.totalEntries - before
  const detail = `${newEntries} entries since ${newest.id}, of ${every}`
  // A lower count means that the cluster was restored, so no recovery point covers its new history.
  return { due: newEntries >= every || newEntries < 0, detail }
}
