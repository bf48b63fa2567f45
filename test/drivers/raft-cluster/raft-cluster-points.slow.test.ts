import { execFileSync, spawn } from 'node:child_process'
import { createHash } from 'node:crypto'
import { copyFile, mkdir, mkdtemp, readdir, readFile, rm, utimes, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { afterAll, beforeAll, beforeEach, describe, expect, it, onTestFinished } from 'vitest'
import { parse } from 'yaml'
import { configSchema, sourceSchema } from '../../../src/config/schema.ts'
import type { Source } from '../../../src/drivers/source.ts'
import { waitForLeader } from '../../../src/drivers/raft-cluster/client.ts'
import { hasRunSnapshot } from '../../../src/drivers/raft-cluster/snapshot.ts'
import type { BackupRequest } from '../../../src/driver-kit/job.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { run } from '../../../src/util/process/run.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { readObject } from '../../../src/repository/stores/store.ts'
import { planSchedules } from '../../../src/temporal/schedules.ts'
import {
  contextFor,
  failures,
  nextRequest,
  openRepository,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'
import { type ClusterSource, fill, nodesFor, openClusterSource, put } from '../../support/raft-cluster.ts'

const CHILD = fileURLToPath(new URL('../../support/raft-cluster-child.ts', import.meta.url))
let repository: Repository
let source: ClusterSource
let driver: Source
let scratch: string
const cold = (): BackupRequest => ({ ...nextRequest(), kind: 'full' })
const soon = (check: () => Promise<boolean>, label: string) => until(check, { timeoutMs: 90_000, label })
const inProgress = async () =>
  (await source.cluster.metric('neumann_snapshot_in_progress', await source.leader())) === 1
const admin = (command: string) => source.cluster.admin([command])

const totalEntries = async () => source.cluster.metric('neumann_total_entries', await source.leader())

beforeAll(async () => {
  repository = await openRepository()
  scratch = await mkdtemp(join(tmpdir(), 'holdfast-scratch-'))
  source = await openClusterSource()
  await fill(source.cluster)
})
afterAll(async () => {
  await source?.remove()
  await rm(repository.dir, { recursive: true, force: true })
  await rm(scratch, { recursive: true, force: true })
})
// The tests share the cluster. Each starts with all nodes running, no fault, no pause, and an entry that no snapshot
// has.
beforeEach(async () => {
  const { cluster } = source
  driver = source.driver()
  for (const node of cluster.nodes) await (node.running ? node.fail({}) : node.start())
  const leader = await cluster.leader()
  if (await source.paused()) await admin('resume-writes')
  for (const name of await source.leftovers()) await rm(join(cluster.dir, name), { recursive: true })
  const { index } = await put(leader, 'orders/0', 'value 0')
  for (const node of cluster.nodes)
    await soon(
      async () => (await cluster.metric('neumann_raft_last_index', node)) >= index,
      `node ${node.id} to have entry ${index}`,
    )
})

describe('a hot snapshot', () => {
  it('is retried on the new leader if the leader is killed during the snapshot', async () => {
    const first = await source.leader()
    await first.fail({ snapshot: 'held' })
    const request: BackupRequest = { ...nextRequest(), kind: 'snapshot' }
    const taking = takePoint(driver, repository, request)
    await soon(inProgress, 'a snapshot under way')
    await first.kill()
    const manifest = await taking
    const next = await source.leader()
    expect(next.id).not.toBe(first.id)
    expect(await readdir(join(next.dir, 'raft', 'snapshots'))).toContain(manifest.consistency.snapshot)
    expect(await source.leftovers()).toEqual([])
  })

  it('fails if the worker sees an empty directory in place of dataDir', async () => {
    const dataDir = join(scratch, 'unmounted')
    for (const name of ['raft/snapshots', 'store']) await mkdir(join(dataDir, name), { recursive: true })
    const nodes = Object.fromEntries(
      Object.entries(nodesFor(source.cluster)).map(([name, node]) => [name, { ...node, dataDir }]),
    )
    await expect(
      takePoint(source.driver({ nodes }), repository, { ...nextRequest(), kind: 'snapshot' }),
    ).rejects.toThrow(dataDir)
  })

  it('fails with a hint about the disk if the disk is full, and leaves no files', async () => {
    const leader = await source.leader()
    await leader.fail({ disk: 'full' })
    await expect(driver.snapshots?.create(contextFor(), nextRequest())).rejects.toMatchObject({
      code: 'PROCESS_FAILED',
      message: expect.stringContaining(`node-${leader.id}`),
      next: expect.stringContaining('disk'),
    })
    expect(await source.leftovers()).toEqual([])
  })

  it('contains all acknowledged writes, even if an older snapshot was in progress', async () => {
    const leader = await source.leader()
    await leader.fail({ snapshot: 'held' })
    await fetch(`${leader.url}/admin/snapshot`, { method: 'POST' })
    const entries = (await totalEntries()) + 1
    const { index } = await put(leader, 'later/0', 'value 0')
    let attempts = 0
    const context = contextFor(({ phase }) => {
      // The first attempt was refused. The call is synchronous, so the held snapshot ends before the second attempt.
      if (phase.startsWith('snapshot on') && ++attempts === 2)
        execFileSync('curl', ['-sSf', '-d', '{}', `${leader.url}/_stand-in/fault`])
      return false
    })
    const manifest = await takePoint(driver, repository, nextRequest(), context)
    expect(manifest.inventory?.['snapshot']).toMatchObject({
      index,
      'entries at least': entries,
      'entries at most': entries,
    })
  })

  it('is requested again after a conflict, even if the other snapshot has ended before the metrics are read', async () => {
    const { metrics } = await waitForLeader({ config: source.config() })
    expect(hasRunSnapshot(metrics, metrics)).toBe(false)
    expect(hasRunSnapshot({ ...metrics, snapshotInProgress: 1 }, metrics)).toBe(true)
    expect(hasRunSnapshot(metrics, { ...metrics, snapshotIndex: metrics.snapshotIndex + 1 })).toBe(true)
  })

  it('is not uploaded if its file was modified on the node', async () => {
    const request = nextRequest()
    const context = contextFor()
    const snapshot = await driver.snapshots?.create(context, request)
    const leader = await source.leader()
    const name = (await readdir(join(leader.dir, 'raft', 'snapshots'))).sort().at(-1) ?? ''
    const file = join(leader.dir, 'raft', 'snapshots', name)
    const original = await readFile(file, 'utf8')
    onTestFinished(() => writeFile(file, original))
    await writeFile(file, original.replace('value 7', 'valve 7'))
    const sink = {
      store: never,
      storeFile: never,
      storeStream: never,
      storeBytes: never,
      storeChunked: never,
      storeImmutable: never,
      storeChunkIndex: never,
      resumeChunkIndex: never,
      openChunked: () => {
        throw new Error('nothing may be stored')
      },
    }
    await expect(driver.backup(context, { ...request, ...(snapshot && { snapshot }) }, sink)).rejects.toMatchObject({
      code: 'INTEGRITY',
    })
    await driver.snapshots?.remove(context, request.id)
    expect(await source.leftovers()).toEqual([])
  })

  it('is reused by a second attempt with the same id', async () => {
    const request = nextRequest()
    const first = await driver.snapshots?.create(contextFor(), request)
    await source.cluster.put('later/0', 'value 0')
    expect(await driver.snapshots?.create(contextFor(), { ...request, attempt: 2 })).toEqual(first)
    await driver.snapshots?.remove(contextFor(), request.id)
  })
})

const never = () => Promise.reject(new Error('nothing is stored'))

describe('a cold backup', () => {
  it('includes the store, records the exact entry count and the pause duration, and passes verification', async () => {
    const entries = await totalEntries()
    const manifest = await takePoint(driver, repository, cold())
    expect(await source.paused()).toBe(false)
    expect(manifest.inventory?.['snapshot']).toMatchObject({ 'entries at least': entries, 'entries at most': entries })
    expect(manifest.inventory?.['pause']).toEqual({ seconds: expect.any(Number) })
    expect(manifest.warnings).toEqual([])
    const artifacts = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
    const { target } = await driver.restore(contextFor(), manifest, artifacts, { dir: join(scratch, 'cold') })
    const verification = await driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] })
    expect(failures(verification)).toEqual([])
    expect(verification.find(({ name }) => name === 'total_entries')).toMatchObject({
      expected: `${entries}`,
      actual: `${entries}`,
    })
    expect(await readdir(join(target.dir, 'data', 'store'))).toEqual(['kv.db'])
    await driver.destroy({ dir: target.dir })
  })

  it('is verified only as files if scratch.start is not configured, and the verification reports this', async () => {
    const offline = source.driver({ scratch: undefined })
    const manifest = await takePoint(offline, repository, cold())
    const artifacts = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
    const { target } = await offline.restore(contextFor(), manifest, artifacts, { dir: join(scratch, 'offline') })
    const asked = {
      depth: 'full',
      checks: [{ name: 'orders', query: 'SELECT COUNT(*) FROM orders', equals: '20' }],
    } as const
    const verification = await offline.verify(contextFor(), manifest, target, asked)
    expect(verification.map(({ name, ok }) => [name, ok])).toEqual([
      ['files', true],
      ['checksum', true],
      ['verify-checksums', true],
      ['node', true],
      ['orders', false],
    ])
    expect(verification.find(({ name }) => name === 'node')?.actual).toContain('scratch.start is not set')
    await offline.destroy({ dir: target.dir })
  })

  it('resumes writes if it fails', async () => {
    await (await source.leader()).fail({ snapshot: 'fails' })
    await expect(driver.snapshots?.create(contextFor(), cold())).rejects.toMatchObject({ code: 'PROCESS_FAILED' })
    expect(await source.paused()).toBe(false)
  })

  it('resumes writes if it is cancelled', async () => {
    await (await source.leader()).fail({ snapshot: 'held' })
    const context = contextFor(({ phase }, count) => phase.startsWith('snapshot on') && count > 5)
    await expect(driver.snapshots?.create(context, cold())).rejects.toMatchObject({ code: 'CANCELLED' })
    expect(await source.paused()).toBe(false)
  })

  it('resumes writes on the new leader if the leader changes', async () => {
    const first = await source.leader()
    await first.fail({ snapshot: 'held' })
    const taking = driver.snapshots?.create(contextFor(), cold())
    await soon(inProgress, 'a snapshot under way')
    await first.kill()
    await taking
    expect((await source.leader()).id).not.toBe(first.id)
    expect(await source.paused()).toBe(false)
  })

  it('warns and does not resume writes if they were already paused', async () => {
    await admin('pause-writes')
    const manifest = await takePoint(driver, repository, cold())
    expect(manifest.warnings).toEqual([
      { id: 'check-failed', message: expect.stringContaining('writes were paused outside Holdfast') },
    ])
    expect(await source.paused()).toBe(true)
  })
})

