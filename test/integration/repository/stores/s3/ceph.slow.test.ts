/** Tests the probes, the search for hidden objects, quotas and credentials on Ceph's gateway. */
import { randomBytes } from 'node:crypto'
import { mkdtemp, rename, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished, vi } from 'vitest'
import { type CephGateway, startCeph } from '../../../../../scripts/toolbox/ceph.ts'
import { lookUpProgram } from '../../../../../scripts/toolbox/find.ts'
import { createCatalog } from '../../../../../src/repository/catalog/catalog.ts'
import { probeStore } from '../../../../../src/repository/stores/probe.ts'
import { REPOSITORY_ID_KEY } from '../../../../../src/repository/stores/repository-id.ts'
import type { S3Options } from '../../../../../src/repository/stores/s3/client.ts'
import { computeCrc32 } from '../../../../../src/repository/stores/store.ts'
import { findHiddenObjects, listOwnHistories, planUndelete } from '../../../../../src/repository/undelete.ts'
import { addPoint, catalogOn, keysIn, signer, verifier } from '../../../../support/catalog.ts'
import { openS3Store } from '../../../../support/s3-endpoint.ts'
import { createVersionedBucket, markTime } from '../../../../support/thief.ts'

const BODY = Buffer.from('body')
const IDS = ['20260101_000000_manual', '20260102_000000_manual', '20260103_000000_manual']

describe.each(['ceph-18', 'ceph-20'] as const)('%s', (program) => {
  describe.skipIf(!lookUpProgram(program))('a repository', () => {
    let server: CephGateway
    beforeAll(async () => {
      server = await startCeph(program)
    })
    afterAll(() => server?.stop())

    function openStore(bucket: string, options?: Partial<S3Options>) {
      const store = openS3Store(server, bucket, options)
      onTestFinished(store.close)
      return store
    }
    async function createVersioned(name: string, isLocked: boolean) {
      const bucket = await createVersionedBucket(server, name, isLocked)
      onTestFinished(bucket.close)
      return bucket
    }

    it('fails the probe of conditional writes with versioning, which leaves no version behind', async () => {
      const bucket = await createVersioned('versioned', false)
      const checks = await probeStore(openStore('versioned', { conditionalWrites: 'native' }))
      expect(checks).toContainEqual(expect.objectContaining({ name: 'conditional writes', ok: false }))
      expect(await bucket.listVersionIds()).toEqual([])
    })

    it('has the CRC32 of a small object if the probe says so', async () => {
      await server.createBucket('checksums')
      const store = openStore('checksums')
      const { ok } = (await probeStore(store)).find(({ name }) => name === 'stored checksums') ?? {}
      await store.put('small', BODY, { ifAbsent: true })
      expect([ok, (await store.head('small'))?.crc32]).toEqual(
        program === 'ceph-20' ? [true, computeCrc32(BODY)] : [false, undefined],
      )
    })

    it("dates an attack correctly after Holdfast's own repeated writes", async () => {
      const bucket = await createVersioned('locked', true)
      const store = openStore('locked')
      await probeStore(openStore('locked', { conditionalWrites: 'native' }))
      await addPoint(store, await catalogOn(store).reserveId('orders', 'manual', new Date()))
      for (const marker of ['open', 'moved', 'open']) await bucket.overwrite(REPOSITORY_ID_KEY, marker)
      expect.soft(await findHiddenObjects(listOwnHistories(store))).toBeUndefined()

      const beforeAttack = await markTime()
      const keys = await bucket.listKeys('holdfast/v1/')
      for (const key of await bucket.listKeys()) await bucket.hide(key)
      const hidden = await findHiddenObjects(listOwnHistories(store))
      const asOf = Date.parse(hidden?.asOf ?? '')
      expect(asOf).toBeGreaterThanOrEqual(Date.parse(beforeAttack))
      const steps = await planUndelete(store, listOwnHistories(store), asOf)
      expect(steps.map(({ history }) => history.key).sort()).toEqual([REPOSITORY_ID_KEY, ...keys])
    })

    it('keeps the retention of a large object that is brought back', async () => {
      const bucket = await createVersioned('retention', true)
      const store = openStore('retention', { copyPartBytes: 5 * 1024 * 1024 })
      const until = new Date(Math.floor(Date.now() / 1000) * 1000 + 10 * 86_400_000)
      await store.put('large', randomBytes(6_000_000), { ifAbsent: true })
      await store.locks?.set('large', { until, mode: 'COMPLIANCE' })
      await bucket.overwrite('large')
      for await (const history of store.versions?.list('large') ?? [])
        for (const original of history.versions.slice(-1)) await store.versions?.restore(history, original)
      expect(await store.head('large')).toMatchObject({ size: 6_000_000, lock: { until } })
    })

    it('deletes all the data of a batch of recovery points, although the store stays full', async () => {
      await server.createBucket('full')
      const store = openStore('full')
      for (const id of IDS) await addPoint(store, id)
      await server.setQuota('full', 1024)
      await expect.soft(store.put('more', BODY, { ifAbsent: true })).rejects.toMatchObject({
        code: 'SPACE_SHORT',
        next: expect.stringContaining('holdfast point delete'),
      })

      const catalog = createCatalog({ store, signer, verifier, repositoryId: crypto.randomUUID() })
      await expect.soft(catalog.deletePoints('orders', IDS.slice(0, 2))).rejects.toMatchObject({
        code: 'SPACE_SHORT',
        message: expect.stringContaining('was deleted, but'),
      })
      expect((await keysIn(store, 'holdfast/v1/')).filter((key) => !key.includes(IDS[2] ?? ''))).toEqual([])
    })

    it('follows a replaced credentials file, and names that file if the key is rejected', async () => {
      const dir = await mkdtemp(join(tmpdir(), 'holdfast-credentials-'))
      onTestFinished(() => rm(dir, { recursive: true }))
      onTestFinished(() => void vi.unstubAllEnvs())
      for (const name of Object.keys(process.env)) if (name.startsWith('AWS_')) vi.stubEnv(name, undefined)
      vi.stubEnv('AWS_EC2_METADATA_DISABLED', 'true')
      vi.stubEnv('AWS_CONFIG_FILE', join(dir, 'config'))
      vi.stubEnv('AWS_SHARED_CREDENTIALS_FILE', join(dir, 'credentials'))
      const replaceKey = async (id: string) => {
        const text = `[default]\naws_access_key_id = ${id}\naws_secret_access_key = ${server.secretAccessKey}\n`
        await writeFile(join(dir, 'new'), text)
        await rename(join(dir, 'new'), join(dir, 'credentials'))
      }
      await server.createBucket('rotated')

      await replaceKey('expired')
      const store = openStore('rotated', { credentials: undefined })
      await expect.soft(keysIn(store)).rejects.toMatchObject({
        code: 'STORE_DENIED',
        next: expect.stringContaining('AWS_SHARED_CREDENTIALS_FILE'),
      })
      await replaceKey(server.accessKeyId)
      expect(await keysIn(store)).toEqual([])
      expect(await keysIn(openStore('rotated', { credentials: undefined }))).toEqual([])
    })
  })
})
