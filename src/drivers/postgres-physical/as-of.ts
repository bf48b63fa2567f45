/**
 * Guards a restore in place with `--as-of`: the cluster replays an earlier state of its WAL archive, but then writes to
 * the present one.
 */
import { errors, ignoreErrorCodes } from '../../core/errors.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { parseSegmentTimeline, type WalArchiveListing } from '../../core/wal/lsns.ts'
import type { SourceContext } from '../../driver-kit/job.ts'
import type { PhysicalSourceConfig } from './config.ts'
import type { PhysicalEngine, WalArchive } from './engine.ts'

type ViewedSource = SourceContext<PhysicalSourceConfig & { asOf?: string }> & { manifest: Manifest }

/** Opens the archive that the server writes to, regardless of `--as-of`. */
export function openPresentArchive(engine: PhysicalEngine, source: ViewedSource): WalArchive {
  const { config, archive } = source
  const present: ViewedSource = {
    ...source,
    config: { ...config, asOf: undefined },
    archive: archive && ((name) => archive(name, { isPresent: true })),
  }
  return engine.openArchive(present, source.manifest.consistency.systemId)
}

const findLastTimeline = ({ segments, histories }: WalArchiveListing): number =>
  segments.reduce(
    (last, { wal }) => Math.max(last, parseSegmentTimeline(wal)),
    Math.max(1, ...Object.keys(histories).map(Number)),
  )

/**
 * Checks that a cluster that is restored with `--as-of` gets an unused timeline. PostgreSQL takes the first number for
 * which `restore_command` finds no history file, so it would reuse a later timeline, and two histories would have the
 * same WAL file names.
 *
 * @throws ARCHIVE_UNHEALTHY if the archive has a later timeline, or if its end is hidden, because a later timeline may
 *   be hidden too.
 */
export async function requireContinuableArchive(engine: PhysicalEngine, job: ViewedSource): Promise<void> {
  const { source, config, manifest } = job
  if (!config.asOf) return
  const list = (archive: WalArchive) => archive.archive(manifest.consistency.systemId)
  const earlier = await list(engine.openArchive(job, manifest.consistency.systemId))
  const present = await list(openPresentArchive(engine, job)).catch(
    ignoreErrorCodes('NOT_FOUND', 'INTEGRITY', 'SIGNATURE_INVALID'),
  )
  const end = earlier.segments
    .map(({ wal }) => wal)
    .sort()
    .at(-1)
  const isHidden = !present || (end !== undefined && !present.segments.some(({ wal }) => wal === end))
  if (!isHidden && findLastTimeline(present) <= findLastTimeline(earlier)) return
  const problem = isHidden ? 'is hidden or damaged now' : 'has a later timeline now'
  throw errors.archiveUnhealthy(
    `Cannot restore ${source} in place with --as-of: its WAL archive ${problem}, so the cluster could reuse a timeline and mix two histories`,
    {
      object: source,
      next: 'run holdfast repository undelete (docs/ransomware.md), then restore without --as-of; or restore to a new instance',
    },
  )
}
