/**
 * Tests the view of an earlier time and the undoing of deletions, on two real S3 servers with versioning and object
 * lock.
 */
import { randomBytes } from 'node:crypto'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { lookUpProgram } from '../../../../../scripts/toolbox/find.ts'
import { type S3Server, startS3 } from '../../../../../scripts/toolbox/s3.ts'
import { mapConcurrently } from '../../../../../src/util/concurrency/parallel.ts'
import { createS3Store } from '../../../../../src/repository/stores/s3/store.ts'
import { computeCrc32, listObjects, readObject, type Store } from '../../../../../src/repository/stores/store.ts'
import { guardWrites, REPOSITORY_ID_KEY } from '../../../../../src/repository/stores/repository-id.ts'
import { requireVersions } from '../../../../../src/repository/stores/versions.ts'
import { findHiddenObjects, planUndelete } from '../../../../../src/repository/undelete.ts'
import { startFlakyProxy } from '../../../../support/flaky-proxy.ts'
import { createVersionedBucket, markTime } from '../../../../support/thief.ts'

const PART_BYTES = 5 * 1024 * 1024

for (const program of ['versitygw', 'weed'] as const)
  describe.skipIf(!lookUpProgram(program))(program, () => {
    let server: S3Server
    beforeAll(async () => {
      server = await startS3({ program, tls: false })
    })
    afterAll(() => server?.stop())

    let buckets = 0
    async function setUp(isLocked = true) {
      const thief = await createVersionedBucket(server, `bucket-${++buckets}`, isLocked)
      onTestFinished(thief.close)
      const open = (more: object = {}) => {
        const store = createS3Store({ ...thief.options, copyPartBytes: PART_BYTES, ...more })
        onTestFinished(store.close)
        return store
      }
      const store = open()
      return {
        thief,
        open,
        store,
        put: (key: string) => store.put(key, Buffer.from(`original ${key}`), { ifAbsent: true }),
      }
    }

    const readAll = async (store: Store) =>
      (
        await mapConcurrently(await listObjects(store, ''), async ({ key }) =>
          (await readObject(store, key)).toString(),
        )
      ).sort()

    /** Returns the changed keys. */
    async function undelete(store: Store, asOf: string) {
      const versions = requireVersions(store)
      const steps = await planUndelete(store, versions.list(''), Date.parse(asOf))
      for (const { history, version } of steps) if (version) await versions.restore(history, version)
      return steps.map(({ history }) => history.key).sort()
    }

    it('reads and restores objects that were deleted and overwritten many times, and keeps every version and lock', async () => {
      const { thief, open, store, put } = await setUp()
      for (const key of ['a', 'a.b', 'b', 'c', 'gone', 'kept']) await put(key)
      await thief.hide('gone')
      const asOf = await markTime()
      const until = new Date(Math.floor(Date.now() / 1000) * 1000 + 30 * 86_400_000)
      await store.locks?.set('b', { mode: 'COMPLIANCE', until })
      await put('later')
      for (let round = 0; round < 2; round++) {
        for (const key of ['a', 'b', 'c', 'later']) await thief.hide(key)
        await thief.overwrite('b', 'garbage  b')
        await thief.overwrite('c')
      }
      await thief.hide('c')

      const view = open({ asOf })
      expect(await readAll(view)).toEqual(['original a', 'original a.b', 'original b', 'original c', 'original kept'])
      expect([await view.head('later'), await view.head('gone')]).toEqual([undefined, undefined])
      await expect(view.get('later')).rejects.toMatchObject({ code: 'NOT_FOUND' })
      for (const write of [() => view.put('new', Buffer.from('x'), { ifAbsent: false }), () => view.startUpload('new')])
        await expect(write()).rejects.toMatchObject({ code: 'STORE_DENIED' })

      const before = await thief.listVersionIds()
      expect(await undelete(store, asOf)).toEqual(['a', 'b', 'c', 'later'])
      expect(await readAll(store)).toEqual(['a', 'a.b', 'b', 'c', 'kept', 'later'].map((key) => `original ${key}`))
      expect(await thief.listVersionIds()).toEqual(expect.arrayContaining(before))
      expect(await thief.getRetention('b')).toEqual({ Mode: 'COMPLIANCE', RetainUntilDate: until })
      for (const key of ['a', 'b', 'c']) expect(await store.delete(key)).toBe('locked')
      expect(await undelete(store, asOf)).toEqual([])
    })

    it('suggests a time at which the view has the original objects', async () => {
      const { thief, open, store, put } = await setUp()
      const findHidden = () => findHiddenObjects(requireVersions(store).list(''))
      for (const key of ['a', 'b']) await put(key)
      expect(await findHidden()).toBeUndefined()
      await markTime()
      await thief.overwrite('a')
      await thief.hide('b')
      const hidden = await findHidden()
      expect(hidden?.count).toBe(2)
      expect(await readAll(open({ asOf: hidden?.asOf }))).toEqual(['original a', 'original b'])
    })

    it('restores a large object once, and pruning then leaves no version to come back', async () => {
      const { thief, store, put } = await setUp(false)
      const body = randomBytes(PART_BYTES + 1000)
      const upload = await store.startUpload('large')
      await upload.part(1, body)
      await upload.complete({ size: body.length, crc32: computeCrc32(body) })
      await put('pruned')
      const asOf = await markTime()
      await store.delete('pruned')
      await thief.hide('large')
      await thief.overwrite('large', randomBytes(body.length))
      expect(await undelete(store, asOf)).toEqual(['large'])
      expect((await readObject(store, 'large')).equals(body)).toBe(true)
      expect(await undelete(store, asOf)).toEqual([])
      expect(await store.delete('large')).toBe('deleted')
      expect(await thief.listVersionIds()).toEqual([])
    })

    it('copies an object if the key may not remove its delete marker', async () => {
      const { thief, open, store, put } = await setUp()
      const proxy = await startFlakyProxy(server.endpoint)
      onTestFinished(() => proxy.stop())
      await put('a')
      const asOf = await markTime()
      await thief.hide('a')
      proxy.failNext((method) => method === 'DELETE', 'denied')
      await undelete(open({ endpoint: proxy.endpoint }), asOf)
      expect(await readAll(store)).toEqual(['original a'])
      expect(await thief.listVersionIds()).toHaveLength(2)
    })

    it('lists every version once if the listing has many pages', async () => {
      const { thief, open, put } = await setUp()
      const keys = ['orders-eu/a', 'orders.old/a', 'orders/a', 'orders/b', 'orders/c', 'shop/a']
      for (const key of keys) await put(key).then(() => thief.hide(key))
      const histories = await Array.fromAsync(requireVersions(open({ versionsPerPage: 3 })).list(''))
      expect(histories.map(({ key, versions, markers }) => [key, versions.length, markers.length])).toEqual(
        keys.map((key) => [key, 1, 1]),
      )
    })

    it('advises undelete only if the bucket has a version of the missing object', async () => {
      const { thief, open, store, put } = await setUp()
      await server.createBucket('unversioned')
      const advise = (to: Store) =>
        guardWrites(to, { name: 'hot', id: 'a1', canBeUnmounted: false })
          .checkId?.()
          .catch(({ next }) => next)
      for (const without of [store, open({ bucket: 'unversioned' })]) {
        expect(await advise(without)).not.toContain('undelete')
        expect(await advise(without)).toContain('holdfast repository init hot --id a1')
      }
      await put(REPOSITORY_ID_KEY)
      await thief.hide(REPOSITORY_ID_KEY)
      expect(await advise(store)).toContain('holdfast repository undelete hot')
    })

    it('refuses a bucket without versioning', async () => {
      const { open } = await setUp()
      await server.createBucket('plain')
      const refusal = {
        code: 'STORE_UNSUPPORTED',
        message: expect.stringContaining('s3://plain keeps no older versions'),
      }
      await expect(open({ bucket: 'plain', asOf: new Date().toISOString() }).head('a')).rejects.toMatchObject(refusal)
    })
  })
