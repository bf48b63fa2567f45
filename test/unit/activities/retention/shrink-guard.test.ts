/** Tests retention and the shrink guard with the real activities and an in-memory repository. */
import { describe, expect, it, vi } from 'vitest'
import { inActivity } from '../../../support/activity.ts'

import { type BackupOptions, openRepository, source } from '../../../support/simulated-source.ts'

it('retention counts recovery points whose verification failed', async () => {
  const { backUp, ids } = openRepository({ retention: { keepLast: 7 } })
  const taken = [await backUp(10, { passes: false }), await backUp(10, { passes: false }), await backUp(10)]
  expect(await ids()).toEqual(taken)
})

it('recovery points that are dated in the future do not displace new backups', async () => {
  const { backUp, ids } = openRepository()
  const future = [await backUp(10, { hoursLater: 8760 }), await backUp(10)]
  const taken = [await backUp(10, { hoursLater: -8760 }), await backUp(10), await backUp(10)]
  expect((await ids()).sort()).toEqual([...taken.slice(1), ...future])
})

it('a restore skips a recovery point that is dated in the future, unless there is no other', async () => {
  const { backUp, latest } = openRepository()
  const future = await backUp(10, { hoursLater: 8760 })
  vi.setSystemTime(Date.now() - 8760 * 3_600_000)
  const warnings = [{ id: 'point-choice', message: expect.stringContaining(`${future} is dated in the future`) }]
  expect(await latest()).toMatchObject({ id: future, warnings })
  const current = await backUp(10)
  expect(await latest()).toMatchObject({ id: current, warnings })
})

