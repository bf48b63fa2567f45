/** The workflow that checks the objects of repositories, and repairs them from replicas. */
import { isCancellation } from '@temporalio/workflow'
import type { ParsedInput } from '../src/contract/inputs.ts'
import {
  CHECK_PARTS,
  formatRepairCommand,
  formatRepositoryCheck,
  isBeyondRepair,
  type RepositoryCheck,
  type ScopeDamage,
  sumCheckCounts,
  UNREPAIRED_DAMAGE_GUIDE,
} from '../src/contract/repository-check.ts'
import { isScheduledRun } from './lib/run-context.ts'
import { control, dataWorker } from './lib/activity-options.ts'
import { defineWorkflow } from './lib/define-workflow.ts'
import { rootFailure, workflowFailure } from './lib/failure.ts'
import type { Run } from './lib/run-state.ts'
import { withLocks } from './lib/with-locks.ts'

/** The entries that the scopes of a repository share in each list, which keeps the result below Temporal's limit. */
const MAX_LISTED = 200

/** The errors after which the other scopes of a repository are not tried. */
const INTERRUPTING_CODES = ['STORE_UNREACHABLE', 'WORKER_UNREACHABLE', 'REPOSITORY_MISMATCH', 'PREEMPTED']

/**
 * Checks one repository or all. The outcome is degraded if only objects are damaged that no recovery needs.
 *
 * @throws INTEGRITY if other damage remains. Its details have the results in `repositories`.
 */
export const checkRepository = defineWorkflow('checkRepository', {
  kind: ({ repair }) => (repair ? 'repair' : 'check'),
  async execute(input, run) {
    if (input.repair && isScheduledRun())
      throw workflowFailure('INPUT_INVALID', 'Cannot start a repair from a schedule: it replaces stored objects', {
        next: 'remove "repair" from the schedule, and start each repair yourself',
      })

    // An unreachable repository does not stop the check of the others.
    const repositories: RepositoryCheck[] = []
    const failures: unknown[] = []
    for (const target of await control.listRepositories({ repository: input.repository })) {
      // Each check continues from the result of the last one.
      const { repository: name } = target
      const lock = { resources: [`check/${name}`], wait: true, description: `check of ${name}` }
      const check = () => withLocks(run, { ...lock, operation: 'retention' }, () => checkOne(run, input, target))
      try {
        repositories.push(await run.step(['named', name], check))
      } catch (error) {
        if (isCancellation(error)) throw error
        failures.push(error)
      }
    }

    const worst = repositories.find(({ damaged }) => damaged.some(({ damage }) => damage[0]?.isNeeded))
    if (worst) {
      const lines = [
        ...repositories.flatMap(formatRepositoryCheck),
        ...failures.map((error) => rootFailure(error).message),
      ]
      throw workflowFailure('INTEGRITY', `The check found damage.\n${lines.join('\n')}`, {
        object: worst.repository,
        details: { repositories },
        next: adviseOnDamage(worst, input.repair),
      })
    }
    if (failures.length > 0) throw failures[0]
    run.degradeIf(repositories.some(({ damaged, newer }) => damaged.length + newer > 0))
    return { repositories, warnings: run.warnings }
  },
})

function adviseOnDamage({ repository, damaged }: RepositoryCheck, isRepair: boolean | undefined): string {
  const repair = formatRepairCommand(repository)
  if (!isRepair) return `repair it from a replica: ${repair}\nwithout a replica, see ${UNREPAIRED_DAMAGE_GUIDE}`
  return damaged.every(({ damage }) => damage.every(isBeyondRepair))
    ? `take a new backup, and see ${UNREPAIRED_DAMAGE_GUIDE}`
    : `delete nothing, because an intact copy may exist. Once the other repositories can be read: ${repair}`
}

async function checkOne(
  run: Run,
  { read, repair }: ParsedInput<'checkRepository'>,
  { repository, host }: { repository: string; host?: string },
): Promise<RepositoryCheck> {
  const worker = dataWorker(host, 'retention')
  const plan = await worker.planCheck({ repository }, repository)
  const extent = read === 'part' ? (plan.lastPart % CHECK_PARTS) + 1 : read
  const request = { repository, limit: Math.ceil(MAX_LISTED / plan.scopes.length) }
  const check: RepositoryCheck = {
    ...sumCheckCounts([]),
    repository,
    extent,
    damaged: [],
    repaired: [],
    repairedCount: 0,
  }

  // Only the repair locks recovery points, so that no restore waits for hours of reading.
  const repairScope = async (scope: ScopeDamage, sources: string[]) => {
    const resources = sources.map((source) => `points/${source}`)
    const lock = { resources, operation: 'retention', wait: true, yieldsToRestore: true } as const
    const done = await withLocks(run, { ...lock, description: `repair of ${repository}` }, () =>
      dataWorker(plan.pruneHost ?? host, 'verify').repairScope({ ...request, scope, extent: 'none' }, scope.name),
    )
    check.repaired.push(...done.repaired)
    check.repairedCount += done.repairedCount
    return done.scope
  }

  // A scope that cannot be checked keeps its known damage.
  let failure: unknown
  let isInterrupted = false
  for (const { scope: known, sources } of plan.scopes) {
    let scope = known
    try {
      if (isInterrupted) continue
      const found = await worker.checkScope({ ...request, scope, extent }, scope.name)
      Object.assign(check, sumCheckCounts([check, found.counts]))
      scope = found.scope
      if (repair && scope.damageCount > 0) scope = await repairScope(scope, sources)
    } catch (error) {
      if (isCancellation(error)) throw error
      failure ??= error
      isInterrupted = INTERRUPTING_CODES.includes(rootFailure(error).code)
    } finally {
      if (scope.damageCount > 0) check.damaged.push(scope)
    }
  }

  const lastPart = typeof extent === 'number' && !isInterrupted ? extent : plan.lastPart
  const at = new Date().toISOString()
  const { problem } = await control.recordCheck({ repository, at, lastPart, damaged: check.damaged }, repository)
  run.warn('not-recorded', problem && `the status will not show this result for ${repository}: ${problem}`)
  if (failure) throw failure
  return check
}
