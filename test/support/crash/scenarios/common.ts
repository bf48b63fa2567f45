/** Crash scenarios and checks shared by all sources: backup, verification, and the absence of leftovers. */
import type { WorkflowHandle } from '@temporalio/client'
import { formatErrorChain } from '../../../../scripts/error-chain.ts'
import { uniqueId, type Scenario } from '../scenario.ts'
import type { RoundResult, Lane, StartWorkflow } from '../stage.ts'
import { auditProblems, listPoints, repositoryProblems } from '../checks/repository.ts'
import type { SampleSource } from '../../../../scripts/sources/sample.ts'
import type { RestoreReport } from '../../../../src/contract/results.ts'

export interface SourceUnderTest {
  lane: Lane
  source: string
  /**
   * A suffix for scenario names, like `physical` in `backup physical`. It distinguishes sources that run the same
   * workflow.
   */
  kind?: string
  /**
   * Returns the problems found on the source's own systems, such as leftover sessions on its server or orphaned
   * pgBackRest backups.
   */
  problems(): Promise<string[]>
}

export interface SetMember extends SourceUnderTest {
  sample: SampleSource
}

export const scenarioName = (workflow: string, { kind }: Pick<SourceUnderTest, 'kind'>): string =>
  kind ? `${workflow} ${kind}` : workflow

export const workflowStarter =
  (lane: Lane, type: string, input: object): StartWorkflow =>
  (): Promise<WorkflowHandle> =>
    lane.client.workflow.start(type, { taskQueue: 'holdfast', workflowId: uniqueId(type), args: [input] })

export const listPointIds = async ({ lane, source }: SourceUnderTest): Promise<string[]> =>
  (await listPoints(lane, source)).map(({ id }) => id)

/** Returns the id of the newest recovery point that is not a safety backup. Takes a backup if there is none. */
export async function ensurePoint(subject: SourceUnderTest): Promise<string> {
  const found = (await listPointIds(subject)).filter((id) => !id.endsWith('_pre_restore')).at(-1)
  return found ?? takeBackup(subject)
}

export async function takeBackup({ lane, source }: SourceUnderTest): Promise<string> {
  const { outcome } = await lane.runWithoutCrash(workflowStarter(lane, 'backup', { source }))
  if ('value' in outcome) return (outcome.value as { id: string }).id
  throw new Error(`no backup of ${source} could be taken: ${formatErrorChain(outcome.error)}`)
}

/**
 * Checks the repository, the source's servers and the audit log after a run. Also reads every artifact of the recovery
 * points in `fresh`.
 */
export async function commonProblems(
  subject: SourceUnderTest,
  { handle }: RoundResult,
  { fresh = [], audit = true }: { fresh?: string[]; audit?: boolean } = {},
): Promise<string[]> {
  const { runId } = await handle.describe()
  return [
    ...(await repositoryProblems(subject.lane, subject.source, fresh)),
    ...(await subject.problems()),
    ...(audit ? await auditProblems(subject.lane, subject.source, runId) : []),
  ]
}

/** Checks that a restore in place has added only its safety backup and one backup of the restored data. */
export function checkRestoreBackups(fresh: string[], report: RestoreReport | undefined): string[] {
  const others = fresh.filter((id) => id !== report?.safetyBackup)
  if (fresh.length === 2 && others.length === 1 && others[0]?.includes('_post_restore')) return []
  return [`new points: ${fresh.join(', ') || 'none'}; the safety backup is ${report?.safetyBackup}`]
}

export const backup = (subject: SourceUnderTest): Scenario => ({
  name: scenarioName('backup', subject),
  lane: subject.lane,
  async prepare() {
    const before = new Set(await listPointIds(subject))
    return {
      start: workflowStarter(subject.lane, 'backup', { source: subject.source }),
      async compare(crashed) {
        const fresh = (await listPointIds(subject)).filter((id) => !before.has(id))
        const reportedId = 'value' in crashed.outcome ? (crashed.outcome.value as { id: string }).id : undefined
        const count =
          fresh.length === 1 && fresh[0] === reportedId
            ? []
            : [`new points: ${fresh.join(', ') || 'none'}; the run reports ${reportedId}`]
        return [...count, ...(await commonProblems(subject, crashed, { fresh }))]
      },
    }
  },
})

export const verifyRestore = (subject: SourceUnderTest): Scenario => ({
  name: scenarioName('verifyRestore', subject),
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    const id = await ensurePoint(subject)
    return {
      start: workflowStarter(lane, 'verifyRestore', { source, recoveryPoint: id, depth: 'full' }),
      async compare(crashed) {
        const { runId } = await crashed.handle.describe()
        const catalog = await lane.services.catalog('hot')
        const verifications = (await catalog.listVerifications(source, id)).filter(
          (verification) => verification.runId === runId,
        )
        const wrong = verifications.length !== 1 || verifications.some(({ ok }) => !ok)
        return [
          ...(wrong ? [`the run left ${verifications.length} verifications`] : []),
          ...(await commonProblems(subject, crashed)),
        ]
      },
    }
  },
})
