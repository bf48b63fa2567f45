/** Recovery points in second repositories and in archive classes: copied, proved, kept and brought back by the real activities. */
import { rename, rm } from 'node:fs/promises'
import { ListObjectVersionsCommand, PutObjectCommand } from '@aws-sdk/client-s3'
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, afterEach, beforeAll, describe, expect, test } from 'vitest'
import { copyPoint } from '../../src/catalog/copy.ts'
import { viewQuery } from '../../src/contract/messages.ts'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { HoldfastError } from '../../src/core/errors.ts'
import { pointId } from '../../src/core/ids.ts'
import { until } from '../../src/process/wait.ts'
import { createFolderStore } from '../../src/storage/folder.ts'
import { readAll } from '../../src/storage/store.ts'
import { type ArchivingS3, startArchivingS3 } from '../support/archived.ts'
import { verifier } from '../support/catalog.ts'
import { type ArchivedSource, archivedSource } from '../support/workflows/archived.ts'
import { type CopiedSource, copiedSource } from '../support/workflows/copied.ts'
import { failing } from '../support/workflows/failing.ts'
import { createGate, endOf, POINT, refused, sourceFakes } from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
let source: CopiedSource | undefined
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())
afterEach(async () => {
  await source?.close()
  source = undefined
})

let count = 0
const start = (type: string, input: object = {}): Promise<WorkflowHandle> =>
  stage.client.workflow.start(type, { taskQueue: 'holdfast', workflowId: `${type}-${++count}`, args: [{ source: 'orders', ...input }] })
const run = async (type: string, input?: object) => (await start(type, input)).result()
const outcomeOf = async (handle: WorkflowHandle) => (await handle.describe()).typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome)

/** An id of so many days ago. */
const daysAgo = (days: number) => pointId(new Date(Date.now() - days * 86_400_000), 'scheduled')

async function open(...lines: string[]): Promise<CopiedSource> {
  source = await copiedSource(...lines)
  return source
}

