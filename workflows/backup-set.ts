/** The workflow that backs up all sources of a recovery set. */
import { workflowInfo } from '@temporalio/workflow'
import type { PlannedSetMember, SetMemberBackup } from '../activities/backup/sets.ts'
import type { ParsedInput } from '../src/contract/inputs.ts'
import { omissionWarnings } from '../src/core/points/omissions.ts'
import { attributeWarnings } from '../src/core/warnings.ts'
import { isScheduledRun } from './backup.ts'
import { control, dataWorker } from './lib/activity-options.ts'
import { defineWorkflow, runChild } from './lib/define-workflow.ts'
import { tolerate, workflowFailure } from './lib/failure.ts'
import type { Run } from './lib/run-state.ts'

/**
 * Backs up all sources of a recovery set, and writes one record for the set. First records the current position of
 * every source (the barrier), so that each backup contains at least the data up to that moment. The set's concurrency
 * limit applies.
 *
 * @throws SET_INCOMPLETE if the backup of a required member fails.
 */
export const backupSet = defineWorkflow('backupSet', {
  kind: 'set',
  lock: ({ set }) => ({ resources: [`set/${set}`], operation: 'backup', description: `backup of the set ${set}` }),
  async execute({ set, kind }, run) {
    const { workflowId, runId } = workflowInfo()
    const plan = await control.planSet({ set })
    const at = new Date().toISOString()

    run.phase('barrier')
    const marked = await Promise.all(
      plan.members.map((member) => markBarrier(member, `holdfast_set_${runId.slice(-12)}`)),
    )

    run.phase('backup')
    const queue = marked.filter(({ problem }) => problem === undefined)
    const members = marked.filter(({ problem }) => problem !== undefined)
    const drainQueue = async () => {
      for (let member = queue.shift(); member; member = queue.shift())
        members.push(await backUpMember(run, member, kind))
    }
    await Promise.all(Array.from({ length: plan.parallel }, drainQueue))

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
          details: { members },
        },
      )
    run.warn('left-out', ...problems)
    for (const { ok, name, expected, actual } of checks)
      if (!ok) run.warn('check-failed', `${name}: expected ${expected}, found ${actual}`)
    return { set, id, members, warnings: run.warnings }
  },
})

/**
 * Records the barrier of one source: its current position, such as a WAL location, before any backup of the recovery
 * set starts. A failure is returned in `problem`, and the source is then not backed up.
 */
function markBarrier({ name: source, host }: PlannedSetMember, label: string): Promise<SetMemberBackup> {
  const marking = dataWorker(host, 'backup').markBarrier({ source, label }, source)
  return marking
    .then((barrier) => ({ source, barrier }))
    .catch(tolerate(({ message }) => ({ source, barrier: {}, problem: message })))
}

function backUpMember(
  run: Run,
  member: SetMemberBackup,
  kind: ParsedInput<'backupSet'>['kind'],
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
  return run
    .step(['named', source], backUp, { describe: ({ id }) => id })
    .catch(tolerate(({ message }) => ({ ...member, problem: message })))
}
