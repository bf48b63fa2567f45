/** Tests fences of one site that run at the same time, as with two workers on its host. */
import { beforeEach, expect, test } from 'vitest'
import { createPair, type Pair } from '../../scripts/toolbox/pair.ts'
import type { CompletedFence } from '../../src/contract/group-watch.ts'
import { fenceSite } from '../../src/failover/fence/fence-site.ts'
import { promoteStandby } from '../../src/failover/promote/promote.ts'
import { inspectSite, type Site } from '../../src/failover/site.ts'
import { fenceIfReplaced } from '../../src/failover/watch/complete-fence.ts'
import { probeSite } from '../../src/failover/watch/probe.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { QUIET, siteOf } from '../support/sites.ts'

let pair: Pair
let east: Site
beforeEach(async () => {
  pair = await createPair({ settings: QUIET })
  east = siteOf(pair, pair.primary)
  return () => pair.destroy()
})

test('two watchers of one host fence the old primary once', async () => {
  const west = siteOf(pair, pair.standby)
  await promoteStandby(west, { epoch: 1, pendingFence: 'attested', recordNoReturn: async () => {} })
  const probeIfPrimary = () => probeSite(west).then((probe) => probe.state === 'primary' && probe)
  const promoted = await until(probeIfPrimary, { timeoutMs: 60_000, label: 'west to be the primary' })

  const reports: CompletedFence[] = []
  const watch = () =>
    fenceIfReplaced(east, {
      ...{ group: 'shop', primary: 'west', primaryHost: 'db2', controlPlane: 'temporal:7233' },
      probeOtherSite: async () => promoted,
      listPromotions: async () => [],
      report: async (fence) => void reports.push(fence),
    })
  expect(await Promise.allSettled([watch(), watch()])).toMatchObject([{ status: 'fulfilled' }, { status: 'fulfilled' }])
  expect(reports).toMatchObject([{ epoch: 1, wasWritable: true }])
  expect(await inspectSite(east)).toMatchObject({ running: false, isFenced: true, epoch: 1 })
})

test('two fences with the same epoch run one after the other', async () => {
  const steps: string[] = []
  const onStep = (name: string) => void (['mask', 'test start'].includes(name) && steps.push(name))
  const fence = () => fenceSite(east, { epoch: 1, mode: 'unplanned', timeoutMs: 5_000, onStep })
  expect(await Promise.allSettled([fence(), fence()])).toMatchObject([{ status: 'fulfilled' }, { status: 'fulfilled' }])
  expect(steps).toEqual(['mask', 'test start', 'mask', 'test start'])
})
