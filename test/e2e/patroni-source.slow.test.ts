/** Tests backups and restores in place of a source that names the nodes of a real Patroni cluster. */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import type { SourceConfig } from '../../src/config/schema.ts'
import type { BackupResult } from '../../src/contract/results.ts'
import type { Warning } from '../../src/core/warnings.ts'
import { runChecks } from '../../src/monitoring/doctor/doctor.ts'
import { requireReplaceableServer } from '../../src/drivers/postgres-physical/replaceable-server.ts'
import { listLostHosts, type PatroniNode, readClusterConfig, readMember } from '../../src/postgres/patroni/api.ts'
import { answer, holdfast } from '../support/cli.ts'
import {
  buildSource,
  createPatroniBed,
  type PatroniBed,
  POLL,
  startCluster,
  startHoldfast,
  switchLeader,
  type TestNode,
} from '../support/patroni.ts'
import type { Overview } from '../../src/monitoring/status/health.ts'
import { describeMissingWorkers } from '../../src/temporal/runs/missing-workers.ts'

const LONG = { timeout: 600_000 }

const cleanup = createCleanup()
let bed: PatroniBed
let leader: TestNode
let replica: TestNode
let app: Awaited<ReturnType<typeof startHoldfast>>

beforeAll(async () => {
  bed = await createPatroniBed(cleanup)
  ;[leader, replica] = await startCluster(bed, 'east')
  await leader.query('create table writes (id int primary key); insert into writes values (1)')
  const shop = {
    ...buildSource(bed, leader),
    nodes: [leader.config, replica.config],
    patroni: bed.patroni,
    trialStart: false,
  }
  app = await startHoldfast(bed, { sources: { shop } }, [leader, replica])
}, LONG.timeout)
afterAll(() => cleanup.end())

const backUp = (kind: string) => app.run<BackupResult>('backup', { source: 'shop', kind, verify: 'full' })
const listIds = async (node: TestNode) => (await node.query('select id from writes order by id')).map(({ id }) => id)
const readTime = async () =>
  ((await leader.query('select clock_timestamp() as now'))[0] as { now: Date }).now.toISOString()
const readFingerprint = async () =>
  `${leader.host}:${leader.dataDir}:${(await leader.query('select system_identifier::text as id from pg_control_system()'))[0]?.['id']}`

async function switchOver(): Promise<void> {
  await switchLeader(leader, replica)
  ;[leader, replica] = [replica, leader]
}

test('backups, the WAL switch, doctor and the status follow a switchover', LONG, async () => {
  expect(await backUp('full')).toMatchObject({ outcome: 'success', verification: { ok: true } })
  await switchOver()
  await leader.query('insert into writes values (2)')
  expect(await backUp('incremental')).toMatchObject({ outcome: 'success', warnings: [], verification: { ok: true } })
  expect(await app.run('walSwitch', { source: 'shop' })).toMatchObject({ segment: expect.stringMatching(/^00000002/) })

  const { stdout } = await holdfast(['--config', app.configFile, 'doctor', '--all'])
  for (const { address } of [leader, replica]) expect(stdout).toMatch(new RegExp(`ok .*shop on ${address}: Patroni`))
  expect(stdout).not.toMatch(/WARN (servers|sources shop: (preflight|primary|stanza))/)
  const { sources } = JSON.parse((await holdfast(['--config', app.configFile, '--json', 'status'])).stdout) as Overview
  expect(sources[0]).toMatchObject({ points: 2 })
})

test('a backup that a switchover interrupts is taken on the new leader', LONG, async () => {
  // The backup has chosen its host, and waits for that worker.
  await app.stopWorker(leader)
  const handle = await app.start('backup', { source: 'shop', kind: 'differential' })
  const pendingActivity = async () => (await handle.describe()).raw.pendingActivities?.[0]?.activityType?.name
  await expect.poll(pendingActivity, POLL).toBe('preflight')
  await switchOver()
  await app.startWorker(replica)
  expect(await handle.result()).toMatchObject({
    outcome: 'success',
    notes: expect.arrayContaining([expect.stringContaining(`to ${leader.host}`)]),
  })
})

test('a restore in place is refused unless Holdfast controls every member', async () => {
  const cluster = {
    host: leader.host,
    dataDir: leader.dataDir,
    connection: `host=${leader.address} port=${bed.port} user=postgres`,
  }
  const check = (...patroniNodes: PatroniNode[]) => requireReplaceableServer({ ...cluster, patroniNodes })
  await check(leader.api, replica.api)
  await expect(check(leader.api)).rejects.toThrow(`not listed under nodes: ${replica.host}`)
  await expect(check(leader.api, { ...replica.api, patroni: { ...bed.patroni, password: 'wrong' } })).rejects.toThrow(
    'HTTP 401',
  )
  await expect(check(leader.api, { ...replica.api, patroni: { ...bed.patroni, tls: {} } })).rejects.toThrow(
    'certificate',
  )
})