describe('after a worker is killed while writes are paused', () => {
  const killedAt = async (id: string): Promise<void> => {
    await (await source.leader()).fail({ snapshot: 'held' })
    const child = spawn(process.execPath, [CHILD, JSON.stringify(source.config()), id], { stdio: 'inherit' })
    const ended = new Promise((done) => child.once('exit', done))
    await soon(async () => (await source.paused()) && (await inProgress()), 'a snapshot under a pause')
    child.kill('SIGKILL')
    await ended
    expect(await source.paused()).toBe(true)
  }

  it('the cleanup of its run resumes writes and leaves no files', async () => {
    const { id } = cold()
    await killedAt(id)
    await driver.snapshots?.remove(contextFor(), id)
    expect(await source.paused()).toBe(false)
    expect(await source.leftovers()).toEqual([])
  })

  it('the next backup resumes writes if no cleanup ran', async () => {
    await killedAt(cold().id)
    // The snapshot of the killed worker is still in progress, so restart the leader to end it.
    const leader = await source.leader()
    await leader.stop()
    await leader.start()
    await takePoint(driver, repository, nextRequest())
    expect(await source.paused()).toBe(false)
    expect(await source.leftovers()).toEqual([])
  })

  it('a stale pause marker on a node does not cause cleanup to end a later, unrelated pause', async () => {
    const { id } = cold()
    await killedAt(id)
    const mark = join(source.dir, 'cluster', 'node-3.holdfast-orders', id, 'paused')
    const text = await readFile(mark, 'utf8')
    await driver.snapshots?.remove(contextFor(), id)
    await admin('pause-writes')
    await mkdir(join(mark, '..'), { recursive: true })
    await writeFile(mark, text)
    await driver.snapshots?.remove(contextFor(), id)
    expect(await source.paused()).toBe(true)
    expect(await source.leftovers()).toEqual([])
  })
})

