import { expect, it } from 'vitest'
import { checkLagLimit } from '../../../src/core/failover-lag-limit.ts'

const at = (bytes?: number, seconds?: number) => ({
  ...{ known: true, text: 'behind' },
  ...(bytes !== undefined && { bytes }),
  ...(seconds !== undefined && { seconds }),
})

it.each([
  ['as much as the limit', { lag: at(1000, 9999), maxLagBytes: 1000 }, undefined],
  ['more than the limit', { lag: at(1001, 1), maxLagBytes: 1000 }, 'behind; the limit is 1000B'],
  ['as long as the limit', { lag: at(1e9, 300), maxLagSeconds: 300 }, undefined],
  ['longer than the limit', { lag: at(1, 301), maxLagSeconds: 300 }, 'behind; the limit is 5 min'],
  ['nobody knows how long', { lag: at(1), maxLagSeconds: 300 }, 'behind; the limit is 5 min'],
  ['nothing, while nothing is written', { lag: at(0, 9999), maxLagSeconds: 300 }, undefined],
  ['nothing once the old log is drained', { lag: at(), maxLagSeconds: 300 }, undefined],
  [
    'nobody knows how much',
    { lag: { known: false, text: 'lag unknown' }, maxLagBytes: 1000 },
    'lag unknown; the limit is 1000B',
  ],
])('checks the lag limit of a standby that is behind by %s', (_, behind, why) => {
  expect(checkLagLimit(behind)).toBe(why)
})
