/** Tests a failover group whose two sites are real Patroni clusters. */
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, afterEach, beforeAll, expect, test } from 'vitest'
import { awaitUnattendedResult } from '../../scripts/quickstart/session.ts'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { OS_USER } from '../../scripts/toolbox/postgres.ts'
import type { BackupResult } from '../../src/contract/results.ts'
import type { FailbackReport, FailoverPlan, FailoverReport, StandbyReport } from '../../src/contract/failover.ts'
import { isStartBlocked } from '../../src/failover/control-data.ts'
import { changeClusterConfig } from '../../src/postgres/patroni/api.ts'
import { processesIn, signalAll } from '../../src/util/process/find-processes.ts'
import { readGroupObservations } from '../../src/temporal/group-watch.ts'
import { startGroupWatch } from '../../workers/group-watch.ts'
import { answer, holdfast, refusal } from '../support/cli.ts'
import {
  buildSource,
  createPatroniBed,
  type PatroniBed,
  POLL,
  SLOT,
  startCluster,
  startHoldfast,
  switchLeader,
  type TestNode,
} from '../support/patroni.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { createSilentContext } from '../../src/core/progress.ts'
import { connect } from '../../src/postgres/connection/client.ts'

const LONG = { timeout: 600_000 }
const REQUEST = { group: 'shop', reason: 'a test', requestedBy: 'ana' }

const cleanup = createCleanup()
let bed: PatroniBed
let east: [TestNode, TestNode]
let west: [TestNode, TestNode]
let app: Awaited<ReturnType<typeof startHoldfast>>

beforeAll(async () => {
  bed = await createPatroniBed(cleanup)
  east = await startCluster(bed, 'east')
  await east[0].query('create table writes (id int primary key); insert into writes values (1)')
  west = await startCluster(bed, 'west', east)
  const toSite = (nodes: [TestNode, TestNode]) => ({
    address: nodes[0].address,
    port: bed.port,
    dataDir: nodes[0].dataDir,
    ...(OS_USER && { osUser: OS_USER }),
    supervisor: nodes[0].supervisor,
    nodes: nodes.map(({ config, supervisor }) => ({ ...config, supervisor })),
    patroni: { ...bed.patroni, ctl: nodes[0].ctl },
  })
  const shop = {
    source: 'shop',
    primary: 'east',
    database: { user: 'postgres', replicationUser: 'repl', replicationPassword: 'repl-secret', slot: SLOT },
    sites: { east: toSite(east), west: toSite(west) },
    fence: [{ type: 'stop-instance' }],
    approvals: { count: 0 },
  }
  await east[0].query('create database notes')
  const { repository, scratchDir, ...physical } = buildSource(bed, east[0])
  const common = { repository, scratchDir, group: 'shop' }
  const sources = {
    shop: { ...physical, ...common, host: east[0].host },
    notes: { ...common, driver: 'postgres-logical', connection: 'user=postgres dbname=notes' },
  }
  app = await startHoldfast(bed, { sources, failoverGroups: { shop } }, [...east, ...west])
}, LONG.timeout)
afterAll(() => cleanup.end())
afterEach(async ({ task }) => {
  if (task.result?.state !== 'fail') return
  for (const node of [...east, ...west]) process.stderr.write(`Patroni on ${node.host}:\n${await node.readLogTail()}\n`)
})

const cli = (...args: string[]) => ['--config', app.configFile, ...args]
const runUnattended = async <T>(type: string, input: object = {}) =>
  awaitUnattendedResult<T>(await app.start(type, { ...REQUEST, ...input }))
const listFailedChecks = async () =>
  (await app.run<FailoverPlan>('evaluateReadiness', { group: 'shop' })).checks.flatMap(
    ({ ok, isAdvice, name, detail }) => (ok && !isAdvice ? [] : `${name}: ${detail}`),
  )

/** Returns the leader of a cluster, and then its replica. */
async function sortNodes([first, second]: [TestNode, TestNode]): Promise<[TestNode, TestNode]> {
  await expect.poll(async () => (await first.answers('/leader')) || second.answers('/leader'), POLL).toBe(true)
  return (await first.answers('/leader')) ? [first, second] : [second, first]
}

const ids = [1]
let lastId = 1

