/** Tests a failover group whose source streams its WAL. The tests build on each other. */
import { execFileSync } from 'node:child_process'
import { readFile, rename, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, onTestFinished, test, vi } from 'vitest'
import { awaitUnattendedResult } from '../../scripts/quickstart/session.ts'
import { createCleanup, type Stack, startStack } from '../../scripts/quickstart/stack.ts'
import { approveAs, killServer } from '../../scripts/quickstart/steps-failover.ts'
import { STREAMING_SETTINGS, startStreaming, streamWal } from '../../scripts/quickstart/streaming.ts'
import { awaitStreaming, type PairSite } from '../../scripts/toolbox/pair.ts'
import {
  describeExport,
  type FailoverPlan,
  type FailoverReport,
  type StandbyReport,
} from '../../src/contract/failover.ts'
import type { RestoreReport } from '../../src/contract/results.ts'
import { queryRows } from '../../src/postgres/connection/client.ts'
import type { RecoveryWindows } from '../../src/core/wal/pitr-plan.ts'
import type { RepositoryConfig } from '../../src/repository/config.ts'
import { openStore } from '../../src/repository/stores/open.ts'
import type { PointSummary } from '../../src/core/records/schemas.ts'
import { readObject } from '../../src/repository/stores/store.ts'
import { isRunOpen } from '../../src/temporal/runs/control.ts'
import { findWalStream } from '../../src/temporal/wal-streams.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { answer, holdfast, refusal } from '../support/cli.ts'
import { waitForWorkers } from '../support/workers-ready.ts'

const POLL = { timeout: 180_000, interval: 500 }
const cleanup = createCleanup()
let stack: Stack
let slot: string

const cli = (...args: string[]) => ['--config', stack.configFile, ...args]
const hasSlot = async (site: PairSite) =>
  (await site.query(`select from pg_replication_slots where slot_name = '${slot}'`)).length > 0

/** The supervisor would otherwise restart the server, and the fence might then stop it cleanly. */
async function crash(site: PairSite): Promise<void> {
  await site.supervise('mask')
  await killServer(site)
}

/** Starts a failover, and approves it once its state matches `preview`. */
async function startFailover(input: object, preview = /./) {
  const args = [{ group: 'shop', reason: 'test', requestedBy: 'ana', ...input }]
  const handle = await stack.client.workflow.start('failover', { taskQueue: 'holdfast', workflowId: 'failover', args })
  await expect.poll(async () => (await holdfast(cli('run', 'show', 'failover'))).stdout, POLL).toMatch(preview)
  await approveAs(handle, 'bo', 'the plan is correct')
  return handle
}

beforeAll(async () => {
  // startStack changes TMPDIR. Stubbing it first lets afterAll restore it.
  vi.stubEnv('TMPDIR', process.env['TMPDIR'])
  stack = await startStack(() => {}, cleanup, new AbortController().signal, {
    adjust: streamWal,
    settings: STREAMING_SETTINGS,
  })
  slot = findWalStream(stack.config, 'shop')?.slot ?? ''
  await waitForWorkers(stack)
  await stack.pair.primary.query('create table writes (id int primary key); insert into writes values (1)')
  await startStreaming(stack)
}, 600_000)
afterAll(async () => {
  await cleanup.end()
  vi.unstubAllEnvs()
})

test('the readiness check does not take the receiver and its slot for those of another standby', async () => {
  const options = { taskQueue: 'holdfast', workflowId: 'readiness', args: [{ group: 'shop' }] }
  const { checks }: FailoverPlan = await stack.client.workflow.execute('evaluateReadiness', options)
  expect(checks.filter(({ detail }) => detail.includes(slot))).toEqual([])
})

const startDrill = (scope: string, input = {}) => {
  const args = [{ scope, subject: 'shop', requestedBy: 'ana', reason: 'test', ...input }]
  return stack.client.workflow.start('drill', { taskQueue: 'holdfast', workflowId: scope, args })
}

test('a rehearsal passes', { timeout: 600_000 }, async () => {
  await answer(cli('verify', 'shop'))
  expect(await (await startDrill('rehearsal')).result()).toMatchObject({ verdict: 'passed' })
})