const readme = await readFile('docs/drivers/raft-cluster.md', 'utf8')
const block = (language: string) => new RegExp(`\`\`\`${language}\n([^]*?)\`\`\``).exec(readme)?.[1] ?? ''

it('the README has a valid configuration example', () => {
  const { sources } = parse(block('yaml')) as { sources: Record<string, unknown> }
  expect(sourceSchema.parse(sources['pages'])).toMatchObject({
    driver: 'raft-cluster',
    every: { entries: 10_000 },
    wal: { archive: 'pages-2024' },
  })
})

it('the README commands extract a recovery point with standard tools, and all checksums match', async () => {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-raft-readme-'))
  try {
    const manifest = await takePoint(driver, repository, { ...nextRequest(), kind: 'full' })
    await copyFile(repository.identity.file, join(dir, 'identity.txt'))
    for (const { key, part } of manifest.artifacts)
      await writeFile(join(dir, `${part}.zst.age`), await readObject(repository.store, key))
    await mkdir(join(dir, 'restore'))
    await run({ program: 'sh', args: ['-e', '-c', block('sh')], cwd: dir })
    const files = JSON.parse(await readFile(join(dir, 'files.json'), 'utf8')) as { name: string; sha256: string }[]
    expect(files.map(({ name }) => name)).toEqual([`snapshots/${manifest.consistency.snapshot}`, 'store/kv.db'])
    for (const { name, sha256 } of files)
      expect(
        createHash('sha256')
          .update(await readFile(join(dir, 'restore', name)))
          .digest('hex'),
      ).toBe(sha256)
  } finally {
    await rm(dir, { recursive: true })
  }
})

