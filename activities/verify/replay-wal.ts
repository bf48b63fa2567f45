/** Tests the archived WAL around a verified base backup by replaying it, and records the result on that backup. */
import { rm } from 'node:fs/promises'
import { hostname } from 'node:os'
import { join } from 'node:path'
import { listSourceArchives } from '../../src/config/lookup.ts'
import { hasErrorCode, HoldfastError } from '../../src/core/errors.ts'
import { newestFirst } from '../../src/core/points/selection-rules.ts'
import { describeVerificationFailure } from '../../src/core/points/verification-failures.ts'
import type { Manifest, PointSummary } from '../../src/core/records/schemas.ts'
import { findArchiveClass } from '../../src/core/retention/storage-classes.ts'
import { findFailedWalReplay, selectReplaysToBackup, type WalReplay } from '../../src/core/wal/wal-replay.ts'
import type { WalReplayRange } from '../../src/driver-kit/capabilities.ts'
import { writeIfPossible } from '../../src/repository/catalog/signed-records.ts'
import { recordUnfinishedInstance } from '../restore/instance-records.ts'
import type { AttemptContext } from '../runtime/heartbeat-context.ts'
import {
  getSourceConfig,
  openRecoveryPoint,
  type RecoveryPointRef,
  type RepositoryDriver,
  type Services,
} from '../runtime/services.ts'
import { readAndMarkWal } from './damaged-wal.ts'
import { getObjectDamage, recordDamage } from './record-result.ts'

/** The base backup that has just passed its verification. */
export interface ReplayWalInput extends RecoveryPointRef {
  /** True if the backup was just taken, so that hardly any WAL follows it. */
  isNewBackup: boolean
}

/** The result of the test. `replay` is absent if nothing was replayed and no damage was found. */
export interface ReplayWalResult {
  replay?: WalReplay
  /** Says which WAL was not replayed, and why. */
  notes: string[]
  /** The reason why the repository did not accept the record. */
  notRecorded?: string
}

interface ReplayJob extends ReplayWalInput, Awaited<ReturnType<typeof openRecoveryPoint>> {
  services: Services
  context: AttemptContext
  driver: RepositoryDriver
  /** The archive of the source. Absent if the engine has its own repository. */
  archive?: string
}

/** The WAL from one base backup up to the next, or without `to` up to the end of the archive. */
type PlannedRange = WalReplayRange & { from: Manifest; to?: Manifest }
type Outcome = Pick<WalReplay, 'until' | 'damagedAfter' | 'problem'> & { range: PlannedRange }

/**
 * Replays the WAL from the previous base backup up to this one. If that is impossible or was already done, replays the
 * WAL after the newest backup instead. Either takes one restore. The WAL that is not replayed is only read.
 *
 * A failure is returned and recorded, unless another attempt may succeed.
 */
export async function replayWal(
  services: Services,
  context: AttemptContext,
  input: ReplayWalInput,
): Promise<ReplayWalResult> {
  const started = Date.now()
  const job: ReplayJob = {
    ...input,
    ...(await openRecoveryPoint(services, input, context.signal)),
    services,
    context,
    driver: await services.repositoryDriver(input.source, context.host, input.repository),
    archive: listSourceArchives(getSourceConfig(services.config, input.source))[0],
  }
  const notes: string[] = []
  const outcome = await testRanges(job, notes)
  if (!outcome) return { notes }

  const { range, problem, damagedAfter, until = range.segments.at(-1)?.storedAt ?? range.since } = outcome
  const replay: WalReplay = {
    ok: problem === undefined,
    at: new Date().toISOString(),
    since: range.since,
    until: range.to ? undefined : until,
    seconds: (Date.now() - started) / 1000,
    damagedAfter,
    problem: problem?.slice(0, MAX_PROBLEM_LENGTH),
  }
  await context.requireCurrent()
  return { replay, notes, notRecorded: (await writeIfPossible(() => recordReplay(job, replay))).error?.message }
}

