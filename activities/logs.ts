/** An archive of a log with what its driver makes of it. */
import type { Manifest } from '../src/core/records.ts'
import { HoldfastError } from '../src/core/errors.ts'
import type { LogRetentionPlan } from '../src/drivers/driver.ts'
import type { Store } from '../src/storage/store.ts'
import { type ArchivedWalFile, listWalFiles } from '../src/wal/contents.ts'
import type { Services } from './services.ts'

/** Identifies a `holdfast wal-push` archive of a source. */
export interface WalArchiveLocation {
  source: string
  archive: string
  /** A replica repository. Defaults to the archive's own repository. */
  repository?: string
}

/** The contents of a WAL archive, and the driver's decision on which segments can be pruned. */
export interface WalArchiveAnalysis extends LogRetentionPlan {
  store: Store
  held: ArchivedWalFile[]
  /** Files of pushes that are still running or were killed. */
  unrecorded: ArchivedWalFile[]
}

interface WalPruneCriteria {
  points: readonly { manifest: Manifest; sound: boolean }[]
  /** Only segments archived before this time can be pruned. Without it, age does not protect a segment. */
  before?: Date
  host: string | undefined
}

/** The latest time that a `Date` can represent. */
const END_OF_TIME = new Date(8.64e15)

/** Lists a WAL archive and determines the prunable segments: older than `before` and not needed by `points`. Deletes nothing. */
export async function analyzeWalArchive(
  services: Services,
  place: WalArchiveLocation,
  criteria: WalPruneCriteria,
): Promise<WalArchiveAnalysis> {
  const { source, archive } = place
  const repository = place.repository ?? services.config.archives[archive]?.repository
  if (!repository) throw unknownArchiveError(source, archive)
  const planPruning = await createWalPrunePlanner(services, place, criteria)
  const store = await services.store(repository)
  const { held, unrecorded } = await listWalFiles({ archive, store })
  return { store, held, unrecorded, ...planPruning(held) }
}

/** Returns a function that applies the driver's pruning rules to any list of segments. */
export async function createWalPrunePlanner(
  services: Services,
  { source, archive }: WalArchiveLocation,
  { points, before = END_OF_TIME, host }: WalPruneCriteria,
): Promise<(held: readonly ArchivedWalFile[]) => LogRetentionPlan> {
  const { planLog } = await services.repositoryDriver(source, host)
  if (!planLog) throw unknownArchiveError(source, archive)
  const manifests = points.map(({ manifest }) => manifest)
  const unsound = points.filter(({ sound }) => !sound).map(({ manifest }) => manifest.id)
  return (held) => planLog({ archive, held, points: manifests, unsound, before })
}

function unknownArchiveError(source: string, archive: string): HoldfastError {
  return new HoldfastError('NOT_FOUND', `the configuration of this worker has no log archive "${archive}" for ${source}`, {
    object: archive,
    next: 'give all workers the same holdfast.yaml, then restart them',
  })
}