test('a drill of the failover passes', { timeout: 600_000 }, async () => {
  const drill = await startDrill('failover', { stay: '1s' })
  for (const id of ['failover/failover', 'failover/failback']) {
    await expect.poll(() => isRunOpen(stack.client, id), POLL).toBe(true)
    await approveAs(stack.client.workflow.getHandle(id), 'bo', 'as announced')
  }
  expect(await drill.result()).toMatchObject({ verdict: 'passed', cleanup: { ok: true } })
})

async function listGaps() {
  const { sources } = JSON.parse((await holdfast(cli('status', '--window', '--json'))).stdout)
  return (sources.find(({ source }: { source: string }) => source === 'shop').window as RecoveryWindows).gaps
}

test('a planned switch moves the slot, and leaves no gap if the receiver lags', { timeout: 400_000 }, async () => {
  const { primary: east, standby: west } = stack.pair
  const hba = join(east.config.dataDir, 'pg_hba.conf')
  const rules = await readFile(hba, 'utf8')
  await writeFile(hba, `host replication postgres all reject\n${rules}`)
  await east.query(
    `select pg_reload_conf(), pg_terminate_backend(pid) from pg_stat_replication where usename = 'postgres'`,
  )
  for (let count = 0; count < 4; count++)
    await east.query(`select pg_logical_emit_message(true, 'test', ''); select pg_switch_wal(); checkpoint`)
  await awaitUnattendedResult(await startFailover({ mode: 'planned' }))
  await writeFile(hba, rules)
  await east.query('select pg_reload_conf()')
  await answer(cli('backup', 'shop', '--kind', 'full'))
  expect(await listGaps()).toEqual([])
  expect({ east: await hasSlot(east), west: await hasSlot(west) }).toEqual({ east: false, west: true })
})

test('the plan finds later WAL in the archive before the first restartpoint of the new standby', async () => {
  const { primary: east, standby: west } = stack.pair
  const [{ primary_conninfo: connection } = {}] = await east.query('show primary_conninfo')
  const connectTo = async (conninfo: unknown) => {
    await east.query(`alter system set primary_conninfo = $$${conninfo}$$`)
    await east.query('select pg_reload_conf()')
  }
  await connectTo('host=127.0.0.9 port=1')
  await expect.poll(() => east.query('select from pg_stat_wal_receiver'), POLL).toEqual([])
  await west.query('create table only_in_archive ()')
  const [row] = await west.query('select pg_current_wal_flush_lsn() as lsn')
  const isStored = `select from pg_stat_replication where write_lsn >= '${row?.['lsn']}'`
  await expect.poll(() => west.query(isStored), POLL).toHaveLength(1)

  const args = [{ group: 'shop', reason: 'test', requestedBy: 'ana', mode: 'unplanned', acceptLoss: true }]
  const handle = await stack.client.workflow.start('failover', { taskQueue: 'holdfast', workflowId: 'failover', args })
  const readPreview = async () => (await holdfast(cli('run', 'show', 'failover'))).stdout
  await expect.poll(readPreview, POLL).toContain('promote east')
  const preview = await readPreview()
  await handle.cancel()
  await expect(handle.result()).rejects.toThrow()
  await connectTo(connection)
  await awaitStreaming(west)
  expect(preview).toContain('It first fetches')
})