const MAX_PROBLEM_LENGTH = 2_000

async function testRanges(job: ReplayJob, notes: string[]): Promise<Outcome | undefined> {
  const { catalog, source, id, manifest, isNewBackup } = job
  const points = (await catalog.listPoints(source)).filter(({ driver }) => driver === manifest.driver).sort(newestFirst)
  const index = points.findIndex((point) => point.id === id)

  const before = await planRangeBefore(job, points.slice(index + 1), points)
  if (before?.skipReason) notes.push(`the WAL before ${id} was not replayed: ${before.skipReason}`)
  // A new backup after a failed replay shows that the source can be recovered again.
  const needsEnd = index === 0 && (!isNewBackup || findFailedWalReplay(points) !== undefined)
  const after = needsEnd ? await planRange(job, manifest) : undefined
  if (after?.skipReason) notes.push(`the WAL after ${id} was not replayed: ${after.skipReason}`)

  // Files that still have their signed digests would replay as before. Only pgBackRest can read its own files.
  const records = await catalog.listVerifications(source, id)
  const last = selectReplaysToBackup(records.flatMap(({ walReplay }) => walReplay ?? [])).at(-1)
  const isRepeated = job.archive !== undefined && last?.ok && last.since === before?.since
  const replayed = [isRepeated ? undefined : before, after].find((range) => range?.target)

  for (const range of [before, after]) {
    if (!range || range === replayed || isNewBackup) continue
    const problem = await findDamagedFiles(job, range)
    if (problem) return { range, problem }
  }
  if (isRepeated && before?.target) notes.push(`the WAL before ${id} is unchanged since its replay at ${last.at}`)
  return replayed && replayRange(job, replayed).catch((error: unknown) => explainFailure(job, replayed, error, notes))
}

async function planRange({ driver }: ReplayJob, from: Manifest, to?: Manifest): Promise<PlannedRange | undefined> {
  const range = await driver.pointInTime?.planReplay?.(from, to)
  return range && { ...range, from, to }
}

/**
 * Plans the replay from the newest of the `earlier` backups that is in the history of the job's backup. A failover may
 * have abandoned the later ones. If none is, returns the skipped range of the newest.
 */
async function planRangeBefore(job: ReplayJob, earlier: readonly PointSummary[], points: readonly PointSummary[]) {
  const systemId = job.manifest.consistency.systemId
  let nearest: PlannedRange | undefined
  for (const previous of earlier) {
    // Each plan lists the WAL, which is not needed to rule out another cluster.
    if (nearest && (previous.position?.systemId ?? systemId) !== systemId) continue
    const range = await planFromPrevious(job, previous, points)
    if (!range?.isOtherHistory) return range
    nearest ??= range
  }
  return nearest
}

async function planFromPrevious(job: ReplayJob, previous: PointSummary, points: readonly PointSummary[]) {
  const { manifest } = await job.catalog.readManifest(job.source, previous.id)
  const range = await planRange(job, manifest, job.manifest)
  const storageClass = findArchiveClass(previous, points)
  const obstacle = storageClass ? `it is in ${storageClass}` : describeVerificationFailure(previous, points)
  return range && obstacle
    ? { ...range, target: undefined, skipReason: `${previous.id} cannot be restored, because ${obstacle}` }
    : range
}

/** Reads the files of a range, marks the damaged ones, and describes the first. */
async function findDamagedFiles({ services, context, archive }: ReplayJob, { from, segments }: PlannedRange) {
  if (archive === undefined) return undefined
  const { systemId } = from.consistency
  const [first, ...others] = await readAndMarkWal(services, context, { archive, systemId, segments })
  return others.length > 0 ? `${first} (and ${others.length} more)` : first
}

