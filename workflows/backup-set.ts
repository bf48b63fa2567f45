/** The workflow that backs up all sources of a recovery set. */
import { isCancellation, proxyActivities, workflowInfo } from '@temporalio/workflow'
import { omissionWarnings } from '../src/core/omissions.ts'
import type { PlannedMember, SetActivities, Taken } from '../activities/sets.ts'
import type { BackupInput, BackupSetInput } from '../src/contract/inputs.ts'
import type { Ended } from '../src/contract/messages.ts'
import type { BackupSetResult } from '../src/contract/results.ts'
import { runChild } from './lib/child.ts'
import { failure, parseInput, rootFailure } from './lib/failure.ts'
import { withLocks } from './lib/lock.ts'
import { control, dataOn } from './lib/options.ts'
import { recorded } from './lib/record.ts'
import { createView, type View } from './lib/view.ts'

const light = proxyActivities<SetActivities>(control)

/**
 * Marks a barrier in every member, backs the members up under the set's concurrency limit, and writes one set record.
 *
 * @throws SET_INCOMPLETE if the backup of a required member fails.
 */
export async function backupSet(given: BackupSetInput): Promise<BackupSetResult & Ended> {
  const input = parseInput('backupSet', given)
  const { set } = input
  const view = createView({ group: set, kind: 'set' })
  return recorded(
    view,
    { workflow: 'backupSet' },
    () => withLocks([`set/${set}`], { work: 'backup', wait: false, what: `backup of the set ${set}` }, () => take(input, view)),
    ({ warnings }) => (warnings.length > 0 ? 'degraded' : 'success'),
  )
}

async function take({ set, kind }: ReturnType<typeof parseInput<'backupSet'>>, view: View): Promise<BackupSetResult> {
  const { members, parallel } = await light.planSet({ set })
  const at = new Date(Date.now()).toISOString()
  view.phase('barrier')
  const label = `holdfast_set_${workflowInfo().runId.slice(-12)}`
  const marked = await Promise.all(members.map((member) => markOf(member, label)))
  view.phase('capture')
  const open = marked.filter(({ problem }) => problem === undefined)
  const warnings: string[] = []
  const taken = [...marked.filter(({ problem }) => problem !== undefined)]
  const next = async (): Promise<void> => {
    for (let member = open.shift(); member; member = open.shift()) taken.push(await captureOf(member, kind, view, warnings))
  }
  await Promise.all(Array.from({ length: parallel }, next))
  view.phase('record')
  const { workflowId, runId } = workflowInfo()
  const { id, complete, checks } = await light.recordSet.executeWithOptions({ summary: set }, [{ set, at, taken, workflowId, runId }])
  const failed = taken.filter(({ problem }) => problem !== undefined).map(({ source, problem }) => `${source}: ${problem}`)
  if (!complete)
    throw failure('SET_INCOMPLETE', `Cannot complete the backup set ${set}: a required source failed: ${failed.join('; ')}`, {
      object: id,
      details: { members: taken },
    })
  const red = checks.filter(({ ok }) => !ok).map(({ name, expected, actual }) => `${name}: expected ${expected}, found ${actual}`)
  return { set, id, members: taken, warnings: [...failed, ...red, ...warnings] }
}

/** Records a member's position at the barrier. A member for which this fails is not backed up. */
async function markOf({ name, host }: PlannedMember, label: string): Promise<Taken> {
  try {
    const { markBarrier } = proxyActivities<SetActivities>(dataOn(host, 'backup'))
    return { source: name, barrier: await markBarrier.executeWithOptions({ summary: name }, [{ source: name, label }]) }
  } catch (error) {
    if (isCancellation(error)) throw error
    return { source: name, barrier: {}, problem: rootFailure(error).message }
  }
}

async function captureOf(member: Taken, kind: BackupInput['kind'], view: View, warnings: string[]): Promise<Taken> {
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
