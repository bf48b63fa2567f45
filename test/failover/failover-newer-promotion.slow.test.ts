/** Tests on real servers which evidence of a promotion by hand fences the old primary, and which does not. */
import { rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterEach, beforeEach, expect, test } from 'vitest'
import { createPair, type Pair } from '../../scripts/toolbox/pair.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import type { CompletedFence, SiteProbe } from '../../src/contract/group-watch.ts'
import { isStartBlocked } from '../../src/failover/control-data.ts'
import { raiseEpoch, readEpoch } from '../../src/failover/epoch.ts'
import { fenceSite } from '../../src/failover/fence/fence-site.ts'
import { unfenceSite } from '../../src/failover/promote/abort.ts'
import { inspectSite, type Site } from '../../src/failover/site.ts'
import { type FenceContext, fenceIfReplaced } from '../../src/failover/watch/complete-fence.ts'
import { probeSite } from '../../src/failover/watch/probe.ts'
import type { Promotion } from '../../src/repository/catalog/signed-promotions.ts'
import { QUIET, siteOf } from '../support/sites.ts'

let pair: Pair
let east: Site
let west: Site
let reports: CompletedFence[]
beforeEach(async () => {
  pair = await createPair({ settings: QUIET })
  east = siteOf(pair, pair.primary)
  west = siteOf(pair, pair.standby)
  reports = []
}, 120_000)
afterEach(async () => pair?.destroy(), 120_000)

const SERVING = { role: 'primary', isFenced: false }
const FENCED = { running: false, isFenced: true }

/** Repeats the probe, because it times out on an overloaded machine. */
const awaitState = (site: Site, state: SiteProbe['state']) =>
  until(() => probeSite(site).then((probe) => probe.state === state && probe), {
    timeoutMs: 60_000,
    label: `${site.name} to be ${state}`,
  })

const guard = (
  site: Site,
  other: SiteProbe | undefined,
  promotions: Promotion[] = [],
  change: Partial<FenceContext> = {},
) =>
  fenceIfReplaced(site, {
    ...{ group: 'shop', primary: 'other', primaryHost: 'other', controlPlane: 'first' },
    probeOtherSite: async () => other,
    listPromotions: async () => promotions,
    report: async (fence) => void reports.push(fence),
    ...change,
  })

async function promoteWest() {
  await pair.standby.query('select pg_promote()')
  const probe = await awaitState(west, 'primary')
  const { systemId = '', timeline = 0, forks = [] } = probe
  return { probe, record: { group: 'shop', site: 'west', server: '', systemId, timeline, forks } }
}

test('fences the old primary once after pg_promote, whatever its epoch, and never the new primary or a standby', async () => {
  await guard(west, { ...(await awaitState(east, 'primary')), timeline: 2, forks: [{ timeline: 1, lsn: '0/1' }] })
  expect(await inspectSite(west)).toMatchObject({ role: 'standby', isFenced: false })

  const { probe, record } = await promoteWest()
  await guard(west, await awaitState(east, 'primary'), [record])
  await guard(west, undefined, [record])
  expect(await inspectSite(west)).toMatchObject(SERVING)
  await guard(east, { ...probe, systemId: '1' }, [record])
  await guard(east, { ...probe, forks: undefined })
  expect(await inspectSite(east)).toMatchObject(SERVING)

  await raiseEpoch(east, 3)
  await guard(east, { ...probe, pendingFence: { epoch: 1, method: 'attested' } })
  expect(await inspectSite(east)).toMatchObject({ ...FENCED, epoch: 4 })
  await guard(east, probe)
  expect(reports).toMatchObject([{ site: 'east', method: 'timeline', wasWritable: true }])
  await guard(east, probe, [], { controlPlane: 'second' })
  expect(reports).toEqual([reports[0], reports[0]])

  await unfenceSite(east, 5)
  await guard(east, probe)
  await guard(east, undefined, [record])
  expect(await inspectSite(east)).toMatchObject(SERVING)
})

test('fences on a record only if the promotion was not undone, and the site is not being restored', async () => {
  const standby = await awaitState(west, 'standby')
  const { record } = await promoteWest()
  await guard(east, { state: 'standby' }, [record])
  await guard(east, undefined, [{ ...record, systemId: '1' }])
  await guard(east, undefined, [
    record,
    { ...record, site: 'east', timeline: 3, forks: [...record.forks, { timeline: 2, lsn: 'F/0' }] },
  ])

  const signalFile = join(east.dataDir, 'recovery.signal')
  const beginRestore = () => writeFile(signalFile, '').then(() => [record])
  await guard(east, undefined, [], { listPromotions: beginRestore })
  await rm(signalFile)

  await guard(east, { state: 'standby', walLsn: 'F/0' })
  await guard(east, { state: 'unreachable' }, [record])
  expect(await inspectSite(east)).toMatchObject(SERVING)

  await guard(east, { ...standby, error: undefined })
  await guard(east, { state: 'unreachable' }, [record])
  expect(await inspectSite(east)).toMatchObject(FENCED)
  expect(reports).toMatchObject([{ method: 'record' }])
})

test('leaves a planned switch alone, and fences its old primary if that is started as a primary', async () => {
  await pair.primary.supervise('stop')
  await awaitState(east, 'stopped')
  await expect.poll(async () => (await inspectSite(east)).running).toBe(false)
  const { probe } = await promoteWest()
  await guard(east, probe)
  expect(await isStartBlocked(east)).toBe(false)

  await pair.primary.supervise('start')
  await awaitState(east, 'primary')
  await fenceSite(east, { epoch: 1, mode: 'unplanned', timeoutMs: 60_000 })
  await guard(east, probe)
  expect([await readEpoch(east), reports]).toEqual([1, []])

  await unfenceSite(east, 1)
  await guard(east, probe)
  expect(await inspectSite(east)).toMatchObject(FENCED)
})

test('fences neither site if each has started a timeline of its own', async () => {
  const { probe, record } = await promoteWest()
  const promoteEast = async () => {
    await pair.primary.supervise('stop')
    await expect.poll(async () => (await inspectSite(east)).running).toBe(false)
    await writeFile(join(east.dataDir, 'standby.signal'), '')
    await pair.primary.supervise('start')
    await awaitState(east, 'standby')
    await pair.primary.query('select pg_promote()')
    return awaitState(east, 'primary')
  }
  for (const timeline of [2, 3]) {
    const rival = await promoteEast()
    expect(rival.timeline).toBe(timeline)
    await guard(east, probe)
    await guard(east, undefined, [record])
    await guard(west, rival)
    await guard(west, undefined, [{ ...record, site: 'east', timeline, forks: rival.forks ?? [] }])
    expect([await inspectSite(east), await inspectSite(west)]).toMatchObject([SERVING, SERVING])
  }
})
