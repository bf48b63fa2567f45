/** Tests the probes, and the fence that an old primary's host completes by itself, on real servers. */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { createPair, type Pair } from '../../scripts/toolbox/pair.ts'
import type { CompletedFence, SiteProbe } from '../../src/contract/group-watch.ts'
import { epochFolder, raiseEpoch } from '../../src/failover/epoch.ts'
import { readPidFile } from '../../src/failover/fence/stop-server.ts'
import { unfenceSite } from '../../src/failover/promote/abort.ts'
import { promoteStandby } from '../../src/failover/promote/promote.ts'
import { writePendingFence } from '../../src/failover/promotion-records.ts'
import { inspectSite, type Site } from '../../src/failover/site.ts'
import { type FenceContext, fenceIfReplaced } from '../../src/failover/watch/complete-fence.ts'
import { probeSite } from '../../src/failover/watch/probe.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { QUIET, siteOf } from '../support/sites.ts'

let pair: Pair
let east: Site
let west: Site
beforeAll(async () => {
  pair = await createPair({ settings: QUIET })
  east = siteOf(pair, pair.primary)
  west = siteOf(pair, pair.standby)
})
afterAll(async () => pair?.destroy())

/** Repeats the probe, because it times out on an overloaded machine. */
const awaitState = (site: Site, state: SiteProbe['state']) =>
  until(() => probeSite(site).then((probe) => probe.state === state && probe), {
    timeoutMs: 60_000,
    label: `${site.name} to be ${state}`,
  })

const NAMES = { group: 'shop', primary: 'west', primaryHost: 'db2', controlPlane: 'temporal:7233' }
const reports: CompletedFence[] = []
const guardEast = (
  other: SiteProbe | undefined,
  report: FenceContext['report'] = async (fence) => void reports.push(fence),
) => fenceIfReplaced(east, { ...NAMES, probeOtherSite: async () => other, listPromotions: async () => [], report })

test('a probe recognizes a standby that streams, a read-only server, a hung server and a failed login', async () => {
  expect(await awaitState(west, 'standby')).toMatchObject({ silentMs: expect.any(Number) })
  await awaitState({ ...east, database: { ...east.database, dbname: 'missing' } }, 'rejecting')
  await pair.primary.query('alter database template1 set default_transaction_read_only = on')
  await awaitState({ ...east, database: { ...east.database, dbname: 'template1' } }, 'read-only')
  const { pid } = (await readPidFile(east)) as { pid: number }
  process.kill(pid, 'SIGSTOP')
  await awaitState(east, 'hung').finally(() => process.kill(pid, 'SIGCONT'))
})

test('fences the old primary once, and only while the promotion of the other site is the latest event', async () => {
  await writePendingFence(west, { epoch: 1, method: 'attested' })
  await guardEast(await awaitState(west, 'standby'))
  await promoteStandby(west, { epoch: 2, pendingFence: 'attested', recordNoReturn: async () => {} })
  // Without the history, the pending fence is the only evidence.
  const promoted = { ...(await awaitState(west, 'primary')), forks: undefined }
  expect(promoted).toMatchObject({ promotedEpoch: 2, pendingFence: { epoch: 2, method: 'attested' } })
  for (const other of [
    undefined,
    { ...promoted, systemId: '1' },
    { ...promoted, timeline: 1 },
    { ...promoted, pendingFence: undefined },
  ])
    await guardEast(other)
  await raiseEpoch(east, 3)
  await guardEast(promoted)
  expect(await inspectSite(east)).toMatchObject({ running: true, isFenced: false })

  await rm(join(epochFolder(east), 'epoch'))
  await expect(guardEast(promoted, () => Promise.reject(new Error('Temporal is unreachable')))).rejects.toThrow(
    'Temporal',
  )
  expect(await inspectSite(east)).toMatchObject({ running: false, isFenced: true, epoch: 2 })
  await guardEast(undefined)
  await guardEast(promoted)
  expect(reports).toMatchObject([{ site: 'east', epoch: 2, wasWritable: true, fencedAt: expect.any(String) }])

  await unfenceSite(east, 2)
  await guardEast(promoted)
  expect(await inspectSite(east)).toMatchObject({ running: true, isFenced: false })
})