test('an unplanned failover leaves no gap if the receiver is late, and takes dumps meanwhile', {
  timeout: 600_000,
}, async () => {
  const { primary: east, standby: west } = stack.pair
  // The new primary refuses the receiver, but accepts dumps.
  const hba = join(east.config.dataDir, 'pg_hba.conf')
  const rules = await readFile(hba, 'utf8')
  await writeFile(hba, `host replication all all reject\n${rules}`)
  await east.query('select pg_reload_conf()')
  await crash(west)
  const handle = await startFailover({ mode: 'unplanned', acceptLoss: true })

  // These checkpoints would remove the segment of the promotion.
  await expect.poll(() => east.query('select pg_is_in_recovery() as standby'), POLL).toEqual([{ standby: false }])
  for (const id of [2, 3, 4]) await east.query(`insert into writes values (${id}); select pg_switch_wal(); checkpoint`)

  const listDumps = async () => (await answer<{ points: object[] }>(cli('point', 'list', 'shop-logical'))).points
  await expect.poll(listDumps, POLL).toMatchObject([{ kind: 'post_failover' }])
  await writeFile(hba, rules)
  await east.query('select pg_reload_conf()')
  const { guaranteesLost, loss, measurement } = await awaitUnattendedResult<FailoverReport>(handle)
  expect(guaranteesLost).toContainEqual(expect.stringMatching(/no WAL of east is stored yet, so dumps of shop-logical/))

  // This failover went to the configured primary site, so there is no failback.
  expect(loss.text).toMatch(/^at most .* the last commit that survived is from 20.*: holdfast standby rebuild shop$/)
  expect(measurement.rpo.isUpperBound).toBe(true)
  const failback = await refusal(cli('failback', 'shop', '--reason', 'test', '--by', 'ana'))
  expect(failback.next).toContain('holdfast standby rebuild shop')

  await answer(cli('backup', 'shop', '--kind', 'full'))
  expect(await listGaps()).toEqual([])
})

/** Makes the primary store its WAL, and then recycle it. */
async function recycleWal(primary: PairSite): Promise<void> {
  await primary.query('insert into writes select max(id) + 1 from writes; select pg_switch_wal()')
  const [row] = await primary.query('select pg_current_wal_lsn() as lsn, pg_walfile_name(pg_current_wal_lsn()) as last')
  const isRecycled = async () => {
    await primary.query('insert into writes select max(id) + 1 from writes; select pg_switch_wal(); checkpoint')
    return (
      (await primary.query(`select from pg_ls_waldir() where length(name) = 24 and name <= '${row?.['last']}'`))
        .length === 0
    )
  }
  await until(isRecycled, { timeoutMs: POLL.timeout, everyMs: 2_000, label: 'the WAL to be recycled' })
}

async function rebuildStandby(primary: PairSite, standby: PairSite): Promise<StandbyReport> {
  const args = [{ group: 'shop', requestedBy: 'ana' }]
  const options = { taskQueue: 'holdfast', workflowId: 'rebuild', args }
  const report = await awaitUnattendedResult<StandbyReport>(
    await stack.client.workflow.start('rebuildStandby', options),
  )
  const sql = 'select id from writes order by id'
  expect(await standby.query(sql)).toEqual(await primary.query(sql))
  expect(await hasSlot(standby)).toBe(false)
  return report
}

test('the old primary gets the WAL from the archive if the new one has recycled it', { timeout: 600_000 }, async () => {
  const { primary: east, standby: west } = stack.pair
  await recycleWal(east)
  expect(await rebuildStandby(east, west)).toMatchObject({ method: 'rewind' })
})

test('the old primary is cloned if the archive lacks that WAL too', { timeout: 600_000 }, async () => {
  const { primary: east, standby: west } = stack.pair
  await crash(east)
  const handle = await startFailover({ mode: 'unplanned', acceptLoss: true })
  const { protection, guaranteesLost } = await awaitUnattendedResult<FailoverReport>(handle)
  expect([protection?.backup, guaranteesLost]).toEqual([expect.any(String), []])

  await recycleWal(west)
  const store = await openStore('hot', stack.config.repositories['hot'] as RepositoryConfig)
  onTestFinished(() => store.close())
  for await (const { key } of store.list('holdfast/wal/'))
    if (key.includes(protection?.segment ?? 'no segment')) await store.delete(key)
  expect(await rebuildStandby(west, east)).toMatchObject({
    method: 'reclone',
    methodReason: expect.stringContaining(`no archive has ${protection?.segment}`),
  })
})

const listIds = (site: Pick<PairSite, 'query'>) => site.query('select id from writes order by id')

/** A moment after the second row of `crashWithLaggingStandby`. */
let amongLost: string

/**
 * Stops the WAL receiver of the standby, and commits three rows in two segments. Crashes the primary once it has stored
 * them, and recycled the first.
 */