describe('copies', () => {
  test('are brought where they are missing, proved there, and kept as long as it is said for there', async () => {
    const ids = [30, 20, 10, 1].map(daysAgo)
    const orders = await open('copies: [dr]', 'retention: { keepLast: 1, repositories: { dr: { keepLast: 2 } } }')
    for (const id of ids.slice(0, 3)) await orders.take(id)
    await stage.play(orders.fakes, async () => {
      const report = await run('copyPoints')
      expect(report).toMatchObject({ outcome: 'success', copies: [{ to: 'dr', proved: 2 }], warnings: [] })
      expect(report.copies[0].copied).toEqual([ids[2], ids[1]])
      const proofs = await (await orders.catalog('dr')).proofsOf('orders', ids[2] ?? '')
      expect(proofs).toMatchObject([{ depth: 'read', ok: true }])
      await orders.take(ids[3] ?? '')
      expect(await run('copyPoints', { to: 'dr' })).toMatchObject({ copies: [{ copied: [ids[3]], proved: 1 }] })
      expect(await orders.idsIn('dr')).toEqual(ids.slice(2))
      expect(await orders.idsIn('hot')).toEqual(ids)
      expect(await run('retention')).toMatchObject([
        {
          delete: ids
            .slice(0, 3)
            .reverse()
            .map((id) => ({ id })),
        },
      ])
      expect(await run('copyPoints')).toMatchObject({ outcome: 'success', copies: [{ copied: [], proved: 0 }] })
      expect(await orders.idsIn('dr')).toEqual(ids.slice(2))
    })
  })

  test('of a point that is damaged where it comes from are not made; the others are, and the next run tries again', async () => {
    const [bad, good] = [daysAgo(2), daysAgo(1)]
    const orders = await open('copies: [{ to: dr, verify: list }]')
    const key = (await orders.take(bad)).artifacts[0]?.key ?? ''
    await orders.take(good)
    await orders.damage('hot', key)
    await stage.play(orders.fakes, async () => {
      const handle = await start('copyPoints')
      const report = await handle.result()
      expect(report.copies).toMatchObject([{ copied: [good] }])
      expect(report.warnings).toEqual([expect.stringContaining(`dr: Cannot copy ${bad}: ${key} has the BLAKE3`)])
      expect(await outcomeOf(handle)).toBe('degraded')
      expect(await orders.idsIn('dr')).toEqual([good])
      await orders.damage('hot', key)
      expect(await run('copyPoints')).toMatchObject({ outcome: 'success', copies: [{ copied: [bad] }] })
    })
  })

  test('that were damaged there are found by a proof there, and brought again; a missing proof is made by the next run', async () => {
    const orders = await open('copies: [dr]')
    const { id, artifacts } = await orders.take(daysAgo(1))
    await stage.play(orders.fakes, async () => {
      await run('copyPoints')
      await orders.damage('dr', artifacts[0]?.key ?? '')
      expect(await endOf(run('verifyRestore', { recoveryPoint: id, depth: 'read', repository: 'dr' }))).toMatchObject({
        code: 'VERIFY_FAILED',
      })
      expect(await (await orders.catalog('dr')).listPoints('orders')).toMatchObject([{ proof: { ok: false } }])
      expect(await run('copyPoints')).toMatchObject({ outcome: 'success', copies: [{ copied: [id], proved: 1 }] })
      expect(await (await orders.catalog('dr')).listPoints('orders')).toMatchObject([{ proof: { depth: 'read', ok: true } }])
      await rm(orders.pathOf('dr', `holdfast/v1/orders/${id}/proofs`), { recursive: true })
      expect(await run('copyPoints')).toMatchObject({ copies: [{ copied: [], proved: 1 }] })
    })
  })

  test('know of a hold before retention there asks for it', async () => {
    const [old, young] = [daysAgo(9), daysAgo(1)]
    const orders = await open('copies: [dr]', 'retention: { repositories: { dr: { keepLast: 1 } } }')
    await orders.take(old)
    await stage.play(orders.fakes, async () => {
      await run('copyPoints')
      await run('holdRecoveryPoint', { recoveryPoint: old, actor: 'ana', reason: 'legal case' })
      await orders.take(young)
      expect(await run('copyPoints')).toMatchObject({ outcome: 'success' })
      expect(await orders.idsIn('dr')).toEqual([old, young])
    })
  })

  test('bring the sets that name them: one is found where the repositories of its sources are gone', async () => {
    const orders = await open('copies: [dr]')
    const { id } = await orders.take(daysAgo(1))
    const member = { source: 'orders', repository: 'hot', required: true, after: [], barrier: {}, id }
    const at = '2026-01-15T12:00:00Z'
    const record = { format: 'holdfast/v1', type: 'set', set: 'all', id: '20260115_120000_all', createdAt: at, completedAt: at } as const
    const rest = { complete: true, members: [member], checks: [], workflowId: 'w', runId: 'r' }
    await (await orders.catalog('hot')).publishSet({ ...record, ...rest })
    await stage.play(orders.fakes, () => run('copyPoints'))
    await rename(orders.pathOf('hot'), `${orders.pathOf('hot')}-gone`)
    expect(await orders.findSet()).toMatchObject({ id: record.id, members: [{ source: 'orders', id }] })
    await rename(orders.pathOf('dr'), `${orders.pathOf('dr')}-gone`)
    await expect(orders.findSet()).rejects.toMatchObject({ code: 'NOT_FOUND', object: orders.pathOf('hot').replace(/\/$/, '') })
  })

  test('that are all that is left of a point can be held and deleted where they are', async () => {
    const [old, young] = [daysAgo(9), daysAgo(1)]
    const orders = await open('copies: [dr]', 'retention: { keepLast: 1, repositories: { dr: { keepLast: 2 } } }')
    for (const id of [old, young]) await orders.take(id)
    await stage.play(orders.fakes, async () => {
      await run('copyPoints')
      await run('retention')
      const there = { recoveryPoint: old, repository: 'dr' }
      await run('holdRecoveryPoint', { ...there, actor: 'ana', reason: 'legal case' })
      expect(await endOf(run('deleteRecoveryPoint', { ...there, confirm: old }))).toMatchObject({ code: 'POINT_PROTECTED' })
      await run('holdRecoveryPoint', { ...there, held: false, actor: 'ana', reason: 'over' })
      expect(await run('deleteRecoveryPoint', { ...there, confirm: old })).toMatchObject({ outcome: 'success', repository: 'dr' })
      expect([await orders.idsIn('hot'), await orders.idsIn('dr')]).toEqual([[young], [young]])
    })
  })

  test('go to each repository by itself: one that is away keeps no other from its copies', async () => {
    const orders = await open('copies: [dr, offsite]')
    const { id } = await orders.take(daysAgo(1))
    await rm(orders.pathOf('dr'), { recursive: true })
    await stage.play(orders.fakes, async () => {
      const report = await run('copyPoints')
      expect(report).toMatchObject({ outcome: 'degraded', copies: [{ to: 'offsite', copied: [id] }] })
      expect(report.warnings).toEqual([expect.stringContaining('dr: ')])
      expect(await endOf(run('copyPoints', { to: 'dr' }))).toMatchObject({ code: 'NOT_FOUND' })
      expect(await endOf(run('copyPoints', { to: 'elsewhere' }))).toMatchObject({ code: 'INPUT_INVALID', object: 'elsewhere' })
    })
  })

  test('are made by one run at a time', async () => {
    const gate = createGate()
    const fakes = sourceFakes()
    await stage.play({ ...fakes, copyPoint: gate.wait(fakes['copyPoint'] as never) }, async () => {
      const first = await start('copyPoints')
      await gate.reached()
      expect(await endOf(run('copyPoints'))).toMatchObject({ code: 'BUSY', object: 'copies/orders/dr' })
      gate.open()
      expect(await first.result()).toMatchObject({ copies: [{ copied: [POINT] }] })
    })
  })
})

