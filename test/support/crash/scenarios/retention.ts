/** Crash scenario for retention: of three synthetic recovery points, only the newest must remain. */
import { addPoint } from '../../catalog.ts'
import type { Scenario } from '../scenario.ts'
import { commonProblems, listPointIds, scenarioName, workflowStarter, type SourceUnderTest } from './common.ts'

const HOUR_MS = 3_600_000

export const expiry = (subject: SourceUnderTest): Scenario => ({
  name: scenarioName('retention', subject),
  lane: subject.lane,
  async prepare() {
    const { lane, source } = subject
    const [store, catalog] = [await lane.services.store('hot'), await lane.services.catalog('hot')]
    const ids: string[] = []
    // All are from earlier days, because a recovery point of today would not displace them.
    for (const hours of [27, 26, 25]) ids.push((await addPoint(store, idBefore(hours), { source }, catalog)).id)
    return {
      start: workflowStarter(lane, 'retention', { source }),
      async compare(crashed) {
        const remaining = await listPointIds(subject)
        const isExpected = remaining.length === 1 && remaining[0] === ids.at(-1)
        const problems = isExpected ? [] : [`remaining: ${remaining.join(', ') || 'none'} instead of ${ids.at(-1)}`]
        return [...problems, ...(await commonProblems(subject, crashed, { audit: false }))]
      },
    }
  },
})

function idBefore(hours: number): string {
  const at = new Date(Date.now() - hours * HOUR_MS).toISOString()
  return `${at.replace(/[-:]/g, '').replace('T', '_').slice(0, 15)}_manual`
}