async function crashWithLaggingStandby(primary: PairSite, standby: PairSite) {
  await standby.query(`alter system set primary_conninfo = 'host=127.0.0.9 port=1'`)
  await standby.query('select pg_reload_conf()')
  await expect.poll(() => standby.query('select from pg_stat_wal_receiver'), POLL).toEqual([])
  const insert = 'insert into writes select max(id) + 1 from writes'
  await primary.query(insert)
  await primary.query(`${insert}; select pg_switch_wal()`)
  const [moment] = await primary.query(`select pg_sleep(0.005), to_json(clock_timestamp()) #>> '{}' as now`)
  amongLost = String(moment?.['now'])
  await primary.query(insert)
  const [row] = await primary.query('select pg_current_wal_flush_lsn() as lsn')
  const isStored = `select from pg_stat_replication where write_lsn >= '${row?.['lsn']}'`
  await expect.poll(() => primary.query(isStored), POLL).toHaveLength(1)
  await primary.query(`select pg_drop_replication_slot('${stack.pair.slot}')`)
  await primary.query('checkpoint')
  const ids = await listIds(primary)
  await crash(primary)
  return ids
}

test('a standby that was cut off gets the missing commits from the archive', { timeout: 600_000 }, async () => {
  const { primary: east, standby: west } = stack.pair
  const ids = await crashWithLaggingStandby(west, east)
  const handle = await startFailover(
    { mode: 'unplanned', acceptLoss: true },
    /would lose the writes after .* first fetches/,
  )
  const { drain, guaranteesLost } = await awaitUnattendedResult<FailoverReport>(handle)
  expect([await listIds(east), drain.catchUp?.problem, guaranteesLost]).toEqual([ids, undefined, []])
  expect(await rebuildStandby(east, west)).toMatchObject({ method: 'rewind' })
})

let beforeFork: { time: string; xid: string; ids: object[] }

test('a failover goes on if the archive cannot be read, and says how to recover its commits', {
  timeout: 600_000,
}, async () => {
  const { primary: east, standby: west } = stack.pair
  await answer(cli('backup', 'shop', '--kind', 'full'))
  await answer(cli('backup', 'shop-logical'))
  const [row] = await east.query('insert into writes select max(id) + 1 from writes returning txid_current() as xid')
  beforeFork = { ids: await listIds(east), time: new Date().toISOString(), xid: String(row?.['xid']) }
  await expect.poll(() => listIds(west), POLL).toEqual(beforeFork.ids)
  const ids = await crashWithLaggingStandby(east, west)
  const { identityFile = '' } = stack.config.encryption
  await rename(identityFile, `${identityFile}.away`)
  const handle = await startFailover({ mode: 'unplanned', acceptLoss: true })
  await expect.poll(() => west.query('select pg_is_in_recovery() as standby'), POLL).toEqual([{ standby: false }])
  await rename(`${identityFile}.away`, identityFile)
  const { guaranteesLost } = await awaitUnattendedResult<FailoverReport>(handle)
  expect(await listIds(west)).toEqual(ids.slice(0, -3))

  const command = /the archive has later WAL than west.*: holdfast (restore .*)/.exec(guaranteesLost.join('\n'))?.[1]
  expect(await restoreIds(...(command?.split(' ') ?? []))).toEqual(ids)
})

/** Runs a command that restores to a new instance, and returns the rows there. */
async function restoreIds(...command: string[]) {
  const { connection = '', instance, source } = await answer<RestoreReport>(cli(...command))
  const ids = await queryRows(connection, 'select id from public.writes order by id')
  await answer(cli('instance', 'discard', source, instance))
  return ids
}

test('a moment before the fork needs no timeline, unlike a later one', { timeout: 600_000 }, async () => {
  const { time, xid, ids } = beforeFork
  expect(await restoreIds('restore', 'shop-logical', '--time', time)).toEqual(ids)
  expect(await restoreIds('restore', 'shop', '--time', time)).toEqual(ids)
  expect(await restoreIds('restore', 'shop', '--target', `xid=${xid}`)).toEqual(ids)

  const discarded = await refusal(cli('restore', 'shop', '--target', `xid=${Number(xid) + 1}`))
  expect(discarded.code).toBe('TARGET_AMBIGUOUS')
})

