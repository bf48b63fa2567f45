/**
 * Tests restoring Qdrant in place, using the stand-in server. Collections with aliases are restored by switching the aliases. Other
 * collections are overwritten.
 */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { parse } from 'yaml'
import { sourceSchema } from '../../src/config/schema.ts'
import type { Manifest } from '../../src/core/records.ts'
import type { InPlaceCommitResult } from '../../src/drivers/driver.ts'
import type { DriverRestoreOptions } from '../../src/drivers/job.ts'
import { run } from '../../src/process/run.ts'
import { startFlakyProxy } from '../support/flaky-proxy.ts'
import { type Stage, useStage } from '../support/qdrant-stage.ts'
import { contentsOf, fillPlain, leftOn } from '../support/qdrant.ts'

const openStage = useStage()
let stage: Stage
let client: Stage['client']
let before: string
beforeEach(async () => {
  stage = await openStage()
  client = stage.client
  before = await contentsOf(client)
})
afterEach(() => stage.close())

const alias = (alias_name: string, collection_name: string) =>
  client.updateCollectionAliases({ actions: [{ create_alias: { alias_name, collection_name } }] })
const change = async (name = 'docs') => {
  await client.upsert(name, { wait: true, points: [{ id: 1, vector: {}, payload: { changed: true } }] })
  await client.delete(name, { wait: true, points: [2] })
}
const restore = async (manifest: Manifest, choice: DriverRestoreOptions = {}): Promise<InPlaceCommitResult> =>
  (await stage.aside(manifest, choice)).swap()

describe('collections without aliases', () => {
  it('are restored in place, and later changes are discarded', async () => {
    const manifest = await stage.initialPoint()
    await change()
    await client.deleteCollection('images')
    const swapped = await restore(manifest)
    expect(swapped.warnings).toBeUndefined()
    expect(swapped.notes).toContain('the old data of collections without an alias is only in the safety backup')
    expect(await contentsOf(client)).toBe(before)
    expect(await leftOn(client)).toEqual([])
  })

  it('can be restored individually by name without changing the others', async () => {
    const images = await contentsOf(client, ['images'])
    const manifest = await stage.initialPoint()
    await change('docs')
    await client.delete('images', { wait: true, points: [3] })
    await restore(manifest, { parts: ['images'] })
    expect(await contentsOf(client, ['images'])).toBe(images)
    expect((await client.retrieve('docs', { ids: [1] }))[0]?.payload).toEqual({ changed: true })
    await expect(restore(manifest, { parts: ['nope'] })).rejects.toMatchObject({ code: 'INPUT_INVALID', next: 'choose from docs, images' })
  })

  it('a deleted collection is restored together with its aliases', async () => {
    await alias('live', 'docs')
    before = await contentsOf(client)
    const manifest = await stage.point()
    await client.deleteCollection('docs')
    await restore(manifest)
    expect(await contentsOf(client)).toBe(before)
    expect(await leftOn(client)).toEqual([])
  })

  it('are rejected if their vector configuration has changed, but can be restored under another name', async () => {
    const manifest = await stage.initialPoint()
    await client.deleteCollection('docs')
    await fillPlain(client, 'docs')
    await expect(stage.aside(manifest)).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('its vectors'),
    })
    const swapped = await restore(manifest, { parts: ['docs'], into: 'docs again' })
    expect(swapped.database).toBe('docs again')
    expect(swapped.notes?.[0]).toContain('no alias points to docs again')
    expect(await client.count('docs again', { exact: true })).toEqual({ count: 61 })
  })

  it('are rejected in empty mode if they exist', async () => {
    const manifest = await stage.initialPoint()
    await expect(stage.aside(manifest, { mode: 'empty' })).rejects.toMatchObject({ code: 'SOURCE_UNFIT' })
    await client.deleteCollection('docs')
    await restore(manifest, { mode: 'empty', parts: ['docs'] })
    expect(await contentsOf(client)).toBe(before)
  })
})

