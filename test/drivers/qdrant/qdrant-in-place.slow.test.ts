/**
 * Tests restoring Qdrant in place, on the stand-in or the server in QDRANT_URL. Collections with aliases are restored
 * by switching the aliases. Other collections are overwritten.
 */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { parse } from 'yaml'
import { sourceSchema } from '../../../src/config/schema.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { InPlaceCommitResult } from '../../../src/driver-kit/driver.ts'
import type { DriverRestoreOptions } from '../../../src/driver-kit/job.ts'
import { run } from '../../../src/util/process/run.ts'
import { failures } from '../../conformance/driver.ts'
import { startFlakyProxy } from '../../support/flaky-proxy.ts'
import { type Stage, useStage } from '../../support/qdrant-stage.ts'
import {
  aliasesOf,
  contentsOf,
  fillPlain,
  IS_REAL,
  isRealCluster,
  leftOn,
  PREFIX,
  REAL_KEY,
} from '../../support/qdrant.ts'

const [DOCS, IMAGES, LIVE] = [`${PREFIX}docs`, `${PREFIX}images`, `${PREFIX}live`]
const isCluster = await isRealCluster()
const openStage = useStage({ allowsReal: true })
let stage: Stage
let client: Stage['client']
let before: string
beforeEach(async () => {
  stage = await openStage()
  client = stage.client
  before = await contents()
})
afterEach(() => stage.close())

const contents = (names?: string[]) => contentsOf(client, names, PREFIX)
const alias = (alias_name: string, collection_name: string) =>
  client.updateCollectionAliases({ actions: [{ create_alias: { alias_name, collection_name } }] })
const change = async (name = DOCS) => {
  await client.upsert(name, { wait: true, points: [{ id: 1, vector: {}, payload: { changed: true } }] })
  await client.delete(name, { wait: true, points: [2] })
}
const restore = async (manifest: Manifest, choice: DriverRestoreOptions = {}): Promise<InPlaceCommitResult> =>
  (await stage.aside(manifest, choice)).swap()

describe('collections without aliases', () => {
  it('are restored in place, and later changes are discarded', async () => {
    const manifest = await stage.initialPoint()
    await change()
    await client.deleteCollection(IMAGES)
    const swapped = await restore(manifest)
    expect(swapped.warnings).toBeUndefined()
    expect(swapped.overwritten).toBe('the old data of collections without an alias')
    expect(await contents()).toBe(before)
    expect(await leftOn(client, PREFIX)).toEqual([])
  })

  it('can be restored individually by name without changing the others', async () => {
    const images = await contents([IMAGES])
    const manifest = await stage.initialPoint()
    await change(DOCS)
    await client.delete(IMAGES, { wait: true, points: [3] })
    await restore(manifest, { parts: [IMAGES] })
    expect(await contents([IMAGES])).toBe(images)
    expect((await client.retrieve(DOCS, { ids: [1] }))[0]?.payload).toEqual({ changed: true })
    await expect(restore(manifest, { parts: ['nope'] })).rejects.toMatchObject({
      code: 'INPUT_INVALID',
      next: `choose from ${DOCS}, ${IMAGES}`,
    })
  })

  it('are not overwritten if the source excludes them by now, because the safety backup lacks them', async () => {
    const manifest = await stage.initialPoint()
    await stage.configure({ collections: { include: [IMAGES] } })
    await expect(restore(manifest)).rejects.toMatchObject({ code: 'SOURCE_UNFIT', object: DOCS })
    await restore(manifest, { parts: [IMAGES] })
  })

  it('a deleted collection is restored together with its aliases', async () => {
    await alias(LIVE, DOCS)
    before = await contents()
    const manifest = await stage.point()
    await client.deleteCollection(DOCS)
    await restore(manifest)
    expect(await contents()).toBe(before)
    expect(await leftOn(client, PREFIX)).toEqual([])
  })

  it('can be restored under another name, or replaced even if their vector configuration has changed', async () => {
    const manifest = await stage.initialPoint()
    await client.deleteCollection(DOCS)
    await fillPlain(client, DOCS)
    await expect(stage.aside(manifest, { mode: 'upsert' })).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('its vectors'),
    })
    await restore(manifest)
    expect(await contents()).toBe(before)
    const swapped = await restore(manifest, { parts: [DOCS], into: `${DOCS} again` })
    expect(swapped.database).toBe(`${DOCS} again`)
    expect(swapped.notes?.[0]).toContain(`no alias points to ${DOCS} again`)
    expect(await client.count(`${DOCS} again`, { exact: true })).toEqual({ count: 61 })
  })

  it.each([
    ['index settings', { hnsw_config: { m: 32 }, optimizers_config: { indexing_threshold: 777 } }],
    [
      'limits and metadata, which an update cannot unset',
      { strict_mode_config: { enabled: true, max_query_limit: 5 }, metadata: { a: 1 } },
    ],
    ['the settings of a vector', { vectors: { text: { on_disk: true } } }],
  ])('get their settings back after a change of %s', async (_, changes) => {
    const manifest = await stage.initialPoint()
    await client.updateCollection(DOCS, changes)
    expect((await restore(manifest, { parts: [DOCS] })).warnings).toBeUndefined()
    expect(await contents()).toBe(before)
  })

  it('get back read_fan_out_factor, which a snapshot does not restore, and lose an index that was added later', async () => {
    await client.updateCollection(IMAGES, { params: { read_fan_out_factor: 1 } })
    before = await contents()
    const manifest = await stage.point()
    await client.createPayloadIndex(IMAGES, { field_name: 'n', field_schema: 'integer', wait: true })
    expect((await restore(manifest, { parts: [IMAGES] })).warnings).toBeUndefined()
    expect(await contents()).toBe(before)
  })

  it('are rejected in empty mode if they exist', async () => {
    const manifest = await stage.initialPoint()
    await expect(stage.aside(manifest, { mode: 'empty' })).rejects.toMatchObject({ code: 'SOURCE_UNFIT' })
    await client.deleteCollection(DOCS)
    await restore(manifest, { mode: 'empty', parts: [DOCS] })
    expect(await contents()).toBe(before)
  })
})

