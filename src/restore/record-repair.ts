/**
 * Records a restore in place, a copy-back or the promotion of a warm standby in the repositories. Nothing else in the
 * catalog shows them.
 */
import { getSourceConfig, listSourceRepositories } from '../config/lookup.ts'
import type { Config } from '../config/schema.ts'
import { messageOf } from '../core/errors.ts'
import type { Repair } from '../core/records/repair.ts'
import { getHistoryTime, type Manifest, type Hold } from '../core/records/schemas.ts'
import { isFutureDated, newestFirst } from '../core/points/selection-rules.ts'
import type { Warning } from '../core/warnings.ts'
import type { DriverRestoreOptions } from '../driver-kit/job.ts'
import type { Catalog } from '../repository/catalog/catalog.ts'
import { withRepositoryTimeout } from '../config/select-readable-replica.ts'
import { isRegularBackup } from '../core/points/ids.ts'
import { selectsParts } from '../driver-kit/requested-paths.ts'

interface Repositories {
  config: Config
  catalog(repository: string, options?: { isPresent: boolean }): Promise<Catalog>
}

/** Describes a restore in place as a repair. Only a restore of everything makes the later recovery points obsolete. */
export function toRepair(
  manifest: Pick<Manifest, 'id' | 'createdAt'> & Partial<Manifest>,
  options: DriverRestoreOptions,
): Omit<Repair, 'at'> {
  const [id, createdAt] = [manifest.id, getHistoryTime(manifest)]
  const { mode, time, sequence, endOfLog } = options
  if (selectsParts(options) || mode === 'upsert' || endOfLog) return { from: id }
  return time !== undefined || sequence !== undefined
    ? { from: id, replacesAfter: time ?? createdAt, rewoundTo: sequence }
    : { from: id, restoredId: id, replacesAfter: createdAt }
}

/**
 * Records a repair in each repository of the source. A repeated call adds a second record with the same effect.
 *
 * @returns A warning for each repository that did not take the record. Never throws, because the repair has already
 *   succeeded.
 */
export async function recordRepair(
  repositories: Repositories,
  source: string,
  details: Omit<Repair, 'at'>,
): Promise<Warning[]> {
  const at = new Date().toISOString()
  const failures = await recordNote(repositories, source, {
    reason: details.tables ? 'copy-back' : 'restore in place',
    at,
    repair: { ...details, at },
  })
  return failures.map(({ repository, problem }) => ({
    id: 'not-recorded',
    message: `Cannot record the repair in ${repository}, so until the next backup a restore from there may bring the mistake back: ${problem}`,
  }))
}

/**
 * Adds a note to the newest backup in each repository of the source, which retention keeps until a later backup exists.
 *
 * @returns The repositories that failed, or did not answer within `timeoutSeconds`.
 */
export async function recordNote(
  repositories: Repositories,
  source: string,
  note: Pick<Hold, 'reason' | 'at' | 'repair' | 'promotion'>,
  timeoutSeconds?: number,
) {
  const { config } = repositories
  const store = async (repository: string) => {
    const { points } = await (await repositories.catalog(repository)).scan(source)
    const [newest] = points
      .filter((point) => isRegularBackup(point) && !isFutureDated(point, Date.now()))
      .sort(newestFirst)
    if (!newest) return
    const hold = { source, id: newest.id, held: false, actor: 'holdfast', ...note }
    const catalog = await repositories.catalog(repository, { isPresent: true })
    await catalog.addHold({ format: 'holdfast/v1', type: 'hold', ...hold }, { mayBeHidden: config.asOf !== undefined })
  }
  const failures = listSourceRepositories(getSourceConfig(config, source)).map((repository) =>
    withRepositoryTimeout(store(repository), repository, timeoutSeconds).then(
      () => [],
      (error: unknown) => [{ repository, problem: messageOf(error) }],
    ),
  )
  return (await Promise.all(failures)).flat()
}