describe('the shrink guard', () => {
  it('does not accept a second loss together with the first, unless the recovery point before it is named', async () => {
    const { backUp, accept, shrink } = openRepository()
    const taken: string[] = []
    for (const keys of [1000, 400, 410, 0, 0]) taken.push(await backUp(keys, { hoursLater: 24 }))
    const [first = '', , beforeSecondLoss = ''] = taken
    await expect(accept(first)).rejects.toMatchObject({
      code: 'CONFIRM_MISMATCH',
      message: expect.stringContaining('from 410 to 0 keys'),
      next: expect.stringContaining(`holdfast accept shrink orders --point ${beforeSecondLoss}`),
    })
    expect(await shrink()).toMatchObject({ heldId: first })
    await accept(beforeSecondLoss)
    expect(await shrink()).toBeUndefined()
  })

  it('still detects losses after an acceptance if a recovery point is dated in the future', async () => {
    const { backUp, accept, shrink } = openRepository()
    await backUp(1000, { hoursLater: 8760 })
    const full = await backUp(1000, { hoursLater: -8760 })
    await backUp(400)
    await accept(full)
    const reduced = await backUp(400)
    expect(await shrink()).toBeUndefined()
    await backUp(0)
    expect(await shrink()).toMatchObject({ heldId: reduced, before: 400, after: 0 })
  })

  it.each([[[9000, 0, 0, 0, 0]], [[9000, 3, 0, 0, 0]]])(
    'keeps the largest backup before a second loss while the first is unaccepted: %j',
    async (sizes) => {
      const { backUp, ids } = openRepository()
      const taken: string[] = []
      for (const keys of [10, 0, ...sizes]) taken.push(await backUp(keys, { hoursLater: 24 }))
      expect(await ids()).toEqual([taken[0], taken[2], ...taken.slice(-3)])
    },
  )

  it('does not keep a slightly larger backup that is too old to be compared again', async () => {
    const { backUp, ids } = openRepository({ retention: { keepLast: 1 } })
    await backUp(100)
    const newest = [await backUp(90, { hoursLater: 7 * 24 }), await backUp(90, { hoursLater: 24 })]
    expect(await ids()).toEqual(newest)
  })

  it('holds the same single recovery point however often the emptied source is backed up', async () => {
    const { backUp, ids, held, shrink } = openRepository()
    await backUp(3)
    const full = await backUp(3)
    const first = await backUp(0)
    await backUp(0, { hoursLater: 100 })
    const last = [await backUp(0), await backUp(0)]
    expect(await ids()).toEqual([full, first, ...last])
    expect(await held()).toEqual([full])
    expect(await shrink()).toMatchObject({ id: first, heldId: full, unit: 'keys', before: 3, after: 0 })
  })

  const table = (rows: number) => ({
    content: {
      tables: { 'public.t': { rows, digest: '' } },
      sequences: {},
      largeObjects: { count: 0, digest: '' },
      schema: '',
    },
  })
  it.each<[string, BackupOptions, BackupOptions]>([
    ['bytes', { sizeBytes: 100 }, { sizeBytes: 49 }],
    ['rows', table(10), table(4)],
    ['keys', { kind: 'full' }, { kind: 'incremental', counts: { keys: 4 } }],
  ])('detects a loss of %s alone', async (measure, before, after) => {
    const { backUp, shrink } = openRepository()
    const heldId = await backUp(10, before)
    await backUp(10, after)
    expect(await shrink()).toMatchObject({ heldId, unit: measure })
  })

  it('detects a gradual loss although keepLast would have pruned its reference', async () => {
    const { backUp, held } = openRepository()
    const full = await backUp(1000)
    for (const keys of [850, 720, 610, 520, 440, 100, 0]) await backUp(keys, { hoursLater: 3 })
    expect(await held()).toEqual([full])
  })

  it('does not hold a backup that was taken during the deletion, or a failed one if another is complete', async () => {
    const { backUp, held } = openRepository()
    const full = await backUp(1000)
    await backUp(1000, { passes: false })
    await backUp(600, { passes: false })
    await backUp(0)
    expect(await held()).toEqual([full])
  })

  it('ignores exactly half, a slow decline, stored bytes, missing counts and safety backups', async () => {
    const { backUp, shrink } = openRepository()
    await backUp(1000, { storedBytes: 1000 })
    await backUp(500, { storedBytes: 1, kind: 'incremental' })
    for (const keys of [350, 250, 180]) await backUp(keys, { hoursLater: 24 })
    await backUp(0, { kind: 'pre_restore' })
    await backUp(0, { counts: {} })
    expect(await shrink()).toBeUndefined()
  })

  it.each([
    ['off', 0, false],
    ['90%', 10, false],
    ['90%', 9, true],
  ])('with shrinkThreshold %s, 100 keys to %i is a shrink: %s', async (shrinkThreshold, keys, isShrink) => {
    const { backUp, held } = openRepository({ shrinkThreshold })
    await backUp(100)
    await backUp(keys)
    expect(await held()).toHaveLength(isShrink ? 1 : 0)
  })

  it('refuses delete and release, and names the command that accepts the shrink', async () => {
    const { backUp, retention, request, accept } = openRepository()
    const id = await backUp(10)
    const empty = await backUp(0)
    const next = `holdfast accept shrink orders --point ${id} --reason "…"`
    await expect(retention.checkDeletable({ source, id })).rejects.toMatchObject({ code: 'POINT_PROTECTED', next })
    await expect(retention.holdPoint(request(id))).rejects.toMatchObject({ code: 'POINT_PROTECTED', next })
    await expect(accept(empty)).rejects.toMatchObject({ code: 'NOT_FOUND', next })
    const stalePlan = { source, keep: [], delete: [{ id, reason: 'old' }], locked: [], held: [] }
    expect(await inActivity(() => retention.deletePoints(stalePlan))).toMatchObject({ held: [id] })
  })

  it('warns when restoring the latest recovery point, until the shrink is accepted', async () => {
    const { backUp, accept, latest } = openRepository()
    const full = await backUp(10)
    const empty = await backUp(0)
    expect(await latest()).toMatchObject({
      id: empty,
      warnings: [{ message: expect.stringContaining(`holdfast restore orders ${full}`) }],
    })
    await accept(full)
    expect(await latest()).toMatchObject({ id: empty, warnings: [] })
  })

  it('stays accepted after the accepted recovery point is pruned, keeps manual holds, and detects the next loss', async () => {
    const { backUp, retention, request, accept, held, shrink } = openRepository()
    const full = await backUp(1000)
    await retention.holdPoint({ ...request(full), held: true })
    await backUp(100)
    await accept(full)
    await accept(full)
    expect(await shrink()).toBeUndefined()
    for (const keys of [100, 100, 100]) await backUp(keys)
    const last = await backUp(100)
    expect(await held()).toEqual([full])
    await backUp(0)
    expect(await held()).toEqual([full, last])
  })
})