test('a database of the group can be restored to a time among the lost writes', { timeout: 600_000 }, async () => {
  const restore = ['restore', 'shop-logical', '--time', amongLost]
  const { code, next } = await refusal(cli(...restore))
  expect(code).toBe('TARGET_AMBIGUOUS')
  const [surviving = '', discarded = ''] = next.match(/timeline=\d+/g) ?? []
  expect(await restoreIds(...restore, '--target', surviving)).toEqual(beforeFork.ids)
  expect(await restoreIds(...restore, '--target', discarded)).toHaveLength(beforeFork.ids.length + 2)
  expect((await holdfast(cli('status'))).stdout).toMatch(
    /^LOST WRITES of shop: A failover .* The stored WAL has 3 commits.* holdfast standby rebuild shop$/m,
  )
})

test('the export and the rewind get the WAL that the old primary has recycled', { timeout: 600_000 }, async () => {
  const { primary: east, standby: west } = stack.pair
  expect(await rebuildStandby(west, east)).toMatchObject({
    method: 'rewind',
    lostWrites: { known: true, transactions: 3 },
  })
  expect((await holdfast(cli('status'))).stdout).toMatch(/^LOST WRITES .* discarded 3 commits .* has their rows below/m)
})

test('a restore warns of lost writes that the stored WAL lacks', { timeout: 600_000 }, async () => {
  const { primary: east, standby: west } = stack.pair
  await answer(cli('backup', 'shop', '--kind', 'full'))
  const surviving = await listIds(west)
  await expect.poll(() => listIds(east), POLL).toEqual(surviving)

  // Neither the standby nor the receiver gets the last commit.
  const hba = join(west.config.dataDir, 'pg_hba.conf')
  const rules = await readFile(hba, 'utf8')
  await writeFile(hba, `host replication all all reject\n${rules}`)
  await west.query('select pg_reload_conf()')
  await expect.poll(() => west.query('select pg_terminate_backend(pid) from pg_stat_replication'), POLL).toEqual([])
  await west.query('insert into writes select max(id) + 1 from writes')
  const time = new Date().toISOString()
  await answer(cli('backup', 'shop-logical'))
  await crash(west)
  await writeFile(hba, rules)
  await awaitUnattendedResult(await startFailover({ mode: 'unplanned', acceptLoss: true }))

  const { points } = await answer<{ points: PointSummary[] }>(cli('point', 'list', 'shop-logical'))
  expect(points.findLast(({ kind }) => kind === 'manual')?.fork).toMatchObject({ state: 'abandoned' })
  for (const source of ['shop-logical', 'shop']) {
    const { warnings, instance } = await answer<RestoreReport>(cli('restore', source, '--time', time), 3)
    expect(warnings).toContainEqual({ id: 'lost-writes', message: expect.stringContaining('standby rebuild shop') })
    await answer(cli('instance', 'discard', source, instance))
  }

  // The stock tools read the export, as the result says.
  const { lostWrites } = await rebuildStandby(east, west)
  const store = await openStore('hot', stack.config.repositories['hot'] as RepositoryConfig)
  onTestFinished(() => store.close())
  const input = await readObject(store, lostWrites.exported.find((key) => key.includes('.writes.')) ?? '')
  const command = describeExport({ repository: '', prefix: '' }).split(': ').at(-1) ?? ''
  const script = command.replace('IDENTITY_FILE FILE', stack.config.encryption.identityFile ?? '')
  const rows = execFileSync('sh', ['-c', script], { input, encoding: 'utf8' })
  expect(rows).toBe(`id\n${Number(surviving.at(-1)?.['id']) + 1}\n`)
})

test('a site is cloned if its restore_command cannot deliver the WAL after the rewind', {
  timeout: 900_000,
}, async () => {
  const sites = [stack.pair.primary, stack.pair.standby]
  const isSwapped = (await stack.pair.primary.query('select where pg_is_in_recovery()')).length > 0
  const [old, promoted] = (isSwapped ? sites.reverse() : sites) as [PairSite, PairSite]
  await old.query(`alter system set restore_command = 'false'`)
  await crash(old)
  await awaitUnattendedResult(await startFailover({ mode: 'unplanned', acceptLoss: true }))
  await recycleWal(promoted)
  expect(await rebuildStandby(promoted, old)).toMatchObject({
    method: 'reclone',
    methodReason: expect.stringContaining(`neither ${promoted.name} nor its archive has the WAL segment`),
  })
})