describe('a backup', () => {
  const copied = (copies: string[], own = {}) =>
    sourceFakes({ resolveSource: async () => ({ driver: 'postgres-logical', ...(copies.length > 0 && { copies }) }), ...own })

  test('is copied right after it, where the copies have no schedule of their own', async () => {
    await stage.play(copied(['dr']), async () => {
      expect(await run('backup')).toMatchObject({ outcome: 'success', id: POINT, copies: ['dr'], warnings: [] })
      expect(stage.ran.filter((name) => ['publish', 'copyPoint', 'planRetention'].includes(name))).toEqual([
        'publish',
        'copyPoint',
        'planRetention',
        'planRetention',
      ])
    })
  })

  test('stays a point where its copy fails, and says so', async () => {
    const copyPoint = async () => {
      throw refused('SPACE_SHORT', 'the disk is full')
    }
    await stage.play(copied(['dr'], { copyPoint }), async () => {
      const result = await run('backup')
      expect(result).toMatchObject({ outcome: 'degraded', warnings: [`copy to dr: Cannot copy ${POINT}: the disk is full`] })
      expect(result).not.toHaveProperty('copies')
    })
  })

  test('before a restore or a migration waits for no copies', async () => {
    await stage.play(copied(['dr']), async () => {
      for (const kind of ['pre_restore', 'pre_migration']) await run('backup', { kind })
      expect(stage.ran).not.toContain('copyPoint')
    })
  })
})

