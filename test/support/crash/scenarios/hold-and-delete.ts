/** Crash scenarios that hold, release and delete a recovery point. Each operation must take effect exactly once. */
import { uniqueId, type Scenario } from '../scenario.ts'
import {
  commonProblems,
  ensurePoint,
  listPointIds,
  workflowStarter,
  type SourceUnderTest,
  takeBackup,
} from './common.ts'

export const hold = (subject: SourceUnderTest): Scenario => holding(subject, 'holdRecoveryPoint', true)
export const release = (subject: SourceUnderTest): Scenario => holding(subject, 'holdRecoveryPoint release', false)

function holding(subject: SourceUnderTest, name: string, held: boolean): Scenario {
  return {
    name,
    lane: subject.lane,
    async prepare() {
      const { lane, source } = subject
      const id = await ensurePoint(subject)
      const reason = uniqueId('reason')
      return {
        start: workflowStarter(lane, 'holdRecoveryPoint', {
          source,
          recoveryPoint: id,
          held,
          requestedBy: 'crash',
          reason,
        }),
        async compare(crashed) {
          const holds = await (await lane.services.catalog('hot')).listHolds(source, id)
          const own = holds.filter((entry) => entry.reason === reason)
          const isExpected = own.length === 1 && own[0]?.held === held
          const problems = isExpected ? [] : [`${id} has ${own.length} hold records from this run`]
          return [...problems, ...(await commonProblems(subject, crashed))]
        },
      }
    },
  }
}

export const deletion = (subject: SourceUnderTest): Scenario => ({
  name: 'deleteRecoveryPoint',
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    // The last verified recovery point is protected from deletion, so make sure that another exists.
    await ensurePoint(subject)
    const id = await takeBackup(subject)
    const before = await listPointIds(subject)
    return {
      start: workflowStarter(lane, 'deleteRecoveryPoint', {
        source,
        recoveryPoint: id,
        confirm: id,
        requestedBy: 'crash',
      }),
      async compare(crashed) {
        const remaining = await listPointIds(subject)
        const isExpected = remaining.join() === before.filter((entry) => entry !== id).join()
        return [
          ...(isExpected ? [] : [`remaining: ${remaining.join(', ') || 'none'}`]),
          ...(await commonProblems(subject, crashed)),
        ]
      },
    }
  },
})
