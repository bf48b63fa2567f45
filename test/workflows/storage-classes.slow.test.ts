/**
 * Tests moving recovery points to archive storage classes and retrieving them, with real activities on an S3 stand-in.
 */
import { ListObjectVersionsCommand, PutObjectCommand } from '@aws-sdk/client-s3'
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { viewQuery } from '../../src/contract/updates-and-signals.ts'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { HoldfastError } from '../../src/core/errors.ts'
import { formatPointId } from '../../src/core/points/ids.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { readObject } from '../../src/repository/stores/store.ts'
import { type ArchivingS3, startArchivingS3 } from '../support/archived.ts'
import { type ArchivedSource, archivedSource } from '../support/workflows/archived.ts'
import { withFailureConversion } from '../support/workflows/failing.ts'
import { awaitFailureDetails, sourceFakes } from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

let count = 0
const start = (type: string, input: object = {}): Promise<WorkflowHandle> =>
  stage.client.workflow.start(type, {
    taskQueue: 'holdfast',
    workflowId: `${type}-${++count}`,
    args: [{ source: 'orders', ...input }],
  })
const run = async (type: string, input?: object) => (await start(type, input)).result()

/** Returns a recovery point ID from `days` days ago. */
const daysAgo = (days: number) => formatPointId(new Date(Date.now() - days * 86_400_000), 'scheduled')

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
    test('moves recovery points by age only once, and a dry run only reports the moves', async () => {
      const orders = await open(INTO_GLACIER)
      const [old, middle, young] = [daysAgo(100), daysAgo(40), daysAgo(1)]
      for (const id of [old, middle, young]) await orders.take(id)
      await stage.play(orders.fakes, async () => {
        const move = [
          { id: middle, storageClass: 'STANDARD_IA' },
          { id: old, storageClass: 'GLACIER' },
        ]
        expect(await run('retention', { dryRun: true })).toMatchObject([{ transitions: move, delete: [] }])
        expect(stage.ran).not.toContain('movePoints')
        expect(await run('retention')).toMatchObject([{ transitions: move, transitioned: { objects: 4, locked: 0 } }])
        expect([await orders.classes(old), await orders.classes(middle), await orders.classes(young)]).toEqual([
          ['GLACIER', 'GLACIER'],
          ['STANDARD_IA', 'STANDARD_IA'],
          [undefined, undefined],
        ])
        const [again] = await run('retention')
        expect(again).not.toHaveProperty('transitions')
        const listed = await orders.catalog.listPoints('orders')
        expect(listed.map(({ storageClasses }) => storageClasses)).toEqual([['GLACIER'], ['STANDARD_IA'], undefined])
      })
    })

    test('resumes a move that was interrupted between two objects', async () => {
      const orders = await open('[{ after: 90d, storageClass: GLACIER }]')
      const old = daysAgo(100)
      const { artifacts } = await orders.take(old)
      await orders.take(daysAgo(1))
      await orders.store.classes?.moveTo(artifacts[0]?.key ?? '', 'GLACIER')
      await stage.play(orders.fakes, async () => {
        expect(await run('retention')).toMatchObject([{ transitions: [{ id: old }], transitioned: { objects: 1 } }])
        expect(await orders.classes(old)).toEqual(['GLACIER', 'GLACIER'])
      })
    })

    test('does not move an object with the wrong checksum, keeps its older version, and ends as degraded', async () => {
      const orders = await open('[{ after: 90d, storageClass: GLACIER }]', { versions: true })
      const old = daysAgo(100)
      const { artifacts } = await orders.take(old)
      await orders.take(daysAgo(1))
      const { key = '' } = artifacts[0] ?? {}
      const Key = `kept here/${key}`
      const Body = Buffer.alloc((await readObject(orders.store, key)).length, 'x')
      await s3.client.send(new PutObjectCommand({ Bucket: orders.bucket, Key, Body, ChecksumAlgorithm: 'CRC32' }))
      await stage.play(orders.fakes, async () => {
        const retention = await start('retention')
        const mismatched = { objects: 1, first: expect.stringContaining(`${key} has the checksum`) }
        expect(await retention.result()).toMatchObject([{ transitioned: { objects: 1, mismatched } }])
        const { typedSearchAttributes } = await retention.describe()
        expect(typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome)).toBe('degraded')
        expect(await orders.classes(old)).toEqual([undefined, 'GLACIER'])
        const { Versions = [] } = await s3.client.send(
          new ListObjectVersionsCommand({ Bucket: orders.bucket, Prefix: Key }),
        )
        expect(Versions.map(({ StorageClass }) => StorageClass)).toEqual(['STANDARD', 'STANDARD'])
      })
    })
  })

  describe('a recovery point in an archive storage class', () => {
    test('can be verified only at depth list without retrieval, and is skipped by random selection', async () => {
      const orders = await open('[{ after: 90d, storageClass: GLACIER }]')
      const [old, young] = [daysAgo(100), daysAgo(1)]
      for (const id of [old, young]) await orders.take(id)
      await stage.play(orders.fakes, async () => {
        await orders.archive(old)
        const refused = await awaitFailureDetails(run('verifyRestore', { recoveryPoint: old }))
        expect(refused).toMatchObject({
          code: 'POINT_ARCHIVED',
          object: old,
          next: expect.stringContaining('--retrieve'),
        })
        expect(stage.ran).not.toContain('verifyPoint')
        expect(await run('verifyRestore', { recoveryPoint: old, depth: 'list' })).toMatchObject({ id: old, ok: true })
        for (let tries = 0; tries < 4; tries++)
          expect(await run('verifyRestore', { recoveryPoint: 'random', depth: 'read' })).toMatchObject({
            id: young,
            ok: true,
          })
        expect((await orders.catalog.listPoints('orders')).every(({ verification }) => verification?.ok)).toBe(true)
      })
    })

    test('is restored after retrieval, while the run shows its progress and holds no lock', async () => {
      const orders = await open('[{ after: 90d, storageClass: DEEP_ARCHIVE }]')
      const [old, young] = [daysAgo(100), daysAgo(1)]
      for (const id of [old, young]) await orders.take(id)
      await stage.play(orders.fakes, async () => {
        await run('retention')
        s3.hold()
        const restore = await start('restore', { recoveryPoint: old, requestedBy: 'ana' })
        const waits = async () => (await restore.query(viewQuery)).steps.find(({ name }) => name === 'retrieve')?.detail
        await until(async () => (await waits()) !== undefined, {
          label: 'the run to wait for the retrieve',
          timeoutMs: 120_000,
          everyMs: 500,
        })
        expect(await waits()).toContain('0 of 2 objects are retrieved from DEEP_ARCHIVE (Standard)')
        expect(await run('verifyRestore', { recoveryPoint: young, depth: 'read' })).toMatchObject({ ok: true })
        expect(orders.restored).toEqual([])
        s3.release()
        expect(await restore.result()).toMatchObject({ id: old, outcome: 'success' })
        expect(orders.restored).toEqual([`files of ${old}`, `more of ${old}`])
        // The recovery point is already retrieved, so --retrieve is not needed.
        expect(await run('verifyRestore', { recoveryPoint: old, depth: 'read' })).toMatchObject({ id: old, ok: true })
      })
    })

    test('is retrieved automatically as the base of a point-in-time recovery, without holding a lock', async () => {
      const orders = await open('[{ after: 90d, storageClass: GLACIER }]')
      const [old, young] = [daysAgo(100), daysAgo(1)]
      for (const id of [old, young]) await orders.take(id)
      await stage.play(orders.fakes, async () => {
        await orders.archive(old)
        s3.hold()
        const recovery = await start('pointInTimeRecovery', {
          target: { time: new Date(Date.now() - 50 * 86_400_000).toISOString() },
        })
        const waits = async () =>
          (await recovery.query(viewQuery)).steps.find(({ name }) => name === 'retrieve')?.detail
        await until(async () => (await waits()) !== undefined, {
          label: 'the run to wait for the retrieve',
          timeoutMs: 120_000,
          everyMs: 500,
        })
        expect(await run('verifyRestore', { recoveryPoint: young, depth: 'read' })).toMatchObject({ ok: true })
        expect(orders.restored).toEqual([])
        s3.release()
        expect(await recovery.result()).toMatchObject({ base: old, outcome: 'success' })
        expect(orders.restored).toEqual([`files of ${old}`, `more of ${old}`])
      })
    })

    test('is replicated only if retrieval is requested, and does not delay other recovery points', async () => {
      const orders = await open('[{ after: 90d, storageClass: GLACIER }]', { replicas: ['dr'] })
      const ids = [daysAgo(120), daysAgo(100), daysAgo(1)]
      for (const id of ids) await orders.take(id)
      const there = async () => (await orders.copied.listPoints('orders')).map(({ id }) => id)
      await stage.play(orders.fakes, async () => {
        await orders.archive(...ids.slice(0, 2))
        s3.hold()
        const without = await run('replicate')
        const why = expect.stringContaining('it is in GLACIER. To retrieve it: holdfast point replicate --retrieve')
        expect(without).toMatchObject({
          outcome: 'success',
          replicas: [
            {
              replicated: [ids[2]],
              skipped: [
                { id: ids[1], reason: why },
                { id: ids[0], reason: why },
              ],
            },
          ],
        })
        const newest = daysAgo(0)
        await orders.take(newest)
        const copy = await start('replicate', { retrieve: true })
        const waits = async () => (await copy.query(viewQuery)).steps.find(({ name }) => name === 'retrieve')?.detail
        await until(async () => (await waits()) !== undefined, {
          label: 'the run to wait for the retrieve',
          timeoutMs: 120_000,
          everyMs: 500,
        })
        expect(await waits()).toContain(
          `${ids[1]}: 0 of 2 objects are retrieved from GLACIER (Standard), and 1 more recovery points`,
        )
        expect(await there()).toEqual([ids[2], newest])
        // The waiting run does not block other replication runs.
        expect(await run('replicate')).toMatchObject({ outcome: 'success' })
        s3.release()
        const report = await copy.result()
        expect(report).toMatchObject({
          outcome: 'success',
          replicas: [{ to: 'dr', verified: 3, skipped: [] }],
          warnings: [],
        })
        expect(report.replicas[0].replicated).toEqual([newest, ids[1], ids[0]])
        expect(await there()).toEqual([...ids, newest])
      })
    })

    test('is retrieved once for several repositories, each of which receives only its missing replicas', async () => {
      const orders = await open('[{ after: 90d, storageClass: GLACIER }]', { replicas: ['dr', 'offsite'] })
      const [first, second, young] = [daysAgo(120), daysAgo(100), daysAgo(1)]
      for (const id of [first, young]) await orders.take(id)
      await stage.play(orders.fakes, async () => {
        await run('replicate', { to: 'offsite' })
        await orders.take(second)
        const newest = daysAgo(0)
        await orders.take(newest)
        await orders.archive(first, second)
        s3.hold()
        const copy = await start('replicate', { retrieve: true })
        const waits = async () => (await copy.query(viewQuery)).steps.find(({ name }) => name === 'retrieve')?.detail
        await until(async () => (await waits()) !== undefined, {
          label: 'the run to wait for the retrieve',
          timeoutMs: 120_000,
          everyMs: 500,
        })
        // The run waits for two recovery points: `dr` is missing both, and `offsite` is missing one.
        expect(await waits()).toMatch(
          /0 of 2 objects are retrieved from GLACIER \(Standard\), and 1 more recovery points;/,
        )
        expect([await orders.idsIn('dr'), await orders.idsIn('offsite')]).toEqual([
          [young, newest],
          [first, young, newest],
        ])
        expect(await run('replicate', { to: 'offsite' })).toMatchObject({ outcome: 'success' })
        s3.release()
        expect(await copy.result()).toMatchObject({
          outcome: 'success',
          replicas: [
            { to: 'dr', replicated: [newest, young, second, first], verified: 4, skipped: [] },
            { to: 'offsite', replicated: [newest, second], verified: 2, skipped: [] },
          ],
          warnings: [],
        })
        for (const repository of ['dr', 'offsite'] as const)
          expect(await orders.idsIn(repository)).toEqual([first, second, young, newest])
      })
    })

    test('is neither retrieved nor replicated again if it is a replica, and does not block other repositories', async () => {
      const orders = await open('[{ after: 90d, storageClass: GLACIER }]', { replicas: ['icy', 'dr'] })
      const [old, young] = [daysAgo(100), daysAgo(1)]
      for (const id of [old, young]) await orders.take(id)
      const copied = (to: string, ids: string[]) => ({ to, replicated: ids, verified: ids.length, skipped: [] })
      await stage.play(orders.fakes, async () => {
        // The replicas are verified in `icy`, then moved by the transition rules of `icy`.
        expect(await run('replicate', { to: 'icy' })).toMatchObject({
          outcome: 'success',
          replicas: [copied('icy', [young, old])],
        })
        expect(await orders.classesIn('icy', old)).toEqual(['GLACIER', 'GLACIER'])
        expect(await orders.classes(old)).toEqual([undefined, undefined])
        for (const [retrieve, brought] of [
          [false, [young, old]],
          [true, []],
        ] as const)
          expect(await run('replicate', { retrieve })).toMatchObject({
            outcome: 'success',
            replicas: [copied('icy', []), copied('dr', [...brought])],
            warnings: [],
          })
        expect(stage.ran).not.toContain('retrievePoint')
        expect(await orders.idsIn('dr')).toEqual([old, young])
      })
    })

    test('does not block other replicas if it is deleted during its retrieval', async () => {
      const orders = await open('[{ after: 90d, storageClass: GLACIER }]', { replicas: ['dr'] })
      const [first, second, young] = [daysAgo(120), daysAgo(100), daysAgo(1)]
      for (const id of [first, second, young]) await orders.take(id)
      await stage.play(orders.fakes, async () => {
        await orders.archive(first, second)
        s3.hold()
        const copy = await start('replicate', { retrieve: true })
        const waits = async () => (await copy.query(viewQuery)).steps.find(({ name }) => name === 'retrieve')?.detail
        await until(async () => (await waits())?.includes(second), {
          label: 'the run to wait for the retrieve',
          timeoutMs: 120_000,
          everyMs: 500,
        })
        await run('deleteRecoveryPoint', { recoveryPoint: second, confirm: second })
        await until(async () => (await waits())?.includes(first), {
          label: 'the run to wait for the other',
          timeoutMs: 120_000,
          everyMs: 500,
        })
        s3.release()
        expect(await copy.result()).toMatchObject({ outcome: 'success', replicas: [{ replicated: [young, first] }] })
      })
    })

    test('degrades replication if its retrieval fails, while other recovery points are still replicated', async () => {
      const orders = await open('[{ after: 90d, storageClass: GLACIER }]', { replicas: ['dr'] })
      const [old, young] = [daysAgo(100), daysAgo(1)]
      for (const id of [old, young]) await orders.take(id)
      const refused = new HoldfastError('STORE_DENIED', 'nobody here may retrieve', { object: old })
      const retrievePoint = async () => Promise.reject(refused)
      await stage.play({ ...orders.fakes, ...withFailureConversion({ retrievePoint }) }, async () => {
        await orders.archive(old)
        s3.hold()
        const report = await run('replicate', { retrieve: true })
        expect(report).toMatchObject({
          outcome: 'degraded',
          replicas: [{ replicated: [young] }],
          warnings: [
            { id: 'not-replicated', object: 'dr', message: expect.stringContaining('nobody here may retrieve') },
          ],
        })
      })
    })
  })

  test('key rotation retrieves archived recovery points without holding a lock, then rotates them', async () => {
    const report = { recipients: ['age1new'], points: 3, ids: ['b'], formerRecipients: {}, problems: [] }
    const toRetrieve = [{ id: 'a', repository: 'dr', archived: 'GLACIER' }]
    const asked: object[] = []
    let left = 1
    const fakes = sourceFakes({
      async rotateKeys({ source, retrieve = false }) {
        asked.push({ source, retrieve })
        if (source !== 'orders') return { ...report, source, rotated: 1 }
        return left > 0 ? { ...report, source, rotated: 1, toRetrieve } : { ...report, source, rotated: 1, ids: ['a'] }
      },
      retrievePoint: async () => ({ archived: 1, remaining: left, tier: 'Bulk', pollSeconds: 1 }),
    })
    await stage.play(fakes, async () => {
      const rotation = await start('rotateKeys', { source: undefined, retrieve: true })
      const waits = async () => (await rotation.query(viewQuery)).steps.find(({ name }) => name === 'retrieve')?.detail
      await until(async () => (await waits()) !== undefined, {
        label: 'the run to wait for the retrieve',
        timeoutMs: 120_000,
        everyMs: 500,
      })
      expect(await run('verifyRestore', { depth: 'read' })).toMatchObject({ ok: true })
      left = 0
      const { sources } = await rotation.result()
      expect(sources).toEqual([
        { ...report, source: 'orders', rotated: 2, ids: ['b', 'a'] },
        { ...report, source: 'users', rotated: 1 },
      ])
      expect(asked).toEqual([
        { source: 'orders', retrieve: true },
        { source: 'users', retrieve: true },
        { source: 'orders', retrieve: false },
      ])
    })
  })
})
