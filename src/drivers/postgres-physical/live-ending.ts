/** Decides where the recovery of a restore in place ends, and writes the server configuration for that recovery. */
import { HoldfastError } from '../../core/errors.ts'
import { describeTarget, isInTimelineHistory } from '../../core/planning.ts'
import type { Manifest } from '../../core/records.ts'
import { listBranchTimelines, newestSegment } from '../../core/wal.ts'
import type { ReplayStopTarget } from '../driver.ts'
import { pitrBaseFromManifest } from './bases.ts'
import type { WalArchive } from './engine.ts'
import type { RecoveryStop, TargetTimeline } from './quarantine.ts'
import { planReplay, targetTimeline } from './restore.ts'

export interface InPlaceRecoveryTarget {
  /** Description of the target for the restore report. */
  said: string
  /** Where the staged instance stops. By default it stops at the restore point, where its contents can be compared with the manifest. */
  aside?: ReplayStopTarget
  /** Where recovery continues to after the staged directory has replaced the data directory. */
  live?: { stop: RecoveryStop; timeline: number; target: TargetTimeline }
  /** The last segment that has to be replayed. */
  newest?: string
  segmentBytes: number
}

/**
 * Resolves the target of a restore in place. Without `to`, the target is the restore point of the recovery point.
 * @throws TARGET_OUT_OF_RANGE if the backup and the archive cannot reach the target.
 * @throws TARGET_AMBIGUOUS if no single timeline can be chosen.
 */
export async function planInPlaceRecovery(
  engine: Pick<WalArchive, 'archive'>,
  manifest: Manifest,
  to: ReplayStopTarget | undefined,
): Promise<InPlaceRecoveryTarget> {
  if (!to?.latest) {
    const stagingTarget = to && { ...to, timeline: to.timeline ?? (await selectTimeline(engine, manifest, to)) }
    const { archive } = await planReplay(engine, manifest, stagingTarget)
    const description = stagingTarget ? describeTarget(stagingTarget) : `the end of ${manifest.id}, without later writes`
    return { said: description, ...(stagingTarget && { aside: stagingTarget }), segmentBytes: archive.segmentBytes }
  }
  const latest = { latest: true, timeline: await findNewestTimeline(engine, manifest) }
  const { timeline, archive } = await planReplay(engine, manifest, latest)
  const newest = newestSegment(archive, timeline)
  return {
    said: `the end of the archive on timeline ${timeline}${newest === undefined ? '' : `, ${newest}`}`,
    live: { stop: { latest: true }, timeline, target: targetTimeline(timeline, archive) },
    ...(newest !== undefined && { newest }),
    segmentBytes: archive.segmentBytes,
  }
}

/** Returns the timeline for a target. If several timelines qualify, picks the newest, because the cluster actually followed it. */
async function selectTimeline(engine: Pick<WalArchive, 'archive'>, manifest: Manifest, to: ReplayStopTarget): Promise<number> {
  return planReplay(engine, manifest, to).then(
    ({ timeline }) => timeline,
    (error: unknown) => {
      if (error instanceof HoldfastError && error.code === 'TARGET_AMBIGUOUS') return findNewestTimeline(engine, manifest)
      throw error
    },
  )
}

/** Returns the newest timeline that branched off after the restore point, or the timeline of the backup if there is none. */
async function findNewestTimeline(engine: Pick<WalArchive, 'archive'>, manifest: Manifest): Promise<number> {
  const archive = await engine.archive(manifest.consistency.systemId)
  const base = pitrBaseFromManifest(manifest)
  const marked = { ...base, lsnStop: manifest.consistency.lsn ?? base.lsnStop }
  return Math.max(base.timeline, ...listBranchTimelines(archive).filter((timeline) => isInTimelineHistory(marked, timeline, archive)))
}