test('doctor reports a member that is not listed under nodes', async () => {
  const check = async (...nodes: TestNode[]) => {
    const shop = { ...app.config.sources['shop'], nodes: nodes.map(({ config }) => config) } as SourceConfig
    const checks = await runChecks(app.services, { ...app.config, sources: { shop } }, ['servers'])
    return checks.filter(({ name }) => name === 'Patroni members')
  }
  expect(await check(leader)).toMatchObject([
    { ok: false, detail: expect.stringContaining(`not listed under nodes: ${replica.host}`) },
  ])
  expect(await check(leader, replica)).toMatchObject([{ ok: true }])
})

test('a restore that fails at its start rolls back, and resumes Patroni', LONG, async () => {
  // The restored cluster lacks the included file, so only it fails to start.
  await writeFile(join(leader.dataDir, 'base/site.conf'), '')
  const file = join(leader.dataDir, 'postgresql.base.conf')
  const settings = await readFile(file, 'utf8')
  await writeFile(file, `${settings}\ninclude 'base/site.conf'\n`)
  const args = [
    '--config',
    app.configFile,
    'restore',
    'shop',
    '--in-place',
    '--no-safety-backup',
    '--confirm',
    await readFingerprint(),
  ]
  expect((await holdfast(args)).stderr).toContain('could not open configuration file')
  await writeFile(file, settings)

  expect(await leader.answers('/primary')).toBe(true)
  await expect.poll(() => replica.answers('/synchronous'), POLL).toBe(true)
  for (const node of [leader, replica]) {
    expect((await readMember(node.api)).pause).toBeUndefined()
    expect(await listIds(node)).toEqual([1, 2])
  }
})

test(
  'after a restore in place, every node has exactly the commits up to the target, also after a switchover',
  LONG,
  async () => {
    await leader.query('insert into writes values (3)')
    const time = await readTime()
    await leader.query('insert into writes values (4)')
    await app.run('walSwitch', { source: 'shop' })

    const args = [
      '--config',
      app.configFile,
      'restore',
      'shop',
      '--in-place',
      '--time',
      time,
      '--confirm',
      await readFingerprint(),
    ]
    const report = await answer<{ warnings?: Warning[] }>(args)
    expect(report.warnings).toBeUndefined()
    expect(await replica.answers('/synchronous')).toBe(true)
    for (const node of [leader, replica]) {
      expect((await readMember(node.api)).pause).toBeUndefined()
      expect(await listIds(node)).toEqual([1, 2, 3])
      expect(await node.readAutoConf()).not.toMatch(/synchronous_standby_names|recovery_target/)
    }

    await leader.query('insert into writes values (5)')
    await switchOver()
    expect(await listIds(leader)).toEqual([1, 2, 3, 5])
    expect(await backUp('incremental')).toMatchObject({ verification: { ok: true } })
  },
)

test(
  "a restore that waits for a replica's worker says that the data is restored and Patroni is paused",
  LONG,
  async () => {
    const input = {
      source: 'shop',
      inPlace: true,
      recoveryPoint: 'latest',
      safetyBackup: false,
      requestedBy: 'ana',
      confirm: await readFingerprint(),
    }
    const handle = await app.start('restore', input)
    const pendingActivity = async () => (await handle.describe()).raw.pendingActivities?.[0]?.activityType?.name
    await expect.poll(pendingActivity, { ...POLL, interval: 50 }).toMatch(/commitRestore|returnToPatroni/)
    await app.stopWorker(replica)
    await expect
      .poll(async () => String(await describeMissingWorkers(handle)), POLL)
      .toContain('The data is already restored, and Patroni is still paused')
    await app.startWorker(replica)
    await handle.result()
  },
)

test('a restore in place leaves out a replica that is down, and keeps Patroni from electing it', LONG, async () => {
  await app.stopWorker(replica)
  await replica.supervise('stop')
  await expect.poll(() => listLostHosts([leader.api, replica.api]), POLL).toEqual([replica.host])
  await leader.query('insert into writes values (6)')

  const args = ['--config', app.configFile, 'restore', 'shop', '--in-place', '--confirm', await readFingerprint()]
  expect((await answer(args, 3))['warnings']).toEqual([
    { id: 'step-failed', message: expect.stringContaining(`${replica.host} was down, and still has the old data`) },
  ])
  expect(await listIds(leader)).toEqual([1, 2, 3, 5])
  expect(await readClusterConfig(leader.api)).toMatchObject({ check_timeline: true })
  expect((await readMember(leader.api)).pause).toBeUndefined()
})
