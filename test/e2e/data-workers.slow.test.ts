/**
 * Runs three data workers, each with its own TMPDIR, and kills one of them in the middle of backups, restores and
 * drills.
 */
import { existsSync } from 'node:fs'
import { mkdir, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { afterAll, expect, test } from 'vitest'
import { createCleanup, startWorkerProcess } from '../../scripts/quickstart/stack.ts'
import { openRedis } from '../../scripts/sources/redis.ts'
import type { OpenSample, SampleSource } from '../../scripts/sources/sample.ts'
import { openSqlite } from '../../scripts/sources/sqlite.ts'
import { createCluster } from '../../scripts/toolbox/postgres.ts'
import type { InstanceListing } from '../../src/contract/instances.ts'
import { processesIn } from '../../src/util/process/find-processes.ts'
import { listDataWorkers } from '../../src/temporal/task-queues.ts'
import { holdfast } from '../support/cli.ts'
import { listScratchDir } from '../support/scratch-dir.ts'
import { openSourceStack } from '../support/source-stack.ts'

const POLLING = { timeout: 180_000, interval: 500 }
const ENGINES = ['postgres', 'redis', 'sqlite']

const cleanup = createCleanup()
afterAll(cleanup.end, 120_000)

const openPostgres: OpenSample = async () => {
  const cluster = await createCluster({ dbname: 'shop' })
  await cluster.query('create table invoices as select generate_series(1, 200) as id', 'shop')
  const config = { connection: cluster.connection('shop') }
  return { driver: 'postgres-logical', config, env: {}, close: () => cluster.destroy() } as unknown as SampleSource
}

/** Returns three sources of one server, so that a backup, a restore and a drill do not wait for each other's locks. */
function shareServer(engine: string, open: OpenSample): [string, OpenSample][] {
  let sample: SampleSource
  const openFirst: OpenSample = async (dir) => {
    const opened = await open(dir)
    sample = {
      ...opened,
      config: { ...opened.config, host: undefined, scratchDir: undefined, fetch: undefined, dataDir: undefined },
    }
    return sample
  }
  const openMore = async () => ({ ...sample, close: async () => {} })
  return [
    [`${engine}-backup`, openFirst],
    [`${engine}-restore`, openMore],
    [`${engine}-drill`, openMore],
  ]
}

test('runs succeed and leave nothing behind if one of three data workers is killed', { timeout: 600_000 }, async () => {
  const sources = [
    ...shareServer('postgres', openPostgres),
    ...shareServer('redis', openRedis),
    ...shareServer('sqlite', openSqlite),
  ]
  const stack = await openSourceStack(Object.fromEntries(sources), { roles: 'control' })
  cleanup.add(stack.close)
  const { client, configFile } = stack
  const dir = dirname(configFile)
  const disks = ['a', 'b', 'c'].map((name) => join(dir, name))
  const [lostDisk = '', ...otherDisks] = disks
  const startWorker = async (disk: string, env = {}) => {
    await mkdir(disk, { recursive: true, mode: 0o755 })
    await mkdir(`${disk}-log`, { recursive: true })
    const options = { roles: 'data', env: { ...stack.samples['redis-backup']?.env, TMPDIR: disk, ...env } }
    const worker = await startWorkerProcess(`${disk}-log`, configFile, options)
    cleanup.add(() => worker.stop())
    return worker
  }
  const cli = (...args: string[]) => holdfast(['--config', configFile, ...args])
  const list = async (): Promise<InstanceListing> => JSON.parse((await cli('instance', 'list', '--json')).stdout)

  // The worker that will be killed starts alone, so that it gets every run.
  const preload = new URL('../support/hold-activities.ts', import.meta.url)
  const victim = await startWorker(lostDisk, { HOLD_DIR: dir, NODE_OPTIONS: `--import ${preload}` })
  await Promise.all(
    sources.filter(([name]) => !name.endsWith('backup')).map(([source]) => stack.run('backup', { source })),
  )
  const [lostName = ''] = await listDataWorkers(client)
  const request = { recoveryPoint: 'latest', requestedBy: 'ana' }
  const earlier = await stack.run('restore', { ...request, source: 'sqlite-restore' })
  expect(earlier.host).toBe(lostName)

  const holds: string[] = []
  const start = async (type: string, workflowId: string, activity: string, input: object) => {
    holds.push(join(dir, `${workflowId}.${activity}`))
    await writeFile(join(dir, `${workflowId}.${activity}`), '')
    return client.workflow.execute(type, { taskQueue: 'holdfast', workflowId, args: [input] })
  }
  const startAll = (type: string, getActivity: (source: string) => string, getInput: (source: string) => object) =>
    Promise.all(
      ENGINES.map((engine) => `${engine}-${type}`).map((source) =>
        start(type, source, getActivity(source), getInput(source)),
      ),
    )
  const results = Promise.all([
    startAll(
      'backup',
      (source) => (source === 'postgres-backup' ? 'dump' : 'upload'),
      (source) => ({ source, verify: 'read' }),
    ),
    startAll(
      'restore',
      () => 'stageRestore',
      (source) => ({ ...request, source }),
    ),
    startAll(
      'drill',
      () => 'verifyInstance',
      (subject) => ({ scope: 'restore', subject, requestedBy: 'ana', reason: 'test' }),
    ),
  ])
  await expect.poll(() => holds.filter((file) => !existsSync(`${file}.held`)), POLLING).toEqual([])
  for (const disk of otherDisks) await startWorker(disk)
  await expect.poll(() => listDataWorkers(client), POLLING).toHaveLength(3)
  process.kill(victim.pid, 'SIGKILL')

  const [{ problems }, refused] = await Promise.all([
    list(),
    cli('instance', 'discard', 'sqlite-restore', earlier.instance),
  ])
  expect(problems).toContain(`the instances on ${lostName} are unknown: no worker answers there`)
  expect(refused.stderr).toContain(`did not answer (${lostName}`)

  const [backups, restores, drills] = await results
  for (const backup of backups) expect(backup).toMatchObject({ outcome: 'success', verification: { ok: true } })
  for (const drill of drills)
    expect(drill).toMatchObject({ verdict: 'passed', cleanup: { detail: expect.stringContaining(lostName) } })
  for (const restored of restores)
    expect(restored).toMatchObject({ outcome: 'success', host: expect.not.stringContaining(lostName) })

  // The SQLite snapshot, six instances of interrupted runs, and the earlier instance.
  expect(await listScratchDir(lostDisk)).toHaveLength(8)
  await startWorker(lostDisk)
  await expect.poll(() => listScratchDir(lostDisk), POLLING).toEqual([earlier.instance])

  const describe = ({ source, instance, host }: { source: string; instance: string; host?: string }) =>
    `${source} ${instance} ${host}`
  const instances = [earlier, ...restores]
  await expect
    .poll(async () => (await list()).instances.map(describe).sort(), POLLING)
    .toEqual(instances.map(describe).sort())
  for (const { source, instance, host } of instances) {
    expect(await stack.run('keepInstance', { source, instance, requestedBy: 'ana' })).toMatchObject({ host })
    expect(await stack.run('discardInstance', { source, instance })).toMatchObject({ host })
  }
  for (const disk of disks) expect([...(await listScratchDir(disk)), ...(await processesIn(disk))]).toEqual([])
  for (const source of ['redis-backup', 'sqlite-backup']) expect(await stack.samples[source]?.leftovers()).toEqual([])
})