describe('collections with aliases', () => {
  it('are restored to a new collection; the alias is switched and the old collection is kept', async () => {
    await alias('live', 'docs')
    const manifest = await stage.point()
    await change()
    const changed = await contentsOf(client, ['docs'])
    const swapped = await restore(manifest, { parts: ['docs'] })
    expect(swapped.keptAs).toBe('docs')
    expect(swapped.warnings).toBeUndefined()
    const [leads] = (await client.getAliases()).aliases
    expect(leads?.collection_name).toBe(swapped.database)
    expect(leads?.collection_name).toMatch(/^docs_restored_/)
    const points = (text: string) => text.split('\n').slice(1, -1)
    expect(points(await contentsOf(client, [swapped.database]))).toEqual(
      before
        .split('\n')
        .filter((line) => line.startsWith('{'))
        .slice(0, 61),
    )
    expect(points(await contentsOf(client, ['docs']))).toEqual(points(changed))
    expect(await leftOn(client)).toEqual([])
  })

  it('have all their aliases switched in one atomic request', async () => {
    await alias('live', 'docs')
    await alias('pictures', 'images')
    const manifest = await stage.point()
    const proxy = await startFlakyProxy(stage.server.url)
    await stage.configure({}, proxy.endpoint)
    const { swap } = await stage.aside(manifest)
    await stage.server.fail({ method: 'POST', path: '/collections/aliases', status: 500 })
    await expect(swap()).rejects.toMatchObject({ code: 'SOURCE_UNREACHABLE' })
    expect((await client.getAliases()).aliases.map(({ collection_name }) => collection_name).sort()).toEqual(['docs', 'images'])
    const swapped = await swap()
    const again = await swap()
    expect(proxy.requests.filter((request) => request.startsWith('POST /collections/aliases'))).toHaveLength(2)
    await proxy.stop()
    expect(again).toEqual(swapped)
    expect(swapped.keptAs).toBe('docs, images')
    expect((await client.getAliases()).aliases.map(({ collection_name }) => collection_name).join(', ')).toBe(swapped.database)
  })

  it('cause a warning if the source configuration would not back up the new collection', async () => {
    await alias('live', 'docs')
    await stage.configure({ collections: { include: ['docs'] } })
    const swapped = await restore(await stage.point())
    expect(swapped.warnings).toEqual([expect.stringMatching(/docs_restored_.* will not be backed up/)])
    // Including the collection by its alias covers the new collection.
    await stage.configure({ collections: { include: ['live'] } })
    expect((await restore(await stage.point())).warnings).toBeUndefined()
  })
})

describe('a portable export', () => {
  it('is upserted into existing collections and keeps other points', async () => {
    const manifest = await stage.initialPoint()
    await change()
    await client.upsert('images', { wait: true, points: [{ id: 77, vector: [1, 1, 1, 1] }] })
    const swapped = await restore(manifest, { mode: 'upsert' })
    expect(swapped.warnings).toBeUndefined()
    await client.delete('images', { wait: true, points: [77] })
    expect(await contentsOf(client)).toBe(before)
    expect(await leftOn(client)).toEqual([])
  })

  it('recreates missing collections if the snapshots are from an incompatible version', async () => {
    const manifest = await stage.initialPoint()
    const older = { ...manifest, versions: { ...manifest.versions, qdrant: '1.17.2' } }
    for (const name of ['docs', 'images']) await client.deleteCollection(name)
    await expect(stage.aside(older)).rejects.toMatchObject({
      code: 'VERSION_UNFIT',
      next: expect.stringContaining('upsert'),
    })
    await restore(older, { mode: 'upsert' })
    expect(await contentsOf(client)).toBe(before)
  })

  it('can be restored under another name, and the alias is switched to it', async () => {
    await alias('live', 'docs')
    const manifest = await stage.point()
    await change()
    const swapped = await restore(manifest, { mode: 'upsert', parts: ['docs'], into: 'docs 2' })
    expect(swapped).toMatchObject({ database: 'docs 2', keptAs: 'docs' })
    expect((await client.retrieve('live', { ids: [1, 2] })).map(({ payload }) => payload?.['n'])).toEqual([1, 2])
    expect((await client.getAliases()).aliases).toEqual([{ alias_name: 'live', collection_name: 'docs 2' }])
    expect(await leftOn(client)).toEqual([])
  })
})

const readme = await readFile('src/drivers/qdrant/README.md', 'utf8')
const blocks = (language: string) => [...readme.matchAll(new RegExp(`\`\`\`${language}\n([^]*?)\`\`\``, 'g'))].map(([, text]) => text ?? '')
const [snapshotByHand = '', exportByHand = ''] = blocks('sh')

describe('the README of qdrant', () => {
  const shell = (script: string) =>
    run({ program: 'bash', args: ['-e', '-o', 'pipefail', '-c', script], cwd: stage.scratchRoot, env: { QDRANT: stage.server.url } })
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
      schedules: { scheduled: { retention: '7d' } },
    })
  })

  it('has commands that restore a snapshot and its alias with age, zstd and curl', async () => {
    await client.updateCollectionAliases({ actions: [{ create_alias: { alias_name: 'live', collection_name: 'docs' } }] })
    before = await contentsOf(client)
    const manifest = await stage.point()
    const artifact = await fetchTo(manifest, 'collections/docs/snapshot', 'snapshot.zst.age')
    await fetchTo(manifest, 'aliases', 'aliases.zst.age')
    await client.deleteCollection('docs')
    const { stdout } = await shell(snapshotByHand)
    expect(stdout).toContain(`${artifact?.['sha256']}  docs.snapshot`)
    expect(stdout).toContain('[{"alias_name":"live","collection_name":"docs"}]')
    expect(await contentsOf(client)).toBe(before)
  })

  it('has commands that restore an export with curl', async () => {
    await fetchTo(await stage.initialPoint(), 'collections/images/export', 'export.zst.age')
    await stage.client.deleteCollection('images')
    await shell(exportByHand)
    expect(await contentsOf(stage.client)).toBe(before)
  })
})