describe('a restore', () => {
  const BACK = { recoveryPoint: 'latest', requestedBy: 'ana' }

  async function withCopy(): Promise<{ orders: CopiedSource; id: string; key: string }> {
    const orders = await open('copies: [dr]')
    const { id, artifacts } = await orders.take(daysAgo(1))
    const [hot, dr] = [await createFolderStore(orders.pathOf('hot')), await createFolderStore(orders.pathOf('dr'))]
    await copyPoint({ store: hot, verifier }, dr, { source: 'orders', id })
    return { orders, id, key: artifacts[0]?.key ?? '' }
  }

  test('prefers the repository of the source, and says nothing of copies', async () => {
    const { orders, id } = await withCopy()
    await orders.damage('dr', `holdfast/v1/orders/${id}/manifest.json`)
    await stage.play(orders.fakes, async () => {
      const report = await run('restore', BACK)
      expect(report).toMatchObject({ outcome: 'success', id })
      expect(report).not.toHaveProperty('repository')
      expect(report).not.toHaveProperty('warnings')
    })
  })

  test('takes the copy where that repository is gone', async () => {
    const { orders, id } = await withCopy()
    await rename(orders.pathOf('hot'), `${orders.pathOf('hot')}-gone`)
    await stage.play(orders.fakes, async () => {
      const report = await run('restore', BACK)
      expect(report).toMatchObject({ outcome: 'degraded', id, repository: 'dr' })
      expect(report.warnings).toEqual([expect.stringMatching(/^Cannot read the recovery point from hot .* the copy in dr is used$/)])
      expect(orders.restored).toEqual([`files of ${id}`])
    })
  })

  test('takes the copy where the point is damaged, whose failed proof stands where it was found', async () => {
    const { orders, id, key } = await withCopy()
    await orders.damage('hot', key)
    await stage.play(orders.fakes, async () => {
      const report = await run('restore', { ...BACK, recoveryPoint: id })
      expect(report).toMatchObject({ outcome: 'degraded', id, repository: 'dr' })
      expect(report.warnings).toEqual([expect.stringContaining(`the copy of ${id} in dr is used`)])
      expect(orders.restored).toEqual([`files of ${id}`])
      expect(await (await orders.catalog('hot')).listPoints('orders')).toMatchObject([{ proof: { depth: 'read', ok: false } }])
    })
  })

  test('takes the copy where the manifest was altered', async () => {
    const { orders, id } = await withCopy()
    await orders.damage('hot', `holdfast/v1/orders/${id}/manifest.json`)
    await stage.play(orders.fakes, async () => {
      expect(await run('restore', { ...BACK, recoveryPoint: id })).toMatchObject({ outcome: 'degraded', repository: 'dr' })
    })
  })

  test('ends as without copies where none of them is whole', async () => {
    const { orders, id, key } = await withCopy()
    for (const repository of ['hot', 'dr'] as const) await orders.damage(repository, key)
    await stage.play(orders.fakes, async () => {
      expect(await endOf(run('restore', BACK))).toMatchObject({ code: 'INTEGRITY', object: expect.stringContaining(id) })
      expect(orders.restored).toEqual([])
    })
  })

  test('of a point that is kept off-site only takes it from there, which is nothing to warn of', async () => {
    const { orders, id } = await withCopy()
    await orders.take(daysAgo(0))
    await (await orders.catalog('hot')).deletePoint('orders', id)
    await stage.play(orders.fakes, async () => {
      const report = await run('restore', { ...BACK, recoveryPoint: id })
      expect(report).toMatchObject({ outcome: 'success', id, repository: 'dr' })
      expect(report).not.toHaveProperty('warnings')
    })
  })

  test('from a repository that was named asks no other', async () => {
    const { orders, key } = await withCopy()
    await stage.play(orders.fakes, async () => {
      expect(await run('restore', { ...BACK, repository: 'dr' })).toMatchObject({ outcome: 'success', repository: 'dr' })
      await orders.damage('dr', key)
      expect(await endOf(run('restore', { ...BACK, repository: 'dr' }))).toMatchObject({ code: 'INTEGRITY' })
      expect(await endOf(run('restore', { ...BACK, repository: 'offsite' }))).toMatchObject({ code: 'NOT_FOUND', object: 'offsite' })
    })
  })

  test.each(['read', 'full'])('is proved with the copy where the point is damaged, at depth %s too', async (depth) => {
    const { orders, id, key } = await withCopy()
    await orders.damage('hot', key)
    await stage.play(orders.fakes, async () => {
      const handle = await start('verifyRestore', { recoveryPoint: id, depth })
      expect(await handle.result()).toMatchObject({ ok: true, depth, repository: 'dr', outcome: 'degraded' })
      expect(await outcomeOf(handle)).toBe('degraded')
      expect(await (await orders.catalog('hot')).listPoints('orders')).toMatchObject([{ proof: { depth: 'read', ok: false } }])
      expect(await (await orders.catalog('dr')).listPoints('orders')).toMatchObject([{ proof: { depth, ok: true } }])
    })
  })
})

