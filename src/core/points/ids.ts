/** Kinds and IDs of recovery points. An ID contains its creation time and kind, and sorts chronologically. */

/**
 * Why a backup was taken. `initial` is the automatic first backup of a source, `pre_restore` the safety backup before
 * a restore in place, and `post_restore` the backup after a repair. `recovered` is a dump that a restore has made from
 * the server's WAL. The driver chooses how.
 */
const REASONS = [
  'manual',
  'scheduled',
  'initial',
  'snapshot',
  'pre_migration',
  'pre_restore',
  'post_restore',
  'post_failover',
  'imported',
  'recovered',
] as const
/** How a backup must be taken. The `isScheduled` of its recovery point then says why. */
const METHODS = ['full', 'incremental', 'differential'] as const
/** The kinds of recovery points, by which retention groups them. A kind is either a reason or a method. */
export const POINT_KINDS = [...REASONS, ...METHODS] as const
export type PointKind = (typeof POINT_KINDS)[number]

/**
 * Returns false for the backups that a restore makes for itself. They do not show the course of the source, so they are
 * used only by name, and are kept for a fixed time.
 */
export const isRegularBackup = ({ kind }: { kind: PointKind }): boolean =>
  kind !== 'pre_restore' && kind !== 'recovered'

/** Returns the method that a kind asks for, or undefined if the kind is a reason. */
export const getRequestedMethod = (kind: PointKind) => METHODS.find((method) => method === kind)

/** The tag of every imported recovery point, whatever its kind. */
export const IMPORTED_TAG = 'imported'
/** The tag of a backup that went to a replica repository instead of the source's own repository. */
export const FALLBACK_TAG = 'fallback'

/** Returns the kind of recovery point that a schedule with this name creates, or undefined if it creates none. */
export function kindOfSchedule(name: string): PointKind | undefined {
  // Logical dumps have no kind of their own. `scheduled` distinguishes them from manual backups.
  return name === 'logical' ? 'scheduled' : POINT_KINDS.find((kind) => kind === name)
}

const POINT_ID_PATTERN = /^(\d{4})(\d{2})(\d{2})_(\d{2})(\d{2})(\d{2})_([a-z_]+?)(?:_(\d+))?$/

/**
 * Returns a recovery point ID like `20251018_214530_manual`, in UTC. An `attempt` above 1 is appended, to resolve a
 * collision within one second.
 */
export function formatPointId(at: Date, kind: PointKind, attempt = 1): string {
  const stamp = formatNameTimestamp(at)
  return attempt > 1 ? `${stamp}_${kind}_${attempt}` : `${stamp}_${kind}`
}

/** Returns the time and kind in a recovery point ID, or undefined if the text is not an ID. */
export function parsePointId(id: string): { at: Date; kind: PointKind } | undefined {
  const found = POINT_ID_PATTERN.exec(id)
  if (!found) return undefined
  const [, y, mo, d, h, mi, s, kind] = found
  if (!POINT_KINDS.includes(kind as PointKind)) return undefined
  return { at: new Date(`${y}-${mo}-${d}T${h}:${mi}:${s}Z`), kind: kind as PointKind }
}

/**
 * Formats a time like `20251018T214530123Z`, which sorts chronologically and is valid in the object keys of every
 * store.
 */
export function formatKeyTimestamp(at: Date): string {
  return at.toISOString().replace(/[-:.]/g, '')
}

/**
 * The fingerprint reported for a source that can only be restored to a new instance. A fingerprint normally identifies
 * the live system that a restore will overwrite, but such a restore overwrites nothing.
 */
export const NEW_INSTANCE_FINGERPRINT = 'new-instance'

/** Formats a time in UTC for use in an ID or a name, like `20260131_235959`. */
export const formatNameTimestamp = (at: Date): string => formatKeyTimestamp(at).slice(0, 15).replace('T', '_')
