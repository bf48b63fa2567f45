/** The workflow that replicates recovery points to other repositories. */
import { isCancellation, proxyActivities } from '@temporalio/workflow'
import type { BackupActivities } from '../activities/backup.ts'
import type { CopyActivities } from '../activities/copies.ts'
import type { CopyPointsInput } from '../src/contract/inputs.ts'
import type { Ended } from '../src/contract/messages.ts'
import type { CopiesMade, CopyReport } from '../src/contract/results.ts'
import { runChild } from './lib/child.ts'
import { parseInput, rootFailure } from './lib/failure.ts'
import { withLocks } from './lib/lock.ts'
import { control, dataOn } from './lib/options.ts'
import { listPruned } from './lib/pruned.ts'
import { recorded, warnIfNotRecorded } from './lib/record.ts'
import { type ArchivedPoint, awaitReadable } from './lib/thaw.ts'
import { createView, type View } from './lib/view.ts'

type Input = ReturnType<typeof parseInput<'copyPoints'>>
type Target = Awaited<ReturnType<CopyActivities['copyTargets']>>['targets'][number]
type Frozen = NonNullable<Awaited<ReturnType<CopyActivities['planCopies']>>['frozen']>[number]

const { resolveSource } = proxyActivities<BackupActivities>(control)
const { copyTargets } = proxyActivities<CopyActivities>(control)

/**
 * Replicates the selected recovery points that each repository lacks, verifies the replicas, and applies that repository's retention rules.
 * The outcome is degraded if only some repositories or recovery points fail.
 */
export async function copyPoints(given: CopyPointsInput): Promise<CopyReport & Ended> {
  const input = parseInput('copyPoints', given)
  const { source } = input
  const view = createView({ source, kind: 'copy' })
  return recorded(view, { workflow: 'copyPoints', source }, () => copyTo(input, view), outcomeOf)
}

const outcomeOf = ({ warnings }: CopyReport) => (warnings.length > 0 ? 'degraded' : 'success')

async function copyTo({ source, to, thaw }: Input, view: View): Promise<CopyReport> {
  const { targets } = await copyTargets({ source, ...(to !== undefined && { to }) })
  const { host } = await resolveSource({ source, repositoryOnly: true })
  const report: CopyReport = { source, copies: [], warnings: [] }
  const failures: unknown[] = []
  const failed = ({ to }: Target, error: unknown) => {
    if (isCancellation(error)) throw error
    const { message } = rootFailure(error)
    view.step(to, 'failed', message)
    report.warnings.push(`${to}: ${message}`)
    failures.push(error)
  }
  const bringTo = async (target: Target, wait: boolean): Promise<Frozen[]> => {
    const lock = { work: 'copy', wait, what: `copies of ${source} to ${target.to}` } as const
    try {
      return await withLocks([`copies/${source}/${target.to}`], lock, () => bring({ source, target, host, thaw }, view, report))
    } catch (error) {
      failed(target, error)
      return []
    }
  }
  const frozen: { target: Target; points: Frozen[] }[] = []
  for (const target of targets) frozen.push({ target, points: await bringTo(target, false) })
  // If every repository failed, the run fails instead of ending as degraded.
  if (failures.length === targets.length) throw failures[0]
  const later = frozen.filter(({ points }) => points.length > 0)
  if (later.length === 0) return report
  try {
    await awaitReadable(view, eachOnce(source, later))
  } catch (error) {
    for (const { target } of later) failed(target, error)
    return report
  }
  for (const { target } of later) {
    const left = await bringTo(target, true)
    if (left.length > 0)
      report.warnings.push(
        `${target.to}: ${left.length} recovery points are in an archive storage class. To retrieve and copy them: holdfast copy ${source} --retrieve`,
      )
  }
  return report
}

/** Removes duplicates, because several repositories may lack the same recovery point. */
function eachOnce(source: string, frozen: readonly { points: Frozen[] }[]): ArchivedPoint[] {
  const points = new Map(frozen.flatMap(({ points }) => points.map((point) => [point.id, { source, ...point }])))
  return [...points.values()]
}

interface Way {
  source: string
  target: Target
  host: string | undefined
  thaw: boolean
}