it('a cluster of one node passes the preflight, and can be backed up online and with paused writes', async () => {
  const single = await openClusterSource({ nodes: 1 })
  onTestFinished(() => single.remove())
  await fill(single.cluster)
  const alone = single.driver()
  expect((await alone.preflight(contextFor())).checks.filter(({ ok, required }) => required && !ok)).toEqual([])
  for (const request of [nextRequest(), cold()])
    expect((await takePoint(alone, repository, request)).artifacts).not.toEqual([])
})

it('accesses files through the configured shell command of each node, such as ssh', async () => {
  const log = join(scratch, 'ssh.log')
  // Stand-in for ssh. Like ssh, it joins its arguments into one command line for the remote shell.
  const ssh = join(scratch, 'ssh')
  await writeFile(ssh, `#!/bin/sh\necho "$1" >> ${log}\nshift\nexec sh -c "$*"\n`, { mode: 0o755 })
  const { nodes } = source.config()
  const through = (...shell: string[]) =>
    source.driver({
      nodes: Object.fromEntries(Object.entries(nodes).map(([name, node]) => [name, { ...node, shell }])),
    })
  const manifest = await takePoint(through(ssh, 'backup@node1'), repository, nextRequest())
  expect(manifest.warnings).toEqual([])
  expect(new Set((await readFile(log, 'utf8')).trim().split('\n'))).toEqual(new Set(['backup@node1']))
  await expect(through('false').preflight(contextFor())).rejects.toMatchObject({ code: 'SOURCE_UNREACHABLE' })
})

