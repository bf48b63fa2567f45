/** The workflow that backs up all sources of a recovery set. */
import { isCancellation, proxyActivities, workflowInfo } from '@temporalio/workflow'
import { omissionWarnings } from '../src/core/omissions.ts'
import type { PlannedSetMember, SetActivities, SetMemberBackup } from '../activities/backup/sets.ts'
import type { BackupInput, BackupSetInput } from '../src/contract/inputs.ts'
import type { RunCompletion } from '../src/contract/messages.ts'
import type { BackupSetResult } from '../src/contract/results.ts'
import { runChild } from './lib/child.ts'
import { workflowFailure, parseInput, rootFailure } from './lib/failure.ts'
import { withLocks } from './lib/lock.ts'
import { CONTROL_OPTIONS, dataOptions } from './lib/activities.ts'
import { withAuditRecord } from './lib/audit.ts'
import { createProgressReporter, type ProgressReporter } from './lib/run.ts'

const controlActivities = proxyActivities<SetActivities>(CONTROL_OPTIONS)

/**
 * Marks a barrier in every member, backs the members up under the set's concurrency limit, and writes one set record.
 *
 * @throws SET_INCOMPLETE if the backup of a required member fails.
 */
export async function backupSet(given: BackupSetInput): Promise<BackupSetResult & RunCompletion> {
  const input = parseInput('backupSet', given)
  const { set } = input
  const view = createProgressReporter({ group: set, kind: 'set' })
  return withAuditRecord(
    view,
    { workflow: 'backupSet' },
    () => withLocks([`set/${set}`], { work: 'backup', wait: false, what: `backup of the set ${set}` }, () => backUpMembers(input, view)),
    ({ warnings }) => (warnings.length > 0 ? 'degraded' : 'success'),
  )
}

async function backUpMembers({ set, kind }: ReturnType<typeof parseInput<'backupSet'>>, view: ProgressReporter): Promise<BackupSetResult> {
  const { members, parallel } = await controlActivities.planSet({ set })
  const at = new Date(Date.now()).toISOString()
  view.phase('barrier')
  const label = `holdfast_set_${workflowInfo().runId.slice(-12)}`
  const marked = await Promise.all(members.map((member) => markMemberBarrier(member, label)))
  view.phase('backup')
  const pending = marked.filter(({ problem }) => problem === undefined)
  const warnings: string[] = []
  const taken = [...marked.filter(({ problem }) => problem !== undefined)]
  const drainQueue = async (): Promise<void> => {
    for (let member = pending.shift(); member; member = pending.shift()) taken.push(await backUpMember(member, kind, view, warnings))
  }
  await Promise.all(Array.from({ length: parallel }, drainQueue))
  view.phase('record')
  const { workflowId, runId } = workflowInfo()
  const { id, complete, checks } = await controlActivities.recordSet.executeWithOptions({ summary: set }, [
    { set, at, taken, workflowId, runId },
  ])
  const failed = taken.filter(({ problem }) => problem !== undefined).map(({ source, problem }) => `${source}: ${problem}`)
  if (!complete)
    throw workflowFailure('SET_INCOMPLETE', `Cannot complete the backup set ${set}: a required source failed: ${failed.join('; ')}`, {
      object: id,
      details: { members: taken },
    })
  const failedChecks = checks.filter(({ ok }) => !ok).map(({ name, expected, actual }) => `${name}: expected ${expected}, found ${actual}`)
  return { set, id, members: taken, warnings: [...failed, ...failedChecks, ...warnings] }
}

/** Records a member's position at the barrier. A member for which this fails is not backed up. */
async function markMemberBarrier({ name, host }: PlannedSetMember, label: string): Promise<SetMemberBackup> {
  try {
    const { markBarrier } = proxyActivities<SetActivities>(dataOptions(host, 'backup'))
    return { source: name, barrier: await markBarrier.executeWithOptions({ summary: name }, [{ source: name, label }]) }
  } catch (error) {
    if (isCancellation(error)) throw error
    return { source: name, barrier: {}, problem: rootFailure(error).message }
  }
}

async function backUpMember(
  member: SetMemberBackup,
  kind: BackupInput['kind'],
  view: ProgressReporter,
  warnings: string[],
): Promise<SetMemberBackup> {
  const { source } = member
  view.step(source, 'running')
  try {
    const backup = await runChild('backup', source, { source, kind })
    view.step(source, 'done', backup.id)
    warnings.push(...[...backup.warnings, ...omissionWarnings(backup.omissions)].map((warning) => `${source}: ${warning}`))
    return { ...member, id: backup.id }
  } catch (error) {
    if (isCancellation(error)) throw error
    const { message } = rootFailure(error)
    view.step(source, 'failed', message)
    return { ...member, problem: message }
  }
}