/** Replicates the readable recovery points to one repository. With `thaw`, returns the recovery points that must be retrieved first. */
async function bring(way: Way, view: View, report: CopyReport): Promise<Frozen[]> {
  const { source, target, host, thaw } = way
  const { to } = target
  const place = { source, to }
  const heavy = proxyActivities<CopyActivities>(dataOn(host, 'copy'))
  const warn = (what: string) => {
    // The second pass, after a retrieval, repeats the warnings of the first.
    if (!report.warnings.includes(`${to}: ${what}`)) report.warnings.push(`${to}: ${what}`)
  }
  view.phase(`copy to ${to}`)
  view.step(to, 'running')
  const planned = await heavy.planCopies.executeWithOptions({ summary: to }, [{ ...place, ...(thaw && { thaw }) }])
  const { points, unproved, passedOver, unnamed = 0, left, frozen = [] } = planned
  const made = madeIn(report, to)
  made.passedOver = passedOver
  made.unnamed = unnamed
  const copied: string[] = []
  for (const point of points) {
    try {
      const sent = await heavy.copyPoint.executeWithOptions({ summary: `${point.id} to ${to}` }, [{ ...place, ...point }])
      copied.push(point.id)
      made.copied.push(point.id)
      made.bytes += sent.bytes
      for (const problem of sent.problems) warn(problem)
      view.step(to, 'running', `${copied.length} of ${points.length}`)
    } catch (error) {
      if (isCancellation(error)) throw error
      warn(`Cannot copy ${point.id}: ${rootFailure(error).message}`)
    }
  }
  if (target.log) await bringLogs(way, made, warn)
  // Holds must reach the replica before retention runs on it.
  const { problems } = await heavy.bringNotes.executeWithOptions({ summary: to }, [place])
  for (const problem of problems) warn(problem)
  for (const id of [...copied, ...unproved]) if (await prove(way, id, warn)) made.proved += 1
  if (left > 0) warn(`${left} more follow in the next run. To copy them now: holdfast copy ${source} --to ${to}`)
  await prune(way, made, warn)
  await heavy.sweepCopies.executeWithOptions({ summary: to }, [place])
  view.step(to, 'done', `${made.copied.length} copied, ${made.proved} checked there`)
  return frozen
}

/** Returns the report entry of a repository. The second pass, after a retrieval, reuses the entry of the first. */
function madeIn({ copies }: CopyReport, to: string): CopiesMade {
  const before = copies.find((made) => made.to === to)
  if (before) return before
  const made = { to, copied: [], bytes: 0, proved: 0, passedOver: [], unnamed: 0 }
  copies.push(made)
  return made
}

/** Replicates the WAL. Runs after the recovery points, because they determine which segments the replica needs. */
async function bringLogs({ source, target: { to }, host }: Way, made: CopiesMade, warn: (what: string) => void): Promise<void> {
  const { copyLogs } = proxyActivities<CopyActivities>(dataOn(host, 'copy'))
  try {
    const logs = await copyLogs.executeWithOptions({ summary: `log of ${source} to ${to}` }, [{ source, to }])
    const brought = logs.map(({ problems: _, ...log }) => log).filter(({ segments }) => segments > 0)
    made.logs = [...(made.logs ?? []), ...brought]
    for (const problem of logs.flatMap(({ problems = [] }) => problems)) warn(problem)
  } catch (error) {
    if (isCancellation(error)) throw error
    warn(`Cannot copy the log: ${rootFailure(error).message}`)
  }
}

/** Verifies a replica. A failure is recorded in the replica repository, so the next run replicates the recovery point again. */
async function prove({ source, target: { to, verify } }: Way, id: string, warn: (what: string) => void): Promise<boolean> {
  try {
    const result = await runChild('verifyRestore', `${to}/${id}`, { source, recoveryPoint: id, depth: verify, repository: to })
    for (const warning of warnIfNotRecorded(result)) warn(warning)
    return true
  } catch (error) {
    if (isCancellation(error)) throw error
    warn(`the copy of ${id} is damaged: ${rootFailure(error).message}`)
    return false
  }
}

/** Runs retention on the replica repository. Skipped if the recovery points are locked, for example by a restore. */
async function prune({ source, target: { to } }: Way, made: CopiesMade, warn: (what: string) => void): Promise<void> {
  try {
    const pruned = listPruned(await runChild('retention', `${to}/retention`, { source, repository: to }))
    if (pruned.length > 0) made.pruned = [...(made.pruned ?? []), ...pruned]
  } catch (error) {
    if (isCancellation(error)) throw error
    const { code, message } = rootFailure(error)
    if (code !== 'BUSY') warn(`retention: ${message}`)
  }
}
