/** Tests that neither a jump of the clock nor backups on request make retention delete earlier. */
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it, vi } from 'vitest'
import { inActivity } from '../../../support/activity.ts'
import { type Identity, makeIdentity } from '../../../support/age.ts'
import { startTestsAt } from '../../../support/clock.ts'
import { createDeltaSource, source } from '../../../support/delta-source.ts'

let dir: string
let identity: Identity
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-clock-'))
  identity = await makeIdentity(dir)
})
afterAll(() => rm(dir, { recursive: true, force: true }))
startTestsAt()

const skipDays = (days: number) => vi.setSystemTime(Date.now() + days * 86_400_000)

/** Opens a source that has three backups, `intervalDays` apart. */
async function open(settings: object = {}, intervalDays = 1) {
  const retention = { keepLast: 1, keepWithin: '30d' }
  const orders = createDeltaSource({ identity, flags: { increments: undefined }, settings: { retention, ...settings } })
  const backUpAfter = async (days: number) => {
    skipDays(days)
    return (await orders.backUp()).id
  }
  const ids = [await backUpAfter(0), await backUpAfter(intervalDays), await backUpAfter(intervalDays)]
  return { ...orders, ids, backUpAfter, plan: () => orders.activities.planRetention({ source }) }
}

it('deletes nothing by age after a jump of a year, until backups were taken on seven days', async () => {
  const { ids, backUpAfter, prune, plan } = await open()
  skipDays(365)
  expect(await prune()).toEqual(ids)
  expect((await plan()).suspended).toContain(`holdfast accept gap ${source}`)
  for (const days of [0, 0, 0, 0, 0, 0, 0, 0, 1, 1, 1, 1, 1]) await backUpAfter(days)
  expect(await prune()).toEqual(expect.arrayContaining(ids))
  await backUpAfter(1)
  expect((await plan()).delete.map(({ id }) => id)).toEqual(ids.toReversed())
})

it('keeps a safety backup after a jump, and still applies count rules', async () => {
  const { ids, backUp, prune } = await open({ retention: { keepLast: 2 } })
  const safety = await backUp('pre_restore')
  skipDays(365)
  expect((await prune()).sort()).toEqual([...ids.slice(1), safety.id].sort())
})

it('prunes no WAL after a jump', async () => {
  const { activities } = await open()
  skipDays(365)
  const report = await inActivity(() =>
    activities.planWalPruning({ source, archive: 'wal', keep: '7d', prunedIds: [] }),
  )
  expect(report).toMatchObject({
    segments: 0,
    unhealthy: true,
    skipReason: expect.stringContaining('deletion by age waits'),
  })
})

it.each([0, 1])('deletes by age again once a person accepts the gap, after %i new backups', async (count) => {
  const { ids, backUpAfter, activities, plan, catalogOf } = await open()
  skipDays(365)
  const newest = count > 0 ? await backUpAfter(0) : (ids[2] ?? '')
  await activities.holdPoint({
    source,
    id: newest,
    held: true,
    actor: 'ana',
    reason: 'audit',
    at: new Date().toISOString(),
  })
  skipDays(0.01)
  await activities.acceptGap({ source, actor: 'ana' })
  expect((await plan()).delete.map(({ id }) => id)).toContain(ids[0])
  expect((await catalogOf('hot').listPoints(source)).at(-1)).toMatchObject({ id: newest, held: true })
  await backUpAfter(1)
  expect((await plan()).suspended).toBeUndefined()
})

it('does not wait after the clock is corrected', async () => {
  const { ids, backUpAfter, plan } = await open({ retention: { keepLast: 1, keepWithin: '36h' } })
  await backUpAfter(365)
  skipDays(-365)
  expect(await plan()).toMatchObject({ suspended: undefined, delete: [{ id: ids[0] }] })
})

it('does not take the interval of a weekly schedule for a gap', async () => {
  const { ids, plan } = await open(
    { retention: { keepLast: 1, keepWithin: '15d' }, schedules: { scheduled: { calendar: 'Sun 02:00' } } },
    7,
  )
  skipDays(6)
  expect(await plan()).toMatchObject({ suspended: undefined, delete: [{ id: ids[0] }] })
})

it.each(['backup/orders/logical-2026-01-15T02:00:00Z', 'backupSet/shop/set-2026-01-15T02:00:00Z/orders'])(
  'keeps the backup of the run %s despite later requests for the same kind',
  async (workflowId) => {
    const { ids, backUp, backUpAfter, prune } = await open({ retention: { keepLast: 1 } })
    const scheduled = await backUp('scheduled', 10, workflowId)
    for (const days of [1, 1, 1]) await backUpAfter(days)
    const kept = await prune()
    expect(kept).toContain(scheduled.id)
    expect(kept).not.toContain(ids[2])
  },
)
