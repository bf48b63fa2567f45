/** Tests that a stale attempt to commit a restore in place detects that it is stale. */
import { Context } from '@temporalio/activity'
import { expect, it } from 'vitest'
import { createRestoreActivities } from '../../../../activities/restore/restore.ts'
import type { Services } from '../../../../activities/runtime/services.ts'
import type { InPlaceRequest } from '../../../../src/drivers/source.ts'
import { inActivity } from '../../../support/activity.ts'

const live = {
  commit: async ({ context }: InPlaceRequest) => {
    await context.requireCurrent?.()
    return { database: 'orders' }
  },
}
const manifest = { source: 'orders', driver: 'command' }
const services = {
  config: { sources: { orders: { driver: 'command' } }, encryption: {} },
  scratchRoot: () => '/scratch',
  driver: async () => ({ inPlace: live }),
  store: async () => ({}),
  catalog: async () => ({
    readManifest: async () => ({ manifest }),
    headers: () => undefined,
    scan: async () => ({ points: [] }),
  }),
} as unknown as Services
/** Runs the commit activity as `attempt`, while Temporal reports attempt 2 as current. */
const commitRestore = (attempt: number) =>
  inActivity(() => {
    const describeWorkflowExecution = async () => ({ pendingActivities: [{ activityId: 'swap', attempt: 2 }] })
    Object.assign(Context.current(), { client: { workflowService: { describeWorkflowExecution } } })
    Object.assign(Context.current().info, { activityId: 'swap' })
    return createRestoreActivities(services).commitRestore({
      source: 'orders',
      id: 'x',
      instance: 'restore-1',
      destination: { kind: 'in-place' },
      confirm: '',
    })
  }, attempt)

it('the current attempt commits the restore, and a stale attempt fails with CANCELLED', async () => {
  expect(await commitRestore(2)).toEqual({ database: 'orders' })
  await expect(commitRestore(1)).rejects.toMatchObject({ code: 'CANCELLED' })
})