// Points in an archive class: moved there by retention, and brought back by runs that wait; by the real activities on the stand-in for S3.
describe('storage classes', () => {
  let s3: ArchivingS3
  beforeAll(async () => {
    s3 = await startArchivingS3()
  })
  afterAll(async () => {
    for (const source of opened) await source.close()
    await s3?.stop()
  })

  const opened: ArchivedSource[] = []
  const open = async (transitions: string, options?: Parameters<typeof archivedSource>[3]) => {
    const source = await archivedSource(s3, `cold-${++count}`, transitions, options)
    opened.push(source)
    return source
  }

  const INTO_GLACIER = '[{ after: 30d, storageClass: STANDARD_IA }, { after: 90d, storageClass: GLACIER }]'

  describe('retention', () => {
    test('moves what is old enough, after it said so in a dry run, and once', async () => {
      const orders = await open(INTO_GLACIER)
      const [old, middle, young] = [daysAgo(100), daysAgo(40), daysAgo(1)]
      for (const id of [old, middle, young]) await orders.take(id)
      await stage.play(orders.fakes, async () => {
        const move = [
          { id: middle, storageClass: 'STANDARD_IA' },
          { id: old, storageClass: 'GLACIER' },
        ]
        expect(await run('retention', { dryRun: true })).toMatchObject([{ move, delete: [] }])
        expect(stage.ran).not.toContain('movePoints')
        expect(await run('retention')).toMatchObject([{ move, moved: { objects: 4, locked: 0 } }])
        expect([await orders.classes(old), await orders.classes(middle), await orders.classes(young)]).toEqual([
          ['GLACIER', 'GLACIER'],
          ['STANDARD_IA', 'STANDARD_IA'],
          [undefined, undefined],
        ])
        const [again] = await run('retention')
        expect(again).not.toHaveProperty('move')
        const listed = await orders.catalog.listPoints('orders')
        expect(listed.map(({ storageClasses }) => storageClasses)).toEqual([['GLACIER'], ['STANDARD_IA'], undefined])
      })
    })

    test('goes on where a try was killed between two objects', async () => {
      const orders = await open('[{ after: 90d, storageClass: GLACIER }]')
      const old = daysAgo(100)
      const { artifacts } = await orders.take(old)
      await orders.take(daysAgo(1))
      await orders.store.classes?.moveTo(artifacts[0]?.key ?? '', 'GLACIER')
      await stage.play(orders.fakes, async () => {
        expect(await run('retention')).toMatchObject([{ move: [{ id: old }], moved: { objects: 1 } }])
        expect(await orders.classes(old)).toEqual(['GLACIER', 'GLACIER'])
      })
    })

    test('leaves an object that is not what was stored as it is, with what lies below it, and says so', async () => {
      const orders = await open('[{ after: 90d, storageClass: GLACIER }]', { versions: true })
      const old = daysAgo(100)
      const { artifacts } = await orders.take(old)
      await orders.take(daysAgo(1))
      const { key = '' } = artifacts[0] ?? {}
      const Key = `kept here/${key}`
      const Body = Buffer.alloc((await readAll(orders.store, key)).length, 'x')
      await s3.client.send(new PutObjectCommand({ Bucket: orders.bucket, Key, Body, ChecksumAlgorithm: 'CRC32' }))
      await stage.play(orders.fakes, async () => {
        const retention = await start('retention')
        const unlike = { objects: 1, first: expect.stringContaining(`${key} has the checksum`) }
        expect(await retention.result()).toMatchObject([{ moved: { objects: 1, unlike } }])
        const { typedSearchAttributes } = await retention.describe()
        expect(typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome)).toBe('degraded')
        expect(await orders.classes(old)).toEqual([undefined, 'GLACIER'])
        const { Versions = [] } = await s3.client.send(new ListObjectVersionsCommand({ Bucket: orders.bucket, Prefix: Key }))
        expect(Versions.map(({ StorageClass }) => StorageClass)).toEqual(['STANDARD', 'STANDARD'])
      })
    })
  })

  describe('a point in an archive', () => {
    test('is proved by nobody who has not asked for a thaw; a schedule proves one that can be read', async () => {
      const orders = await open('[{ after: 90d, storageClass: GLACIER }]')
      const [old, young] = [daysAgo(100), daysAgo(1)]
      for (const id of [old, young]) await orders.take(id)
      await stage.play(orders.fakes, async () => {
        await orders.archive(old)
        const refused = await endOf(run('verifyRestore', { recoveryPoint: old }))
        expect(refused).toMatchObject({ code: 'POINT_ARCHIVED', object: old, next: expect.stringContaining('--retrieve') })
        expect(stage.ran).not.toContain('proveRestore')
        expect(await run('verifyRestore', { recoveryPoint: old, depth: 'list' })).toMatchObject({ id: old, ok: true })
        for (let tries = 0; tries < 4; tries++)
          expect(await run('verifyRestore', { recoveryPoint: 'random', depth: 'read' })).toMatchObject({ id: young, ok: true })
        expect((await orders.catalog.listPoints('orders')).every(({ proof }) => proof?.ok)).toBe(true)
      })
    })

    test('is restored whole once it is thawed: the run shows what it waits for, and locks nobody out meanwhile', async () => {
      const orders = await open('[{ after: 90d, storageClass: DEEP_ARCHIVE }]')
      const [old, young] = [daysAgo(100), daysAgo(1)]
      for (const id of [old, young]) await orders.take(id)
      await stage.play(orders.fakes, async () => {
        await run('retention')
        s3.hold()
        const restore = await start('restore', { recoveryPoint: old, requestedBy: 'ana' })
        const waits = async () => (await restore.query(viewQuery)).steps.find(({ name }) => name === 'thaw')?.detail
        await until(async () => (await waits()) !== undefined, { what: 'the run to wait for the thaw', timeoutMs: 120_000, everyMs: 500 })
        expect(await waits()).toContain('0 of 2 objects are retrieved from DEEP_ARCHIVE (Standard)')
        expect(await run('verifyRestore', { recoveryPoint: young, depth: 'read' })).toMatchObject({ ok: true })
        expect(orders.restored).toEqual([])
        s3.release()
        expect(await restore.result()).toMatchObject({ id: old, outcome: 'success' })
        expect(orders.restored).toEqual([`files of ${old}`, `more of ${old}`])
        // Thawed by now: nobody has to ask.
        expect(await run('verifyRestore', { recoveryPoint: old, depth: 'read' })).toMatchObject({ id: old, ok: true })
      })
    })

    test('is what a recovery to a point in time begins with once it is thawed, by itself and without a lock meanwhile', async () => {
      const orders = await open('[{ after: 90d, storageClass: GLACIER }]')
      const [old, young] = [daysAgo(100), daysAgo(1)]
      for (const id of [old, young]) await orders.take(id)
      await stage.play(orders.fakes, async () => {
        await orders.archive(old)
        s3.hold()
        const recovery = await start('pointInTimeRecovery', { target: { time: new Date(Date.now() - 50 * 86_400_000).toISOString() } })
        const waits = async () => (await recovery.query(viewQuery)).steps.find(({ name }) => name === 'thaw')?.detail
        await until(async () => (await waits()) !== undefined, { what: 'the run to wait for the thaw', timeoutMs: 120_000, everyMs: 500 })
        expect(await run('verifyRestore', { recoveryPoint: young, depth: 'read' })).toMatchObject({ ok: true })
        expect(orders.restored).toEqual([])
        s3.release()
        expect(await recovery.result()).toMatchObject({ base: old, outcome: 'success' })
        expect(orders.restored).toEqual([`files of ${old}`, `more of ${old}`])
      })
    })

    test('is copied by nobody who has not asked for a thaw; who did has the others at once, and these when they can be read', async () => {
      const orders = await open('[{ after: 90d, storageClass: GLACIER }]', { copies: ['dr'] })
      const ids = [daysAgo(120), daysAgo(100), daysAgo(1)]
      for (const id of ids) await orders.take(id)
      const there = async () => (await orders.copied.listPoints('orders')).map(({ id }) => id)
      await stage.play(orders.fakes, async () => {
        await orders.archive(...ids.slice(0, 2))
        s3.hold()
        const without = await run('copyPoints')
        const why = expect.stringContaining('it is in GLACIER. To retrieve it: holdfast copy --retrieve')
        expect(without).toMatchObject({
          outcome: 'success',
          copies: [
            {
              copied: [ids[2]],
              passedOver: [
                { id: ids[1], why },
                { id: ids[0], why },
              ],
            },
          ],
        })
        const newest = daysAgo(0)
        await orders.take(newest)
        const copy = await start('copyPoints', { thaw: true })
        const waits = async () => (await copy.query(viewQuery)).steps.find(({ name }) => name === 'thaw')?.detail
        await until(async () => (await waits()) !== undefined, { what: 'the run to wait for the thaw', timeoutMs: 120_000, everyMs: 500 })
        expect(await waits()).toContain(`${ids[1]}: 0 of 2 objects are retrieved from GLACIER (Standard), and 1 more recovery points`)
        expect(await there()).toEqual([ids[2], newest])
        // Nobody else who copies is kept waiting.
        expect(await run('copyPoints')).toMatchObject({ outcome: 'success' })
        s3.release()
        const report = await copy.result()
        expect(report).toMatchObject({ outcome: 'success', copies: [{ to: 'dr', proved: 3, passedOver: [] }], warnings: [] })
        expect(report.copies[0].copied).toEqual([newest, ids[1], ids[0]])
        expect(await there()).toEqual([...ids, newest])
      })
    })

    test('that several repositories lack is asked for once; each has the rest at once, and is brought only what it lacks', async () => {
      const orders = await open('[{ after: 90d, storageClass: GLACIER }]', { copies: ['dr', 'offsite'] })
      const [first, second, young] = [daysAgo(120), daysAgo(100), daysAgo(1)]
      for (const id of [first, young]) await orders.take(id)
      await stage.play(orders.fakes, async () => {
        await run('copyPoints', { to: 'offsite' })
        await orders.take(second)
        const newest = daysAgo(0)
        await orders.take(newest)
        await orders.archive(first, second)
        s3.hold()
        const copy = await start('copyPoints', { thaw: true })
        const waits = async () => (await copy.query(viewQuery)).steps.find(({ name }) => name === 'thaw')?.detail
        await until(async () => (await waits()) !== undefined, { what: 'the run to wait for the thaw', timeoutMs: 120_000, everyMs: 500 })
        // Both points, of which one repository lacks both and the other one.
        expect(await waits()).toMatch(/0 of 2 objects are retrieved from GLACIER \(Standard\), and 1 more recovery points;/)
        expect([await orders.idsIn('dr'), await orders.idsIn('offsite')]).toEqual([
          [young, newest],
          [first, young, newest],
        ])
        expect(await run('copyPoints', { to: 'offsite' })).toMatchObject({ outcome: 'success' })
        s3.release()
        expect(await copy.result()).toMatchObject({
          outcome: 'success',
          copies: [
            { to: 'dr', copied: [newest, young, second, first], proved: 4, passedOver: [] },
            { to: 'offsite', copied: [newest, second], proved: 2, passedOver: [] },
          ],
          warnings: [],
        })
        for (const repository of ['dr', 'offsite'] as const) expect(await orders.idsIn(repository)).toEqual([first, second, young, newest])
      })
    })

    test('of one repository of copies keeps no other from its own, and is brought and thawed for nobody again', async () => {
      const orders = await open('[{ after: 90d, storageClass: GLACIER }]', { copies: ['icy', 'dr'] })
      const [old, young] = [daysAgo(100), daysAgo(1)]
      for (const id of [old, young]) await orders.take(id)
      const copied = (to: string, ids: string[]) => ({ to, copied: ids, proved: ids.length, passedOver: [] })
      await stage.play(orders.fakes, async () => {
        // Proved there, and moved by the rules of there.
        expect(await run('copyPoints', { to: 'icy' })).toMatchObject({ outcome: 'success', copies: [copied('icy', [young, old])] })
        expect(await orders.classesIn('icy', old)).toEqual(['GLACIER', 'GLACIER'])
        expect(await orders.classes(old)).toEqual([undefined, undefined])
        for (const [thaw, brought] of [
          [false, [young, old]],
          [true, []],
        ] as const)
          expect(await run('copyPoints', { thaw })).toMatchObject({
            outcome: 'success',
            copies: [copied('icy', []), copied('dr', [...brought])],
            warnings: [],
          })
        expect(stage.ran).not.toContain('thawPoint')
        expect(await orders.idsIn('dr')).toEqual([old, young])
      })
    })

    test('that is deleted while a copy of it is waited for holds up no other', async () => {
      const orders = await open('[{ after: 90d, storageClass: GLACIER }]', { copies: ['dr'] })
      const [first, second, young] = [daysAgo(120), daysAgo(100), daysAgo(1)]
      for (const id of [first, second, young]) await orders.take(id)
      await stage.play(orders.fakes, async () => {
        await orders.archive(first, second)
        s3.hold()
        const copy = await start('copyPoints', { thaw: true })
        const waits = async () => (await copy.query(viewQuery)).steps.find(({ name }) => name === 'thaw')?.detail
        await until(async () => (await waits())?.includes(second), {
          what: 'the run to wait for the thaw',
          timeoutMs: 120_000,
          everyMs: 500,
        })
        await run('deleteRecoveryPoint', { recoveryPoint: second, confirm: second })
        await until(async () => (await waits())?.includes(first), {
          what: 'the run to wait for the other',
          timeoutMs: 120_000,
          everyMs: 500,
        })
        s3.release()
        expect(await copy.result()).toMatchObject({ outcome: 'success', copies: [{ copied: [young, first] }] })
      })
    })

    test('that its archive does not give back costs no copy of the others, and the run tells what it brought', async () => {
      const orders = await open('[{ after: 90d, storageClass: GLACIER }]', { copies: ['dr'] })
      const [old, young] = [daysAgo(100), daysAgo(1)]
      for (const id of [old, young]) await orders.take(id)
      const refused = new HoldfastError('STORE_DENIED', 'nobody here may thaw', { object: old })
      const thawPoint = async () => Promise.reject(refused)
      await stage.play({ ...orders.fakes, ...failing({ thawPoint }) }, async () => {
        await orders.archive(old)
        s3.hold()
        const report = await run('copyPoints', { thaw: true })
        expect(report).toMatchObject({
          outcome: 'degraded',
          copies: [{ copied: [young] }],
          warnings: [expect.stringContaining('dr: nobody here may thaw')],
        })
      })
    })
  })

  test('a rotation asks for what is in an archive, holds no lock while it waits, and goes on with it', async () => {
    const report = { recipients: ['age1new'], points: 3, ids: ['b'], former: {}, problems: [] }
    const frozen = [{ id: 'a', repository: 'dr', archived: 'GLACIER' }]
    const asked: object[] = []
    let left = 1
    const fakes = sourceFakes({
      async rotateKeys({ source, thaw = false }) {
        asked.push({ source, thaw })
        if (source !== 'orders') return { ...report, source, rotated: 1 }
        return left > 0 ? { ...report, source, rotated: 1, frozen } : { ...report, source, rotated: 1, ids: ['a'] }
      },
      thawPoint: async () => ({ archived: 1, left, tier: 'Bulk', lookSeconds: 1 }),
    })
    await stage.play(fakes, async () => {
      const rotation = await start('rotateKeys', { source: undefined, thaw: true })
      const waits = async () => (await rotation.query(viewQuery)).steps.find(({ name }) => name === 'thaw')?.detail
      await until(async () => (await waits()) !== undefined, { what: 'the run to wait for the thaw', timeoutMs: 120_000, everyMs: 500 })
      expect(await run('verifyRestore', { depth: 'read' })).toMatchObject({ ok: true })
      left = 0
      const { sources } = await rotation.result()
      expect(sources).toEqual([
        { ...report, source: 'orders', rotated: 2, ids: ['b', 'a'] },
        { ...report, source: 'users', rotated: 1 },
      ])
      expect(asked).toEqual([
        { source: 'orders', thaw: true },
        { source: 'users', thaw: true },
        { source: 'orders', thaw: false },
      ])
    })
  })
})