describe('backups triggered by entry count', () => {
  beforeEach(async () => {
    driver = source.driver({ every: { entries: 20 }, keepSnapshots: '7d' })
  })

  it('a backup is due at first, and again after the configured number of entries', async () => {
    expect(await driver.snapshots?.isDue?.(contextFor(), undefined)).toMatchObject({ due: true })
    const manifest = await takePoint(driver, repository, nextRequest())
    expect(await driver.snapshots?.isDue?.(contextFor(), manifest)).toMatchObject({
      due: false,
      detail: expect.stringContaining('0 entries since'),
    })
    await source.cluster.put('one', 'more')
    expect(await driver.snapshots?.isDue?.(contextFor(), manifest)).toMatchObject({ due: false })
    await fill(source.cluster, 'later')
    expect(await driver.snapshots?.isDue?.(contextFor(), manifest)).toMatchObject({
      due: true,
      detail: expect.stringContaining('21 entries since'),
    })
  })

  it('a marker for a backup set reports the leader, log index and entry count', async () => {
    expect(await driver.mark?.(contextFor(), 'evening')).toEqual({
      leader: `node-${(await source.leader()).id}`,
      index: expect.any(String),
      entries: String(await totalEntries()),
    })
  })

  it('a backup is due if the entry count has decreased, as happens after a restore', async () => {
    const manifest = await takePoint(driver, repository, nextRequest())
    const more = {
      ...manifest,
      inventory: { ...manifest.inventory, snapshot: { ...manifest.inventory?.['snapshot'], 'entries at most': 999 } },
    }
    expect(await driver.snapshots?.isDue?.(contextFor(), more)).toMatchObject({ due: true })
  })

  it('the schedule checks every minute whether a backup is due', () => {
    const sources = { pages: { ...source.config({ every: { entries: 10_000 } }) } }
    const config = configSchema.parse({
      repositories: { hot: { type: 'folder', path: '/srv/hot' } },
      encryption: { recipients: ['age1x'], check: false },
      signing: { keyId: 'k', publicKeys: { k: 'x' } },
      sources,
    })
    expect(planSchedules(config)).toMatchObject([
      {
        id: 'holdfast/pages/entries',
        workflowType: 'backupWhenDue',
        input: { source: 'pages', kind: 'snapshot' },
        summary: expect.stringContaining('every 1m'),
      },
    ])
  })
})

// Last, because a node cannot restart once its snapshots are deleted.
describe('expiring snapshots on the nodes', () => {
  beforeEach(async () => {
    driver = source.driver({ every: { entries: 20 }, keepSnapshots: '7d' })
  })

  it('deletes old snapshots that a verified recovery point contains, but never the newest', async () => {
    const leader = await source.leader()
    const folder = join(leader.dir, 'raft', 'snapshots')
    const names = async () => (await readdir(folder)).sort()
    // Delete the snapshots of earlier tests. The nodes have already read them.
    for (const { dir } of source.cluster.nodes) {
      const snapshots = join(dir, 'raft', 'snapshots')
      for (const name of await readdir(snapshots).catch(() => [])) await rm(join(snapshots, name))
    }
    const first = await takePoint(driver, repository, nextRequest())
    await source.cluster.put('one', 'first')
    const second = await takePoint(driver, repository, nextRequest())
    await source.cluster.put('one', 'more')
    const third = await takePoint(driver, repository, nextRequest())
    const [one = '', two = '', three = ''] = [first, second, third].map(({ consistency }) => consistency.snapshot ?? '')
    expect(await names()).toEqual([one, two, three])
    const clean = (dryRun = false) =>
      driver.snapshots?.prune?.(contextFor(), { keep: '7d', verified: [first, third], dryRun })
    expect(await clean()).toEqual({ removed: 0, unverified: 0 })
    // Set modification times one second apart. With equal times, the directory order would decide which snapshot is the
    // newest.
    for (const [age, name] of [one, two, three].entries()) await utimes(join(folder, name), age + 1, age + 1)
    expect(await clean(true)).toEqual({ removed: 1, unverified: 1 })
    expect(await names()).toEqual([one, two, three])
    expect(await clean()).toEqual({ removed: 1, unverified: 1 })
    expect(await names()).toEqual([two, three])
    expect(await clean()).toEqual({ removed: 0, unverified: 1 })
  })
})
