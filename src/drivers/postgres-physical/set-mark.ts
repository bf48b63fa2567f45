import type { DriverContext } from '../driver.ts'
import { withClient } from '../postgres-common/connect.ts'
import { type BackupRestorePoint, createRestorePointWithBarrier, createRestorePointWithoutBarrier } from './barrier.ts'

export interface RestorePointSetup {
  connection: string
  barrier: boolean
  binDir: string
}

/**
 * Runs a checkpoint if the control file still names the previous timeline, as it does right after a promotion. A backup program that reads
 * the control file would otherwise refuse to run.
 */
export async function checkpointAfterPromotion(connection: string): Promise<void> {
  await withClient(connection, {}, async (client) => {
    const { rows } = await client.query<{ behind: boolean }>(
      "select not pg_is_in_recovery() and timeline_id <> ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int as behind from pg_control_checkpoint()",
    )
    if (rows[0]?.behind) await client.query('checkpoint')
  })
}

/**
 * Writes the restore point for the recovery point `id`, behind a barrier if configured. If the barrier fails, writes a plain restore point
 * and adds a warning.
 *
 * @param isRetry - True if an earlier attempt may have written the restore point. A new name is used then, because replay stops at the
 *   first restore point with a given name.
 */
export async function createBackupRestorePoint(
  setup: RestorePointSetup,
  { signal, onProgress }: DriverContext,
  id: string,
  isRetry: boolean,
): Promise<BackupRestorePoint> {
  const options = {
    name: isRetry ? `holdfast_${id}_${Date.now().toString(36)}` : `holdfast_${id}`,
    signal,
    binDir: setup.binDir,
    onProgress: () => onProgress({ phase: 'contents' }),
  }
  if (!setup.barrier) return createRestorePointWithoutBarrier(setup.connection, options)
  const behind = await createRestorePointWithBarrier(setup.connection, options)
  if (!('refused' in behind)) return behind
  const mark = await createRestorePointWithoutBarrier(setup.connection, options)
  return {
    ...mark,
    warnings: [...mark.warnings, `Cannot take the lock of barrier: true, so a verification cannot compare the contents: ${behind.refused}`],
  }
}

/**
 * Returns the lowest transaction ID above all completed transactions (`xmax` of the current snapshot). Call it after the backup has ended.
 */
export async function readNextXid(connection: string): Promise<string> {
  return withClient(connection, {}, async (client) => {
    const { rows } = await client.query<{ xid: string }>('select pg_snapshot_xmax(pg_current_snapshot())::text as xid')
    return (rows[0] as { xid: string }).xid
  })
}
