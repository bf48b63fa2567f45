/** An archive of a log with what its driver makes of it. */
import type { Manifest } from '../src/core/records.ts'
import { HoldfastError } from '../src/core/errors.ts'
import type { LogLeaving } from '../src/drivers/driver.ts'
import type { Store } from '../src/storage/store.ts'
import { type Held, heldIn } from '../src/wal/contents.ts'
import type { Services } from './services.ts'

/** Identifies a `holdfast wal-push` archive of a source. */
export interface LogPlace {
  source: string
  archive: string
  /** A replica repository. Defaults to the archive's own repository. */
  repository?: string
}

/** The contents of a WAL archive, and the driver's decision on which segments can be pruned. */
export interface ExaminedLog extends LogLeaving {
  store: Store
  held: Held[]
  /** Files of pushes that are still running or were killed. */
  unrecorded: Held[]
}

interface Wish {
  points: readonly { manifest: Manifest; sound: boolean }[]
  /** Only segments archived before this time can be pruned. Without it, age does not protect a segment. */
  before?: Date
  host: string | undefined
}

/** The latest time that a `Date` can represent. */
const EVER = new Date(8.64e15)

/** Lists a WAL archive and determines the prunable segments: older than `before` and not needed by `points`. Deletes nothing. */
export async function examineLog(services: Services, place: LogPlace, wish: Wish): Promise<ExaminedLog> {
  const { source, archive } = place
  const repository = place.repository ?? services.config.archives[archive]?.repository
  if (!repository) throw noLog(source, archive)
  const leaving = await leavingOf(services, place, wish)
  const store = await services.store(repository)
  const { held, unrecorded } = await heldIn({ archive, store })
  return { store, held, unrecorded, ...leaving(held) }
}

/** Returns a function that applies the driver's pruning rules to any list of segments. */
export async function leavingOf(
  services: Services,
  { source, archive }: LogPlace,
  { points, before = EVER, host }: Wish,
): Promise<(held: readonly Held[]) => LogLeaving> {
  const { planLog } = await services.repositoryDriver(source, host)
  if (!planLog) throw noLog(source, archive)
  const manifests = points.map(({ manifest }) => manifest)
  const unsound = points.filter(({ sound }) => !sound).map(({ manifest }) => manifest.id)
  return (held) => planLog({ archive, held, points: manifests, unsound, before })
}

function noLog(source: string, archive: string): HoldfastError {
  return new HoldfastError('NOT_FOUND', `the configuration of this worker has no log archive "${archive}" for ${source}`, {
    object: archive,
    next: 'give all workers the same holdfast.yaml, then restart them',
  })
}
