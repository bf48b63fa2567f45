/** Records a restore in place or a copy-back in the repositories. Until the next backup, nothing else in the catalog shows it. */
import { getSourceConfig, listSourceRepositories } from '../config/lookup.ts'
import type { Config } from '../config/schema.ts'
import { messageOf } from '../core/errors.ts'
import type { Manifest, Repair } from '../core/records.ts'
import { isFutureDated, newestFirst } from '../core/select-point.ts'
import { toWarnings, type Warning } from '../core/warnings.ts'
import type { DriverRestoreOptions } from '../driver-kit/job.ts'
import type { Catalog } from '../repository/catalog/catalog.ts'
import { withRepositoryTimeout } from './select-readable-replica.ts'

interface Repositories {
  config: Config
  catalog(repository: string, options?: { isPresent: boolean }): Promise<Catalog>
}

/** Describes a restore in place as a repair. Only a restore of everything makes the later recovery points obsolete. */
export function toRepair({ id, createdAt }: Pick<Manifest, 'id' | 'createdAt'>, options: DriverRestoreOptions): Omit<Repair, 'at'> {
  const { parts, mode, time, sequence, endOfLog } = options
  if (parts || mode === 'upsert' || endOfLog) return { from: id }
  return time !== undefined || sequence !== undefined
    ? { from: id, replacesAfter: time ?? createdAt }
    : { from: id, restoredId: id, replacesAfter: createdAt }
}

/**
 * Adds a repair to the newest backup in each repository of the source, which retention keeps until a later backup exists. A repeated call
 * adds a second record with the same effect.
 *
 * @returns A warning for each repository that did not take the record. Never throws, because the repair has already succeeded.
 */
export async function recordRepair(repositories: Repositories, source: string, details: Omit<Repair, 'at'>): Promise<Warning[]> {
  const { config } = repositories
  const repair = { ...details, at: new Date().toISOString() }
  const store = async (repository: string) => {
    const { points } = await (await repositories.catalog(repository)).scan(source)
    const [newest] = points.filter((point) => point.kind !== 'pre_restore' && !isFutureDated(point, Date.now())).sort(newestFirst)
    if (!newest) return
    const reason = repair.tables ? 'copy-back' : 'restore in place'
    const hold = { source, id: newest.id, held: false, actor: 'holdfast', reason, at: repair.at, repair }
    const catalog = await repositories.catalog(repository, { isPresent: true })
    await catalog.addHold({ format: 'holdfast/v1', type: 'hold', ...hold }, { mayBeHidden: config.asOf !== undefined })
  }
  const describeFailure = (repository: string) => (error: unknown) =>
    `Cannot record the repair in ${repository}, so until the next backup a restore from there may bring the mistake back: ${messageOf(error)}`
  const failures = listSourceRepositories(getSourceConfig(config, source)).map((repository) =>
    withRepositoryTimeout(store(repository), repository).then(() => undefined, describeFailure(repository)),
  )
  return toWarnings('not-recorded', ...(await Promise.all(failures)))
}
