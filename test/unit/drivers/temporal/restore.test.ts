import { expect, it } from 'vitest'
import type { Manifest } from '../../../../src/core/records/schemas.ts'
import { describeOpenRuns } from '../../../../src/drivers/temporal/restore.ts'

const manifestWith = (inventory: object) =>
  ({ source: 'shop', id: 'x', inventory, consistency: { bundles: {} } }) as unknown as Manifest

it('a restore has no note about open runs if the backup found none', () => {
  expect(describeOpenRuns(manifestWith({ 'open runs': { histories: 0 } }))).toEqual([])
})

it('a restore reports that the histories of open runs were excluded from the backup', () => {
  expect(describeOpenRuns(manifestWith({}))).toEqual([
    'open runs are not restarted, and this recovery point does not have their histories',
  ])
})
