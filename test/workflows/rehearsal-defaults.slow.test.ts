/**
 * The rehearsal that the quickstart shows, as one test that is short enough for CI. `rehearsal.slow.test.ts` covers the
 * details.
 */
import { expect, onTestFinished, test } from 'vitest'
import type { DrillReport } from '../../src/contract/drills.ts'
import { ALL_ROLES, createPairSource } from '../support/pair-source.ts'

test('rehearses a failover and a failback of a group with the default settings', { timeout: 600_000 }, async () => {
  const stack = await createPairSource()
  onTestFinished(() => stack.destroy())
  const report = await stack.served(ALL_ROLES, async () => {
    await stack.run('backup', { source: 'shop' })
    return stack.run<DrillReport>('drill', { scope: 'rehearsal', subject: 'shop', requestedBy: 'ana', reason: 'test' })
  })
  expect(report.checks.filter(({ ok }) => !ok)).toEqual([])
  expect(report).toMatchObject({ verdict: 'passed', cleanup: { ok: true } })
  expect(report.recoveries.map(({ name }) => name)).toEqual([
    'failover from east to west',
    'failback from west to east',
  ])
})
