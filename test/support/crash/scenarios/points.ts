/** Crash scenarios and checks shared by all sources: backup, verification, and the absence of leftovers. */
import type { WorkflowHandle } from '@temporalio/client'
import { formatErrorChain } from '../../../../scripts/causes.ts'
import { freshId, type Scenario } from '../scenario.ts'
import type { Crashed, Lane, Start } from '../stage.ts'
import { auditProblems, pointsOf, repositoryProblems } from '../world/repository.ts'
import type { SampleSource } from '../../../../scripts/sources/sample.ts'

export interface Subject {
  lane: Lane
  source: string
  /** A suffix for scenario names, like `physical` in `backup physical`. It distinguishes sources that run the same workflow. */
  kind?: string
  /** Returns the problems found on the source's own systems, such as leftover sessions on its server or orphaned pgBackRest backups. */
  problems(): Promise<string[]>
}

export interface Member extends Subject {
  sample: SampleSource
}

export const nameOf = (workflow: string, { kind }: Pick<Subject, 'kind'>): string => (kind ? `${workflow} ${kind}` : workflow)

export const starting =
  (lane: Lane, type: string, input: object): Start =>
  (): Promise<WorkflowHandle> =>
    lane.client.workflow.start(type, { taskQueue: 'holdfast', workflowId: freshId(type), args: [input] })

export const idsOf = async ({ lane, source }: Subject): Promise<string[]> => (await pointsOf(lane, source)).map(({ id }) => id)

/** Returns the id of the newest recovery point that is not a safety backup. Takes a backup if there is none. */
export async function ensurePoint(subject: Subject): Promise<string> {
  const found = (await idsOf(subject)).filter((id) => !id.endsWith('_pre_restore')).at(-1)
  return found ?? takePoint(subject)
}

export async function takePoint({ lane, source }: Subject): Promise<string> {
  const { outcome } = await lane.calm(starting(lane, 'backup', { source }))
  if ('value' in outcome) return (outcome.value as { id: string }).id
  throw new Error(`no backup of ${source} could be taken: ${formatErrorChain(outcome.error)}`)
}

/**
 * Checks the repository, the source's servers and the audit log after a run. Also reads every artifact of the recovery points in `fresh`.
 */
export async function commonProblems(
  subject: Subject,
  { handle }: Crashed,
  { fresh = [], audit = true }: { fresh?: string[]; audit?: boolean } = {},
): Promise<string[]> {
  const { runId } = await handle.describe()
  return [
    ...(await repositoryProblems(subject.lane, subject.source, fresh)),
    ...(await subject.problems()),
    ...(audit ? await auditProblems(subject.lane, subject.source, runId) : []),
  ]
}

export const backup = (subject: Subject): Scenario => ({
  name: nameOf('backup', subject),
  lane: subject.lane,
  async prepare() {
    const before = new Set(await idsOf(subject))
    return {
      start: starting(subject.lane, 'backup', { source: subject.source }),
      async compare(crashed) {
        const fresh = (await idsOf(subject)).filter((id) => !before.has(id))
        const told = 'value' in crashed.outcome ? (crashed.outcome.value as { id: string }).id : undefined
        const count = fresh.length === 1 && fresh[0] === told ? [] : [`new points: ${fresh.join(', ') || 'none'}; the run reports ${told}`]
        return [...count, ...(await commonProblems(subject, crashed, { fresh }))]
      },
    }
  },
})

export const verifyRestore = (subject: Subject): Scenario => ({
  name: nameOf('verifyRestore', subject),
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    const id = await ensurePoint(subject)
    return {
      start: starting(lane, 'verifyRestore', { source, recoveryPoint: id, depth: 'full' }),
      async compare(crashed) {
        const { runId } = await crashed.handle.describe()
        const catalog = await lane.services.catalog('hot')
        const verifications = (await catalog.listVerifications(source, id)).filter((verification) => verification.runId === runId)
        const wrong = verifications.length !== 1 || verifications.some(({ ok }) => !ok)
        return [...(wrong ? [`the run left ${verifications.length} verifications`] : []), ...(await commonProblems(subject, crashed))]
      },
    }
  },
})
