/** The workflow that backs up all sources of a recovery set. */
import { workflowInfo } from '@temporalio/workflow'
import type { PlannedSetMember, SetMemberBackup } from '../activities/backup/sets.ts'
import type { ParsedInput } from '../src/contract/inputs.ts'
import { omissionWarnings } from '../src/core/points/omissions.ts'
import { attributeWarnings } from '../src/core/warnings.ts'
import { isRepositoryOutage } from '../src/core/outage-causes.ts'
import { isScheduledRun } from './lib/run-context.ts'
import { control, dataWorker } from './lib/activity-options.ts'
import { runChild } from './lib/define-workflow.ts'
import { type RootFailure, tolerate, workflowFailure } from './lib/failure.ts'
import { defineRetriedWorkflow, noteOutage, probeSource } from './lib/outlast-outage.ts'
import { probeRepository } from './lib/retry-on-replica.ts'
import type { Run } from './lib/run-state.ts'

/**
 * Backs up all sources of a recovery set, and writes one record for the set. First records the current position of
 * every source (the barrier), so that each backup contains at least the data up to that moment. The set's concurrency
 * limit applies. After an outage, a scheduled run backs up the whole set again, once the missing members answer.
 *
 * @throws SET_INCOMPLETE if the backup of a required member fails.
 */
export const backupSet = defineRetriedWorkflow('backupSet', {
  kind: 'set',
  lock: ({ set }) => ({ resources: [`set/${set}`], operation: 'backup', description: `backup of the set ${set}` }),
  async execute({ set, kind }, run) {
    const { workflowId, runId } = workflowInfo()
    const plan = await control.planSet({ set })
    const at = new Date().toISOString()

    const failures: MemberFailures = new Map()
    run.phase('barrier')
    const marked = await Promise.all(
      plan.members.map((member) => markBarrier(member, `holdfast_set_${runId.slice(-12)}`, failures)),
    )

    run.phase('backup')
    const queue = marked.filter(({ problem }) => problem === undefined)
    const members = marked.filter(({ problem }) => problem !== undefined)
    const drainQueue = async () => {
      for (let member = queue.shift(); member; member = queue.shift())
        members.push(await backUpMember(run, member, kind, failures))
    }
    await Promise.all(Array.from({ length: plan.parallel }, drainQueue))

    const isOutage = noteMemberOutages(plan.members, failures, kind)

    run.phase('record')
    const { id, complete, checks } = await control.recordSet({ set, at, taken: members, workflowId, runId }, set)
    const problems = members
      .filter(({ problem }) => problem !== undefined)
      .map(({ source, problem }) => `${source}: ${problem}`)
    if (!complete)
      throw workflowFailure(
        'SET_INCOMPLETE',
        `Cannot complete the backup set ${set}: a required source failed: ${problems.join('; ')}`,
        {
          object: id,
          details: { members, ...(isOutage && { isOutage }) },
        },
      )
    run.warn('left-out', ...problems)
    for (const { ok, name, expected, actual } of checks)
      if (!ok) run.warn('check-failed', `${name}: expected ${expected}, found ${actual}`)
    return { set, id, members, warnings: run.warnings }
  },
})

/** The error of each member that was not backed up, by source. */
type MemberFailures = Map<string, RootFailure>

/**
 * Notes the members for which a scheduled run waits: the required ones that failed, or else the optional ones. Returns
 * true if outages explain all of their failures.
 */
function noteMemberOutages(
  members: PlannedSetMember[],
  failures: MemberFailures,
  kind: ParsedInput<'backupSet'>['kind'],
): boolean {
  const failed = members.flatMap(({ name: source, required }) => {
    const failure = failures.get(source)
    return failure ? { source, required, failure } : []
  })
  const awaited = failed.some(({ required }) => required) ? failed.filter(({ required }) => required) : failed
  for (const { source, failure } of awaited) {
    const probe = () => (isRepositoryOutage(failure.code) ? probeRepository(source) : probeSource(source, kind))
    noteOutage({ failure, probe, repeatsWork: true })
  }
  return awaited.length > 0 && awaited.every(({ failure }) => failure.isOutage)
}

/** Returns a `catch` handler that records the failure of a member, and returns the member with its `problem`. */
const recordFailure = (member: SetMemberBackup, failures: MemberFailures) =>
  tolerate((failure): SetMemberBackup => {
    failures.set(member.source, failure)
    return { ...member, problem: failure.message }
  })

/**
 * Records the barrier of one source: its current position, such as a WAL location, before any backup of the recovery
 * set starts. A failure is returned in `problem`, and the source is then not backed up.
 */
function markBarrier(
  { name: source, host }: PlannedSetMember,
  label: string,
  failures: MemberFailures,
): Promise<SetMemberBackup> {
  const marking = dataWorker(host, 'backup').markBarrier({ source, label }, source)
  return marking.then((barrier) => ({ source, barrier })).catch(recordFailure({ source, barrier: {} }, failures))
}

function backUpMember(
  run: Run,
  member: SetMemberBackup,
  kind: ParsedInput<'backupSet'>['kind'],
  failures: MemberFailures,
): Promise<SetMemberBackup> {
  const { source } = member
  const backUp = async () => {
    const { id, storedIn, warnings, omissions } = await runChild('backup', source, {
      source,
      kind,
      wait: isScheduledRun(),
    })
    run.addWarnings(attributeWarnings(source, [...warnings, ...omissionWarnings(omissions)]))
    return { ...member, id, storedIn }
  }
  return run.step(['named', source], backUp, { describe: ({ id }) => id }).catch(recordFailure(member, failures))
}
