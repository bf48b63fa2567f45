/** Tests that a summary from the index, whose properties are sorted, has the same history as a parsed manifest. */
import { expect, test } from 'vitest'
import { markForks } from '../../../../src/core/points/forked-history.ts'
import { point } from '../../../support/retention.ts'

test('the order of the properties of a fork casts no doubt on a backup', () => {
  const position = { systemId: 's', timeline: 2, lsn: '0/4000100' }
  const indexed = point(2, { position: { ...position, forks: [{ lsn: '0/3000000', timeline: 1 }] } })
  const parsed = point(1, { position: { ...position, forks: [{ timeline: 1, lsn: '0/3000000' }] } })
  expect(markForks([indexed, parsed]).map(({ fork }) => fork)).toEqual([undefined, undefined])
})
