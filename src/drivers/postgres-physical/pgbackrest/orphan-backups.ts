/**
 * Removes pgBackRest backups that never became a recovery point because their run failed, was cancelled or was killed.
 *
 * Otherwise such a backup would never expire, its WAL would be retained, and later incremental backups would depend on it.
 */
import { HoldfastError } from '../../../core/errors.ts'
import { until } from '../../../process/wait.ts'
import type { DriverContext } from '../../../core/progress.ts'
import type { BackupType, EngineBackup, PhysicalEngine } from '../engine.ts'

/** How long to wait for the pgBackRest process of a killed attempt. Shorter than the timeout of the clean-up activity. */
const ENGINE_BUSY_TIMEOUT_MS = 240_000

/**
 * Removes the backups taken for `id`, except those in `published`. A backup that cannot be removed yet, such as the last full backup, is
 * marked for later removal.
 */
export async function discardBackups(
  engine: PhysicalEngine,
  context: DriverContext,
  id: string,
  published: readonly string[],
): Promise<void> {
  const isIdle = async () => {
    context.onProgress({ phase: 'wait for the engine' })
    return !(await engine.info()).busy
  }
  await until(isIdle, {
    timeoutMs: ENGINE_BUSY_TIMEOUT_MS,
    everyMs: 500,
    what: `the backup of stanza ${engine.stanza} that is running`,
    signal: context.signal,
  })
  const { backups } = await engine.info()
  const orphans = backups.filter((backup) => backup.pointId === id && !published.includes(backup.label))
  for (const { label } of orphans) if (!(await tryExpire(engine, label))) await engine.giveUp(label)
}

/** Removes the backups that were marked as orphaned. Returns a warning for each backup that still cannot be removed. */
export async function removeOrphanBackups(engine: PhysicalEngine): Promise<string[]> {
  const warnings: string[] = []
  const { backups } = await engine.info()
  for (const { label } of backups.filter(({ givenUp }) => givenUp))
    if (!(await tryExpire(engine, label))) warnings.push(`the backup ${label} belongs to no recovery point, but pgBackRest still needs it`)
  return warnings
}

async function tryExpire(engine: PhysicalEngine, label: string): Promise<boolean> {
  try {
    await engine.expire(label)
    return true
  } catch (error) {
    if (error instanceof HoldfastError && error.code === 'POINT_PROTECTED') return false
    throw error
  }
}

/**
 * Returns the backup type to request. Falls back to a full backup if the base has no recovery point, because nothing protects such a base
 * and the new recovery point would be lost with it.
 */
export function selectBackupType(
  backups: readonly EngineBackup[],
  requested: BackupType,
  known: readonly string[] | undefined,
): { type: BackupType; warning?: string } {
  const base = backups.findLast(({ type }) => requested === 'incremental' || type === 'full')
  if (requested === 'full' || !known || !base) return { type: requested }
  const unreferenced = [...base.needs, base.label].find((label) => !known.includes(label))
  if (unreferenced === undefined) return { type: requested }
  const warning = `a full backup was taken instead of ${requested}, which would depend on ${unreferenced}, a backup without a recovery point of this source`
  return { type: 'full', warning }
}