/** Commits a row in the primary site, and waits until all four nodes have exactly the rows `ids`. */
async function commitEverywhere(primary: [TestNode, TestNode]): Promise<void> {
  ids.push(++lastId)
  await (await sortNodes(primary))[0].query(`insert into writes values (${lastId})`)
  const listIds = async (node: TestNode) => (await node.query('select id from writes order by id')).map(({ id }) => id)
  for (const node of [...east, ...west]) await expect.poll(() => listIds(node), POLL).toEqual(ids)
}

async function awaitOperator(handle: WorkflowHandle): Promise<void> {
  const isWaiting = async () =>
    (await answer<{ awaiting?: object }>(cli('run', 'show', handle.workflowId))).awaiting !== undefined
  await Promise.race([
    until(isWaiting, { timeoutMs: POLL.timeout, everyMs: 500, label: 'a parked step' }),
    handle.result(),
  ])
}

test('the group is ready, and a switchover inside either site raises no alarm', LONG, async () => {
  expect(await app.run<BackupResult>('backup', { source: 'shop', kind: 'full' })).toMatchObject({ outcome: 'success' })
  expect(await listFailedChecks()).toEqual([])

  const stopWatch = startGroupWatch(app.config, { control: true, hosts: [] })
  const readStates = async () => {
    const { sites = {}, alarms = [] } = (await readGroupObservations(app.client))?.['shop'] ?? {}
    return [sites['east']?.state, sites['west']?.state, ...alarms.map(({ text }) => text)].join()
  }
  await expect.poll(readStates, POLL).toBe('primary,standby')
  const seen = new Set<string>()
  const timer = setInterval(() => void readStates().then((states) => seen.add(states)), 500)
  await switchLeader(east[0], east[1])
  await switchLeader(west[0], west[1], { isStandby: true })
  await commitEverywhere(east).finally(() => clearInterval(timer))
  await stopWatch()
  expect([...seen]).toEqual(['primary,standby'])
  expect(await listFailedChecks()).toEqual([])
  expect((await holdfast(cli('doctor'))).stdout).not.toMatch(/WARN servers shop\//)
})

test('a paused Patroni and a slot that is not permanent make the group not ready', LONG, async () => {
  await changeClusterConfig(west[0].api, { pause: true })
  await changeClusterConfig(east[0].api, { pause: true, slots: null })
  const problems = (await listFailedChecks()).join('\n')
  await changeClusterConfig(west[0].api, { pause: null })
  await changeClusterConfig(east[0].api, { pause: null, slots: { [SLOT]: { type: 'physical' } } })
  expect(problems).toContain('Patroni is paused in west')
  expect(problems).toContain(`Patroni would drop the slot ${SLOT}`)
  expect((await refusal(cli('plan', 'shop', '--runbook'))).message).toContain('Patroni')
})

test('a planned switch and a failback lose nothing, and leave every node streaming', LONG, async () => {
  const report = await runUnattended<FailoverReport>('failover', { mode: 'planned' })
  expect(report).toMatchObject({ outcome: 'success', to: 'west', loss: { isZero: true }, isStandbyStreaming: true })
  await commitEverywhere(west)
  expect(await listFailedChecks()).toEqual([])

  expect(await runUnattended<FailbackReport>('failback')).toMatchObject({
    outcome: 'success',
    to: 'east',
    streaming: true,
  })
  await commitEverywhere(east)
})

test(
  'a planned switch leaves the primary running if the standby stops receiving WAL after the plan',
  LONG,
  async () => {
    const [{ pid } = {}] = await (await sortNodes(west))[0].query('select pid from pg_stat_wal_receiver')
    const handle = await app.start('failover', { ...REQUEST, mode: 'planned' })
    process.kill(Number(pid), 'SIGSTOP')
    const ended = awaitUnattendedResult(handle).finally(() => process.kill(Number(pid), 'SIGCONT'))
    await expect(ended).rejects.toMatchObject({ cause: { type: 'NOT_READY' } })
    await commitEverywhere(east)
    await expect.poll(listFailedChecks, POLL).toEqual([])
  },
)

test('a planned switch that is aborted during the fence returns the old cluster to service', LONG, async () => {
  const [leader, replica] = await sortNodes(east)
  await replica.breakMask(true)
  const handle = await app.start('failover', { ...REQUEST, mode: 'planned' })
  await awaitOperator(handle)
  expect(await isStartBlocked(leader)).toBe(true)
  await answer(cli('run', 'cancel', handle.workflowId, '--reason', 'one node cannot be fenced', '--by', 'ana'))
  await expect(handle.result()).rejects.toMatchObject({ cause: { type: 'ABORTED' } })
  await replica.breakMask(false)
  await commitEverywhere(east)
  await expect.poll(listFailedChecks, POLL).toEqual([])
})

test(
  "a dump follows the leader, and its restore in place ends the old database's sessions on all replicas",
  LONG,
  async () => {
    await app.run('backup', { source: 'notes' })
    const reader = await connect(
      `host=${(await sortNodes(west))[1].address} port=${bed.port} user=postgres dbname=notes`,
    )
    const fingerprint = await (await app.services.driver('notes')).inPlace?.fingerprint(createSilentContext())
    const input = {
      source: 'notes',
      recoveryPoint: 'latest',
      requestedBy: 'ana',
      inPlace: true,
      confirm: fingerprint,
      safetyBackup: false,
    }
    expect(await app.run('restore', input)).toMatchObject({ outcome: 'success' })
    await expect(reader.query('select 1')).rejects.toThrow()
  },
)

test(
  'a lost site whose Patroni returns by itself is fenced, and its writes on both timelines are exported',
  LONG,
  async () => {
    // West stops receiving, and east commits a row that only it has. Nothing of east reaches the archive from here on.
    const [leader] = await sortNodes(east)
    await expect.poll(async () => (await sortNodes(east))[1].answers('/synchronous'), POLL).toBe(true)
    const [{ pid } = {}] = await leader.query(
      `select active_pid as pid from pg_replication_slots where slot_name = '${SLOT}'`,
    )
    for (const node of east) await node.cutFromArchive(true)
    process.kill(Number(pid), 'SIGSTOP')
    await leader.query('insert into writes values (100)')
    for (const node of east) {
      await app.stopWorker(node)
      await node.supervise('kill')
    }
    for (const node of east) signalAll(await processesIn(node.dataDir), 'SIGKILL')

    const handle = await app.start('failover', { ...REQUEST, mode: 'unplanned', acceptLoss: true })
    await awaitOperator(handle)
    await answer(
      cli('run', 'attest-fenced', handle.workflowId, '--second', 'bo', '--reason', 'no power', '--by', 'ana'),
    )
    expect(await handle.result()).toMatchObject({
      to: 'west',
      fenceVerified: false,
      protection: { backup: expect.any(String) },
    })

    // East elects a leader before its workers are back, with the same timeline number as west.
    for (const node of east) await node.supervise('start')
    const write = async () =>
      (await sortNodes(east))[0]
        .query('insert into writes values (101) on conflict do nothing')
        .then(Boolean, () => false)
    await expect.poll(write, POLL).toBe(true)
    for (const node of east) await app.startWorker(node)
    const stopWatch = startGroupWatch(app.config, { control: false, hosts: [...east, ...west].map(({ host }) => host) })
    for (const node of east) await expect.poll(() => isStartBlocked(node), POLL).toBe(true)
    await stopWatch()
    for (const node of west) expect(await isStartBlocked(node)).toBe(false)

    for (const node of east) await node.cutFromArchive(false)
    const report = await runUnattended<FailbackReport>('failback')
    expect(report).toMatchObject({
      to: 'east',
      streaming: true,
      lostWrites: { known: true, tables: [{ name: expect.stringContaining('writes'), rows: 2 }] },
    })
    await commitEverywhere(east)
  },
)

test('a restore in place rebuilds the replica and the whole standby cluster', LONG, async () => {
  const { id } = await app.run<BackupResult>('backup', { source: 'shop', kind: 'incremental' })
  await commitEverywhere(east)
  const [leader] = await sortNodes(east)
  const [{ system } = {}] = await leader.query('select system_identifier::text as system from pg_control_system()')
  await answer(
    cli(
      'restore',
      'shop',
      id,
      '--in-place',
      '--no-safety-backup',
      '--confirm',
      `${leader.host}:${leader.dataDir}:${system}`,
    ),
  )
  ids.pop()
  await commitEverywhere(east)
})

test('a standby rebuild starts a stopped node without touching the others', LONG, async () => {
  await (await sortNodes(west))[1].supervise('stop')
  expect((await listFailedChecks()).join()).toContain('is stopped: holdfast standby rebuild shop')
  expect(await app.run<StandbyReport>('rebuildStandby', { group: 'shop', requestedBy: 'ana' })).toMatchObject({
    outcome: 'success',
    method: 'none',
  })
  await commitEverywhere(east)
})