it('verifies and restores doubles whose last digit Qdrant changes, and detects other changes of them', async () => {
  const write = (name: string, p: number) =>
    client.upsert(name, {
      wait: true,
      points: [{ id: 1, vector: [1, 1, 1, 1], payload: { p, list: [{ q: -1.5e-30 }] } }],
    })
  await write(IMAGES, 2.7e-55)
  await stage.configure({ collections: { include: [IMAGES] } })
  const manifest = await stage.point()
  expect(failures(await stage.verification(manifest))).toEqual([])
  for (const mode of [undefined, 'upsert'] as const)
    expect((await restore(manifest, { mode })).warnings).toBeUndefined()
  const changed = failures(await stage.verification(manifest, (prefix) => write(`${prefix}${IMAGES}`, 2.70001e-55)))
  expect(changed.map(({ name }) => name)).toEqual([`sample of ${IMAGES}`, `content of ${IMAGES}`])
})

describe('collections with aliases', () => {
  it('get an alias back that has moved to another restored collection', async () => {
    await alias(LIVE, DOCS)
    const manifest = await stage.point()
    await alias(LIVE, IMAGES)
    const { limits, swap } = await stage.aside(manifest)
    expect((await swap()).warnings).toBeUndefined()
    expect(await aliasesOf(client, PREFIX)).toEqual([
      { alias_name: LIVE, collection_name: expect.stringMatching(`^${DOCS}_restored_`) },
    ])
    expect(limits).toEqual([
      `the alias ${LIVE} will point to the restored ${DOCS}, so its clients no longer see the current data of ${IMAGES}`,
    ])
  })

  it('do not get a longer name with each restore', async () => {
    await alias(LIVE, IMAGES)
    await stage.configure({ collections: { include: [LIVE] } })
    for (const _ of [1, 2])
      expect((await restore(await stage.point())).database.split('_restored_')).toEqual([IMAGES, expect.any(String)])
  })

  it('name the alias that --into moves before anything is changed', async () => {
    await alias(LIVE, IMAGES)
    const { limits, remove } = await stage.aside(await stage.point(), { parts: [IMAGES], into: `${IMAGES}2` })
    await remove()
    expect(limits).toEqual([expect.stringContaining(`the alias ${LIVE} will point to ${IMAGES}2,`)])
  })

  it('name the collection that loses its alias to a recreated collection', async () => {
    await alias(LIVE, DOCS)
    const manifest = await stage.point()
    await client.deleteCollection(DOCS)
    await fillPlain(client, `${DOCS}2`)
    await alias(LIVE, `${DOCS}2`)
    const { keptAs, notes } = await restore(manifest, { parts: [DOCS] })
    expect(notes).toContain(`aliases were moved from ${DOCS}2 back to ${DOCS}`)
    expect(keptAs).toBe(`${DOCS}2`)
  })

  it('are restored to a new collection; the alias is switched and the old collection is kept', async () => {
    await alias(LIVE, DOCS)
    const manifest = await stage.point()
    await change()
    const changed = await contents([DOCS])
    const swapped = await restore(manifest, { parts: [DOCS] })
    expect(swapped.keptAs).toBe(DOCS)
    expect(swapped.warnings).toBeUndefined()
    const [leads] = await aliasesOf(client, PREFIX)
    expect(leads?.collection_name).toBe(swapped.database)
    expect(leads?.collection_name).toMatch(new RegExp(`^${DOCS}_restored_`))
    const points = (text: string) => text.split('\n').slice(1, -1)
    expect(points(await contents([swapped.database]))).toEqual(
      before
        .split('\n')
        .filter((line) => line.startsWith('{'))
        .slice(0, 61),
    )
    expect(points(await contents([DOCS]))).toEqual(points(changed))
    expect(await leftOn(client, PREFIX)).toEqual([])
  })

  // Needs fault injection.
  it.skipIf(IS_REAL)('have all their aliases switched in one request', async () => {
    await alias(LIVE, DOCS)
    await alias(`${PREFIX}pictures`, IMAGES)
    const manifest = await stage.point()
    const proxy = await startFlakyProxy(stage.server.url)
    await stage.configure({}, proxy.endpoint)
    const { swap } = await stage.aside(manifest)
    await stage.server.fail({ method: 'POST', path: '/collections/aliases', status: 500 })
    await expect(swap()).rejects.toMatchObject({ code: 'SOURCE_UNREACHABLE' })
    expect((await aliasesOf(client, PREFIX)).map(({ collection_name }) => collection_name).sort()).toEqual([
      DOCS,
      IMAGES,
    ])
    const swapped = await swap()
    const again = await swap()
    expect(proxy.requests.filter((request) => request.startsWith('POST /collections/aliases'))).toHaveLength(2)
    await proxy.stop()
    expect(again).toEqual(swapped)
    expect(swapped.keptAs).toBe(`${DOCS}, ${IMAGES}`)
    expect((await aliasesOf(client, PREFIX)).map(({ collection_name }) => collection_name).join(', ')).toBe(
      swapped.database,
    )
  })

  it('cause a warning if the source configuration would not back up the new collection', async () => {
    await alias(LIVE, DOCS)
    await stage.configure({ collections: { include: [DOCS] } })
    const swapped = await restore(await stage.point())
    expect(swapped.warnings).toEqual([
      { id: 'settings', message: expect.stringMatching(/docs_restored_.* will not be backed up/) },
    ])
    // Including the collection by its alias covers the new collection.
    await stage.configure({ collections: { include: [LIVE] } })
    expect((await restore(await stage.point())).warnings).toBeUndefined()
  })
})

