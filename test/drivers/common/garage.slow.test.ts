/** A repository on a real Garage, which accepts `If-None-Match` and overwrites anyway. */
import { randomBytes } from 'node:crypto'
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { type GarageServer, startGarage } from '../../../scripts/toolbox/garage.ts'
import { createDoctorRecorder } from '../../../src/monitoring/doctor/report.ts'
import { checkRepositories } from '../../../src/monitoring/doctor/repositories-and-temporal.ts'
import { repositorySchema } from '../../../src/repository/config.ts'
import type { Config, RepositoryConfig } from '../../../src/config/schema.ts'
import { initRepository, openStore } from '../../../src/repository/stores/open.ts'
import { REPOSITORY_ID_KEY } from '../../../src/repository/stores/repository-id.ts'
import type { Store } from '../../../src/repository/stores/store.ts'
import { fetchWal } from '../../../src/repository/wal/fetch.ts'
import { pushWal } from '../../../src/repository/wal/push.ts'
import { type ArchiveUnderTest, createArchive, segmentBytes } from '../../support/archive.ts'
import { addPoint, catalogOn } from '../../support/catalog.ts'

describe.skipIf(!lookUpProgram('garage'))('a repository on Garage', () => {
  let server: GarageServer
  let archive: ArchiveUnderTest
  const opened: Store[] = []
  beforeAll(async () => {
    archive = await createArchive()
    server = await startGarage()
    await writeFile(join(archive.dir, 'secret'), server.credentials.secretAccessKey)
  })
  afterAll(async () => {
    for (const store of opened) store.close()
    await server?.stop()
    await archive?.destroy()
  })

  async function createRepository(settings: object = {}): Promise<{ config: RepositoryConfig; store: Store }> {
    const { endpoint, region, bucket, credentials } = server
    const keys = { accessKeyId: credentials.accessKeyId, secretAccessKey: `\${file:${join(archive.dir, 'secret')}}` }
    const location = repositorySchema.parse({
      type: 's3',
      endpoint,
      region,
      bucket,
      prefix: `r${opened.length}`,
      ...keys,
      ...settings,
    })
    const config = { ...location, id: await initRepository(location) }
    const store = await openStore('hot', config)
    opened.push(store)
    return { config, store }
  }

  async function failedChecks(config: RepositoryConfig) {
    const checks = createDoctorRecorder('repositories')
    await checkRepositories({ repositories: { hot: config } } as unknown as Config, checks)
    return checks.all.filter(({ ok }) => !ok)
  }

  it('keeps the segment if a second wal push finishes between the upload and the record of the first', async () => {
    const { store } = await createRepository()
    const [name, body] = ['000000010000000000000001', segmentBytes()]
    const path = await archive.file(name, body)
    const overtaken: Store = {
      ...store,
      async put(key, ...rest) {
        if (key.endsWith('wal.json')) await pushWal(archive.on(store), path)
        return store.put(key, ...rest)
      },
    }
    await pushWal(archive.on(overtaken), path)
    await fetchWal(archive.on(store), name, join(archive.dir, name))
    expect((await readFile(join(archive.dir, name))).equals(body)).toBe(true)
  })

  it('keeps every segment that is pushed four times at once', async () => {
    const { store } = await createRepository()
    for (const name of ['2', '3', '4', '5', '6'].map((last) => `00000001000000000000000${last}`)) {
      const path = await archive.file(name)
      await Promise.all([1, 2, 3, 4].map(() => pushWal(archive.on(store), path)))
      await fetchWal(archive.on(store), name, join(archive.dir, name))
      expect((await readFile(join(archive.dir, name))).equals(await readFile(path))).toBe(true)
    }
  })

  it("overwrites neither another run's reservation nor its manifest", async () => {
    const { store } = await createRepository()
    const [catalog, at] = [catalogOn(store), new Date()]
    const first = await catalog.reserveId('orders', 'manual', at, 'run-1')
    expect(await catalog.reserveId('orders', 'manual', at, 'run-2')).not.toBe(first)
    await addPoint(store, first)
    const { manifest, digest } = await catalog.readManifest('orders', first)
    await expect(catalog.publishManifest({ ...manifest, runId: 'another' })).rejects.toMatchObject({
      code: 'STORE_CONFLICT',
    })
    expect((await catalog.readManifest('orders', first)).digest).toBe(digest)
  })

  it('is reported by doctor until conditionalWrites is set to emulated', async () => {
    const overwriting = ['conditional writes', 'upload in parts']
    const overwritingChecks = async (settings: object) =>
      (await failedChecks((await createRepository(settings)).config)).filter(({ name }) => overwriting.includes(name))
    const next = expect.stringContaining('conditionalWrites: emulated')
    expect(await overwritingChecks({})).toMatchObject(overwriting.map((name) => ({ name, next })))
    expect(await overwritingChecks({ conditionalWrites: 'emulated', checksums: false })).toEqual([])
  })

  it('refuses writes once its repository ID is gone', async () => {
    const { config, store } = await createRepository()
    await store.delete(REPOSITORY_ID_KEY)
    await expect(store.put('key', randomBytes(8), { ifAbsent: true })).rejects.toMatchObject({
      code: 'REPOSITORY_MISMATCH',
    })
    expect(await failedChecks(config)).toContainEqual(expect.objectContaining({ name: 'repository ID' }))
  })
})
