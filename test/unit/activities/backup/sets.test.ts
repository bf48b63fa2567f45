/** Tests the fingerprint of the restore target for a member of a recovery set. */
import { expect, it } from 'vitest'
import type { Services } from '../../../../activities/runtime/services.ts'
import { createSetActivities } from '../../../../activities/backup/sets.ts'
import { NEW_INSTANCE_FINGERPRINT } from '../../../../src/core/points/ids.ts'
import { inActivity } from '../../../support/activity.ts'

const readTargetFingerprint = (driver: object) =>
  inActivity(() =>
    createSetActivities({ config: {}, driver: async () => driver } as unknown as Services).readTargetFingerprint({
      source: 'orders',
    }),
  )

it('returns the fingerprint of the live system for a driver that restores in place', async () => {
  expect(await readTargetFingerprint({ kind: 'redis', inPlace: { fingerprint: async () => 'cache:6379/7' } })).toBe(
    'cache:6379/7',
  )
})

it('returns the new-instance fingerprint for a driver that cannot restore in place', async () => {
  expect(await readTargetFingerprint({ kind: 'postgres-physical' })).toBe(NEW_INSTANCE_FINGERPRINT)
})