describe('a portable export', () => {
  it('is upserted into existing collections and keeps other points', async () => {
    const manifest = await stage.initialPoint()
    await change()
    await client.upsert(IMAGES, { wait: true, points: [{ id: 77, vector: [1, 1, 1, 1] }] })
    const swapped = await restore(manifest, { mode: 'upsert' })
    expect(swapped.warnings).toBeUndefined()
    await client.delete(IMAGES, { wait: true, points: [77] })
    expect(await contents()).toBe(before)
    expect(await leftOn(client, PREFIX)).toEqual([])
  })

  it('keeps the settings of an existing collection, and says so', async () => {
    const manifest = await stage.initialPoint()
    await client.updateCollection(DOCS, { hnsw_config: { m: 32 } })
    expect((await restore(manifest, { mode: 'upsert', parts: [DOCS] })).warnings).toEqual([
      {
        id: 'settings',
        message: expect.stringContaining('hnsw_config.m is 32 instead of 24. --mode upsert keeps the settings'),
      },
    ])
  })

  it('is not recommended by an error if the recovery point has none', async () => {
    await stage.configure({ export: { enabled: false } })
    const older = { ...(await stage.point()), versions: { qdrant: '1.17.2' } }
    await expect(stage.aside(older)).rejects.toMatchObject({
      code: 'VERSION_UNFIT',
      next: expect.not.stringContaining('--mode'),
    })
    await expect(stage.aside(older, { mode: 'upsert' })).rejects.toMatchObject({
      next: expect.not.stringContaining('--mode'),
    })
  })

  it('recreates missing collections if the snapshots are from an incompatible version', async () => {
    const manifest = await stage.initialPoint()
    const older = { ...manifest, versions: { ...manifest.versions, qdrant: '1.17.2' } }
    for (const name of [DOCS, IMAGES]) await client.deleteCollection(name)
    await expect(stage.aside(older)).rejects.toMatchObject({
      code: 'VERSION_UNFIT',
      next: expect.stringContaining('upsert'),
    })
    await restore(older, { mode: 'upsert' })
    expect(await contents()).toBe(before)
  })

  it('can be restored under another name, and the alias is switched to it', async () => {
    await alias(LIVE, DOCS)
    const manifest = await stage.point()
    await change()
    const swapped = await restore(manifest, { mode: 'upsert', parts: [DOCS], into: `${DOCS} 2` })
    expect(swapped).toMatchObject({ database: `${DOCS} 2`, keptAs: DOCS })
    expect((await client.retrieve(LIVE, { ids: [1, 2] })).map(({ payload }) => payload?.['n'])).toEqual([1, 2])
    expect(await aliasesOf(client, PREFIX)).toEqual([{ alias_name: LIVE, collection_name: `${DOCS} 2` }])
    expect(await leftOn(client, PREFIX)).toEqual([])
  })
})

