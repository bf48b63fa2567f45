/** The replay scenarios of the workflow `drill`. */
import { viewQuery } from '../../src/contract/updates-and-signals.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { switchingGroupFakes } from '../support/workflows/drill.ts'
import type { Fakes, Scenario } from '../support/workflows/stage.ts'

const drillFakes = (settings: object, questions: object[] = []): Fakes => ({
  ...switchingGroupFakes(),
  resolveDrill: async () => ({ settings, subject: 'shop', planHash: '0123456789ab', channels: ['chat'], questions }),
  sendMessage: async () => ({}),
})

/** A failover drill, and a tabletop exercise with a notice. */
export const drills = (): Scenario[] => [
  {
    name: 'drill',
    type: 'drill',
    input: { drill: 'half-yearly', requestedBy: 'ana' },
    fakes: drillFakes({ scope: 'failover', group: 'shop', stay: '1s' }),
  },
  {
    name: 'drill-tabletop',
    type: 'drill',
    input: { drill: 'quarterly', dueAt: '2026-01-15T12:00:00Z', requestedBy: 'ana' },
    fakes: drillFakes({ scope: 'tabletop', scenario: 'region', answerWithin: '1h', notice: '1s' }, [
      { ask: 'Who decides?', to: ['bo'], channels: [] },
    ]),
    meanwhile: async (run) => {
      const isAsking = async () => (await run.query(viewQuery).catch(() => undefined))?.phase === 'questions'
      await until(isAsking, { timeoutMs: 120_000, label: 'the question' })
      await run.executeUpdate('answer', { args: [{ actor: 'bo', question: 1, answer: 'I do.' }] })
    },
  },
]