/** Restores the first backup of a range to a scratch instance, and replays up to the target. */
async function replayRange(job: ReplayJob, range: PlannedRange): Promise<Outcome> {
  const { services, context, driver, source, repository } = job
  const { manifest, artifacts } = await openRecoveryPoint(
    services,
    { source, id: range.from.id, repository },
    context.signal,
  )
  const root = services.scratchRoot(getSourceConfig(services.config, source))
  // Uses only the end of the run id, because a Unix socket path is limited to 107 bytes.
  const getDir = (attempt: number) => join(root, `replay-${context.runId.slice(-12)}-${attempt}`)
  for (let earlier = 1; earlier < context.attempt; earlier += 1) await driver.destroy({ dir: getDir(earlier) })
  const dir = getDir(context.attempt)
  try {
    const onCreated = () => recordUnfinishedInstance(services, context, { source, recoveryPoint: manifest.id, dir })
    const { stoppedAt } = await driver.restore(context, manifest, artifacts, { dir, onCreated, to: range.target })
    return { range, until: selectLater(range.since, stoppedAt?.time) }
  } finally {
    await driver.destroy({ dir })
    await rm(dir, { recursive: true, force: true })
  }
}

/** Returns the later of two times as ISO 8601. `other` may have the format of the server log. */
const selectLater = (time: string, other: unknown): string =>
  typeof other === 'string' && Date.parse(other) > Date.parse(time) ? new Date(other).toISOString() : time

/** Converts the error of a replay to its outcome. Returns undefined if the data is in an archive storage class. */
async function explainFailure(
  job: ReplayJob,
  range: PlannedRange,
  error: unknown,
  notes: string[],
): Promise<Outcome | undefined> {
  const { context, catalog, source } = job
  if (!(error instanceof HoldfastError) || error.code === 'CANCELLED') throw error
  if (error.code === 'POINT_ARCHIVED') return void notes.push(`the WAL was not replayed: ${error.message}`)
  if (error.retryable && !context.isLastAttempt) throw error
  const failure = { range, problem: error.message }
  if (!hasErrorCode(error, 'INTEGRITY', 'SIGNATURE_INVALID', 'NOT_FOUND', 'TARGET_NOT_REACHED')) return failure

  // The damaged object may belong to the earlier backup.
  const { workflowId, runId } = context
  await recordDamage(catalog, getObjectDamage(error), { source, depth: 'read', workflowId, runId })

  // A damaged or missing file is a gap in the listing, which closes by itself once the file is replaced.
  const problem = await findDamagedFiles(job, range)
  if (problem) return { range, problem }
  if (!(await planRange(job, range.from, range.to))?.target) return failure
  return { ...failure, damagedAfter: findDamageTime(range, error) }
}

/**
 * Returns the last time before proven damage: a segment that pgBackRest cannot decode, or content that the server was
 * given and could not replay.
 * If the server has replayed no record, the WAL does not count as damaged, because the backup may be at fault.
 */
function findDamageTime({ since, segments }: PlannedRange, { details }: HoldfastError): string | undefined {
  const damaged = segments.findIndex(({ wal }) => wal === details['damagedWal'])
  if (damaged >= 0) return selectLater(since, segments[damaged - 1]?.storedAt)
  const stopped = details['stopped'] as { paused: boolean; time?: string } | undefined
  if (stopped?.paused === false) return selectLater(since, stopped.time)
  return details['isDataAtFault'] === true && details['stoppedAt']
    ? selectLater(since, details['lastCommit'])
    : undefined
}

/** The record has no checks, so that it neither passes nor fails the backup, also for earlier versions. */
function recordReplay({ catalog, context, source, id, digest }: ReplayJob, walReplay: WalReplay) {
  const { ok, at, seconds } = walReplay
  return catalog.appendVerification({
    format: 'holdfast/v1',
    type: 'verification',
    source,
    id,
    depth: 'restore',
    ok,
    startedAt: new Date(Date.parse(at) - seconds * 1000).toISOString(),
    completedAt: at,
    seconds,
    location: hostname(),
    manifestDigest: digest,
    checks: [],
    walReplay,
    workflowId: context.workflowId,
    runId: context.runId,
  })
}
