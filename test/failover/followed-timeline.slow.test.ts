/** Tests the timeline that a plan uses for a standby that does not stream. */
import { copyFile } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, onTestFinished, test } from 'vitest'
import { fenceSite } from '../../src/failover/fence/fence-site.ts'
import { readFollowedTimeline } from '../../src/failover/followed-timeline.ts'
import { promoteStandby } from '../../src/failover/promote/promote.ts'
import { rejoinAsStandby } from '../../src/failover/rebuild/standby.ts'
import { readPosition, withSite } from '../../src/failover/site.ts'
import { catchUp, holdBack, openSides } from '../support/failback.ts'
import { createPlanner } from '../support/failover-plans.ts'

async function switchToWest() {
  const { pair, east, west } = await openSides()
  onTestFinished(() => pair.destroy())
  const { lsn, timeline } = await fenceSite(east.site, { epoch: 1, mode: 'planned', timeoutMs: 60_000 })
  const promotion = { epoch: 1, mustReach: { lsn, timeline }, recordNoReturn: async () => {} }
  return { east, west, ...(await promoteStandby(west.site, promotion)), ...createPlanner(pair) }
}

test('is the new timeline before the first restartpoint after a planned switch', async () => {
  const { east, west, inspect, plan } = await switchToWest()
  await rejoinAsStandby({ site: east.site, primary: west.site, epoch: 1 })
  await west.place.query('insert into t values (1)')
  await catchUp(west, east)
  await holdBack(east)
  expect(await withSite(east.site, readPosition)).toMatchObject({ timeline: 1 })

  expect(await inspect('east')).toMatchObject({ role: 'standby', timeline: 2 })
  expect((await plan('unplanned')).lag).toMatchObject({ known: true })
})

test('is a timeline of which the site has only the history, unless its replay has passed the fork', async () => {
  const { east, west, forkLsn } = await switchToWest()
  await copyFile(join(west.site.dataDir, 'pg_wal/00000002.history'), join(east.site.dataDir, 'pg_wal/00000002.history'))
  expect(await readFollowedTimeline(east.site, 1, forkLsn)).toBe(2)
  expect(await readFollowedTimeline(east.site, 1, '1/0')).toBe(1)
  expect(await readFollowedTimeline(east.site, 1)).toBe(1)
})
