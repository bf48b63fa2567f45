import { mkdir, mkdtemp, readdir, readFile, rename, rm, symlink, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { basename, dirname, join } from 'node:path'
import { afterAll, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { Source } from '../../../src/drivers/source.ts'
import type { StagedData } from '../../../src/drivers/raft-cluster/replace-cluster.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { run } from '../../../src/util/process/run.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { contextFor, nextRequest, openRepository, type Repository, takePoint } from '../../conformance/driver.ts'
import { type ClusterSource, fill, openClusterSource, put } from '../../support/raft-cluster.ts'

let repository: Repository
let source: ClusterSource
let manifest: Manifest
let before: string
const artifacts = () => createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
type InPlace = NonNullable<Source['inPlace']>
const liveOf = (more?: object) => source.driver(more).inPlace as InPlace
const request = () => ({ context: contextFor(), manifest, artifacts: artifacts(), dir: join(source.dir, 'scratch') })
const kept = async () =>
  (await readdir(join(source.dir, 'cluster'))).filter((name) => name.includes('.pre_restore_')).sort()
const waitForContentsOnAllNodes = async (contents: string) => {
  for (const node of source.cluster.nodes)
    await until(async () => (await source.contents(node).catch(() => '')) === contents, {
      timeoutMs: 90_000,
      everyMs: 250,
      label: `the contents of node ${node.id}`,
    })
}

beforeAll(async () => {
  repository = await openRepository()
  source = await openClusterSource()
  await fill(source.cluster)
  before = await source.contents()
  manifest = await takePoint(source.driver(), repository, nextRequest())
})
afterAll(async () => {
  await source?.remove()
  await rm(repository.dir, { recursive: true, force: true })
})
// The tests share the cluster and must leave it running. Each test starts with data that differs from the recovery
// point on every node.
beforeEach(async () => {
  for (const name of await source.leftovers()) await rm(join(source.cluster.dir, name), { recursive: true })
  const leader = await source.leader()
  await put(leader, 'orders/3', 'changed')
  await put(leader, 'later/0', crypto.randomUUID())
  await waitForContentsOnAllNodes(await source.contents())
})

describe('restoring a Raft cluster in place', () => {
  it('restores the snapshot on every node, keeps the old data and accepts writes afterwards', async () => {
    const live = liveOf()
    const confirm = await live.fingerprint(contextFor())
    await live.check(request(), confirm)
    const changed = await source.contents()
    const { staged } = await live.stage(request())
    expect(await source.contents()).toBe(changed)
    const swapped = await live.commit(request(), confirm, staged)
    for (const node of source.cluster.nodes) expect(await source.contents(node)).toBe(before)
    await put(await source.leader(), 'orders/3', 'after')
    expect((await kept()).map((name) => name.replace(/\d{8}_\d{6}$/, ''))).toEqual(
      source.cluster.nodes.map(({ id }) => `node-${id}.pre_restore_`),
    )
    expect(basename(swapped.keptAs ?? '')).toBe((await kept())[0])
    expect(dirname(swapped.keptAs ?? '')).toBe(join(source.dir, 'cluster'))

    // Repeating the commit changes nothing. This happens if a worker is killed just after it finished.
    expect(await live.commit(request(), confirm, staged)).toEqual(swapped)
    await live.rollback(request())
    expect(await source.contents()).toContain('orders/3=after')
    expect(await source.leftovers()).toEqual(await kept())
  })

  it('is rejected without the fingerprint, or if a node has no service commands', async () => {
    const live = liveOf()
    const fingerprint = await live.fingerprint(contextFor())
    await expect(live.check(request(), '')).rejects.toMatchObject({ code: 'CONFIRM_MISMATCH', object: fingerprint })
    const { service: _, ...without } = source.config().nodes['node-1'] ?? {}
    const bare = liveOf({ nodes: { ...source.config().nodes, 'node-1': without } })
    await expect(bare.check(request(), fingerprint)).rejects.toMatchObject({ code: 'SOURCE_UNFIT' })
  })

  it('is rejected if the data directory of a node is on another file system than its parent', async () => {
    const dataDir = join(source.dir, 'mounted')
    await symlink('/dev', dataDir)
    const { nodes } = source.config()
    const live = liveOf({ nodes: { ...nodes, 'node-2': { ...nodes['node-2'], dataDir } } })
    const refusal = {
      code: 'SOURCE_UNFIT',
      object: 'node-2',
      message: expect.stringContaining('not on the same file system'),
    }
    await expect(live.check(request(), await live.fingerprint(contextFor()))).rejects.toMatchObject(refusal)
    await expect(live.stage(request())).rejects.toMatchObject(refusal)
  })

  it('is rejected if the Raft log of a node is a link to another place, which the restore would replace with a folder', async () => {
    const dataDir = join(source.dir, 'linked')
    await mkdir(dataDir)
    await symlink(source.dir, join(dataDir, 'raft'))
    const { nodes } = source.config()
    const live = liveOf({ nodes: { ...nodes, 'node-2': { ...nodes['node-2'], dataDir } } })
    const refusal = {
      code: 'SOURCE_UNFIT',
      object: 'node-2',
      message: expect.stringContaining('raft on node-2 is a link or a mount point'),
    }
    await expect(live.check(request(), await live.fingerprint(contextFor()))).rejects.toMatchObject(refusal)
  })
})

describe('an incomplete commit', { timeout: 240_000 }, () => {
  let live: InPlace
  let confirm: string
  let staged: unknown
  let changed: string
  beforeEach(async () => {
    live = liveOf()
    confirm = await live.fingerprint(contextFor())
    changed = await source.contents()
    staged = (await live.stage(request())).staged
  })
  const cluster = () => join(source.dir, 'cluster')

  it('is rolled back if the Raft log of a node reappears', async () => {
    const nodes = source.config().nodes
    // This shell recreates the log directory after the data was moved away, as a node would if it were restarted
    // meanwhile.
    const raft = join(cluster(), 'node-2', 'raft')
    const shell = ['sh', '-c', `sh -c "$0" && case "$0" in *touch*) mkdir -p ${raft}/log;; esac`]
    const spoiled = liveOf({ nodes: { ...nodes, 'node-2': { ...nodes['node-2'], shell } } })
    await expect(spoiled.commit(request(), confirm, staged)).rejects.toMatchObject({
      message: expect.stringContaining('Cannot clear node-2'),
    })
    await waitForContentsOnAllNodes(changed)
    expect(await live.fingerprint(contextFor())).toBe(confirm)
    expect(await kept()).toEqual([])
  })

  it('is rolled back if a node cannot be started', async () => {
    const nodes = source.config().nodes
    const broken = {
      ...nodes['node-3'],
      service: {
        stop: nodes['node-3']?.service?.stop,
        start: [
          'sh',
          '-c',
          `test -e ${join(cluster(), 'node-3', 'raft')} && exec "$@"`,
          'sh',
          ...(nodes['node-3']?.service?.start ?? []),
        ],
      },
    }
    const spoiled = liveOf({ nodes: { ...nodes, 'node-3': broken } })
    await expect(spoiled.commit(request(), confirm, staged)).rejects.toMatchObject({
      code: 'VERIFY_FAILED',
      message: expect.stringContaining('the restore was rolled back'),
    })
    await waitForContentsOnAllNodes(changed)
    expect(await kept()).toEqual([])
    await live.rollback(request())
    expect(await source.leftovers()).toEqual([])
  })

  describe('whose worker was killed', () => {
    beforeEach(async () => {
      const [first, second] = source.cluster.nodes
      const stamp = '20260101_000000'
      await writeFile(
        join(cluster(), 'node-1.restore-under-way.json'),
        JSON.stringify({ stagedDir: (staged as StagedData).dir, stamp }),
      )
      for (const { id } of source.cluster.nodes)
        await run({
          program: source.config().nodes[`node-${id}`]?.service?.stop[0] ?? '',
          args: ['stop', join(cluster(), `node-${id}`)],
        })
      // Simulate a kill after all data of the first node and half the data of the second node were moved.
      await mkdir(`${first?.dir}.pre_restore_${stamp}`)
      await mkdir(`${second?.dir}.pre_restore_${stamp}`)
      for (const part of ['raft', 'store'])
        await rename(join(first?.dir ?? '', part), join(`${first?.dir}.pre_restore_${stamp}`, part))
      await writeFile(join(`${first?.dir}.pre_restore_${stamp}`, '.moved'), '')
      await rename(join(second?.dir ?? '', 'raft'), join(`${second?.dir}.pre_restore_${stamp}`, 'raft'))
    })

    it('is completed by the next attempt', async () => {
      await live.commit(request(), confirm, staged)
      await waitForContentsOnAllNodes(before)
      expect(await kept()).toHaveLength(3)
    })

    it('can be rolled back idempotently', async () => {
      await live.rollback(request())
      await waitForContentsOnAllNodes(changed)
      await live.rollback(request())
      expect(await live.fingerprint(contextFor())).toBe(confirm)
      expect(await source.leftovers()).toEqual([])
    })
  })
})

it('restores a lost cluster on new machines with different addresses, using only the repository', async () => {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-loss-'))
  const repository = await openRepository()
  const old = await openClusterSource()
  const cleanup: (() => Promise<unknown>)[] = [
    () => rm(dir, { recursive: true }),
    () => rm(repository.dir, { recursive: true }),
  ]
  try {
    await fill(old.cluster)
    const contents = await old.contents()
    const manifest = await takePoint(old.driver(), repository, { ...nextRequest(), kind: 'full' })
    await old.remove()
    const next = await openClusterSource({ start: false })
    cleanup.unshift(() => next.remove())
    for (const node of next.cluster.nodes) await rm(node.dir, { recursive: true })
    const log = join(dir, 'provisioned')
    const live = next.driver({
      provision: ['sh', '-c', 'mkdir -p "$2" && echo "$0 $1" >> "$3"', '{node}', '{addr}', '{dataDir}', log],
    }).inPlace as InPlace
    const confirm = await live.fingerprint(contextFor())
    expect(confirm).toMatch(/:absent$/)
    const artifacts = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
    const loss = { context: contextFor(), manifest, artifacts, dir: join(dir, 'scratch') }
    await live.check(loss, confirm)
    await live.commit(loss, confirm, (await live.stage(loss)).staged)
    expect((await readFile(log, 'utf8')).trim().split('\n')).toEqual(
      next.cluster.nodes.map(({ id, url }) => `node-${id} ${new URL(url).host}`),
    )
    for (const node of next.cluster.nodes) expect(await next.contents(node)).toBe(contents)
    for (const { id, dir: folder } of next.cluster.nodes)
      expect(await readFile(join(folder, 'etc', 'config.toml'), 'utf8')).toContain(`id = ${id}`)
    await put(await next.leader(), 'orders/1', 'life goes on')
  } finally {
    for (const end of cleanup) await end()
  }
}, 240_000)