const readme = await readFile('docs/drivers/qdrant.md', 'utf8')
const blocks = (language: string) =>
  [...readme.matchAll(new RegExp(`\`\`\`${language}\n([^]*?)\`\`\``, 'g'))].map(([, text]) => text ?? '')
const [snapshotByHand = '', exportByHand = ''] = blocks('sh')

describe('the README of qdrant', () => {
  const shell = (script: string) => {
    const withKey = `curl() { command curl -H "api-key: $KEY" "$@"; }; export -f curl\n${script}`
    const prefixed = withKey.replace(/(?<=collections\/|":")(?=docs|images|live)/g, PREFIX)
    const env = { QDRANT: stage.server.url, KEY: REAL_KEY ?? '', SHELL: '/bin/bash' }
    return run({ program: 'bash', args: ['-e', '-o', 'pipefail', '-c', prefixed], cwd: stage.scratchRoot, env })
  }
  /** Writes a stored artifact and the age key to files, for a manual restore without Holdfast. */
  const fetchTo = async (manifest: Manifest, part: string, name: string) => {
    const { store, identity } = stage.repository
    const artifact = manifest.artifacts.find((one) => one.part === part)
    const chunks: Buffer[] = []
    for await (const chunk of await store.get(artifact?.key ?? '')) chunks.push(Buffer.from(chunk as Buffer))
    await writeFile(join(stage.scratchRoot, name), Buffer.concat(chunks))
    await writeFile(join(stage.scratchRoot, 'key.txt'), await readFile(identity.file))
    return artifact
  }

  it('has a valid configuration example', () => {
    const [example = ''] = blocks('yaml')
    const { sources } = parse(example) as { sources: Record<string, unknown> }
    expect(sourceSchema.parse(sources['vectors'])).toMatchObject({
      driver: 'qdrant',
      export: { enabled: true, batchSize: 1000 },
      schedules: { scheduled: { keepWithin: '7d' } },
    })
  })

  // A cluster has snapshots of shards instead.
  it.skipIf(isCluster)('has commands that restore a snapshot and its alias with age, zstd and curl', async () => {
    await client.updateCollectionAliases({ actions: [{ create_alias: { alias_name: LIVE, collection_name: DOCS } }] })
    before = await contents()
    const manifest = await stage.point()
    const artifact = await fetchTo(manifest, `collections/${DOCS}/snapshot`, 'snapshot.zst.age')
    await fetchTo(manifest, 'aliases', 'aliases.zst.age')
    await client.deleteCollection(DOCS)
    const { stdout } = await shell(snapshotByHand)
    expect(stdout).toContain(`${artifact?.['sha256']}  docs.snapshot`)
    expect(stdout).toContain(`[{"alias_name":"${LIVE}","collection_name":"${DOCS}"}]`)
    expect(await contents()).toBe(before)
  })

  it('has commands that restore an export with curl', async () => {
    await fetchTo(await stage.initialPoint(), `collections/${IMAGES}/export`, 'export.zst.age')
    await stage.client.deleteCollection(IMAGES)
    await shell(exportByHand)
    expect(await contents()).toBe(before)
  })
})
