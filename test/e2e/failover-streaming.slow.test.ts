/** Tests a failover group whose source streams its WAL. The tests build on each other. */
import { readFile, rename, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, onTestFinished, test, vi } from 'vitest'
import type { AdjustableConfig } from '../../scripts/quickstart/config-text.ts'
import { awaitUnattendedResult } from '../../scripts/quickstart/session.ts'
import { createCleanup, type Stack, startStack } from '../../scripts/quickstart/stack.ts'
import { approveAs, killServer } from '../../scripts/quickstart/steps-failover.ts'
import type { PairSite } from '../../scripts/toolbox/pair.ts'
import type { FailoverPlan, FailoverReport, StandbyReport } from '../../src/contract/failover.ts'
import type { RestoreReport } from '../../src/contract/results.ts'
import { queryRows } from '../../src/postgres/connection/client.ts'
import type { RecoveryWindows } from '../../src/core/wal/pitr-plan.ts'
import type { RepositoryConfig } from '../../src/repository/config.ts'
import { openStore } from '../../src/repository/stores/open.ts'
import { findWalStream } from '../../src/temporal/wal-streams.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { answer, holdfast } from '../support/cli.ts'
import { postponeSchedules } from '../support/postpone-schedules.ts'
import { waitForWorkers } from '../support/workers-ready.ts'

const POLL = { timeout: 180_000, interval: 500 }
const cleanup = createCleanup()
let stack: Stack
let slot: string

function streamWal(config: AdjustableConfig): void {
  const { schedules: _, ...common } = config.sources['shop-logical'] as Record<string, unknown>
  Object.assign(config, { archives: { wal: { repository: 'hot' } } })
  config.sources['shop-logical'] = { ...common, walSource: 'shop' }
  config.sources['shop'] = {
    ...common,
    driver: 'postgres-physical',
    engine: 'basebackup',
    startFast: true,
    wal: { archive: 'wal', stream: true },
  }
  postponeSchedules(config)
}

const cli = (...args: string[]) => ['--config', stack.configFile, ...args]
const hasSlot = async (site: PairSite) =>
  (await site.query(`select from pg_replication_slots where slot_name = '${slot}'`)).length > 0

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
  const settings = { archive_mode: 'off', restore_command: '', wal_keep_size: '0', max_slot_wal_keep_size: '1GB' }
  stack = await startStack(() => {}, cleanup, new AbortController().signal, { adjust: streamWal, settings })
  slot = findWalStream(stack.config, 'shop')?.slot ?? ''
  await waitForWorkers(stack)
  await stack.pair.primary.query('create table writes (id int primary key); insert into writes values (1)')
  await answer(cli('apply'))
  await until(() => hasSlot(stack.pair.primary), { timeoutMs: POLL.timeout, label: 'the receiver' })
  await answer(cli('backup', 'shop', '--kind', 'full'))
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

test('a planned switch moves the slot to the new primary', { timeout: 400_000 }, async () => {
  const { primary: east, standby: west } = stack.pair
  await awaitUnattendedResult(await startFailover({ mode: 'planned' }))
  expect({ east: await hasSlot(east), west: await hasSlot(west) }).toEqual({ east: false, west: true })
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
  await killServer(west)
  const handle = await startFailover({ mode: 'unplanned', acceptLoss: true })

  // These checkpoints would remove the segment of the promotion.
  await expect.poll(() => east.query('select pg_is_in_recovery() as standby'), POLL).toEqual([{ standby: false }])
  for (const id of [2, 3, 4]) await east.query(`insert into writes values (${id}); select pg_switch_wal(); checkpoint`)

  const listDumps = async () => (await answer<{ points: object[] }>(cli('point', 'list', 'shop-logical'))).points
  await expect.poll(listDumps, POLL).toMatchObject([{ kind: 'post_failover' }])
  await writeFile(hba, rules)
  await east.query('select pg_reload_conf()')
  const { guaranteesLost } = await awaitUnattendedResult<FailoverReport>(handle)
  expect(guaranteesLost).toContainEqual(expect.stringMatching(/no WAL of east is stored yet, so dumps of shop-logical/))

  await answer(cli('backup', 'shop', '--kind', 'full'))
  const { sources } = JSON.parse((await holdfast(cli('status', '--json'))).stdout)
  const { window } = sources.find(({ source }: { source: string }) => source === 'shop') as { window: RecoveryWindows }
  expect(window.gaps).toEqual([])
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
  await killServer(east)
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

/** Stops the WAL receiver of the standby, commits rows in two segments, and crashes the primary once they are stored. */
async function crashWithLaggingStandby(primary: PairSite, standby: PairSite) {
  await standby.query(`alter system set primary_conninfo = 'host=127.0.0.9 port=1'`)
  await standby.query('select pg_reload_conf()')
  await expect.poll(() => standby.query('select from pg_stat_wal_receiver'), POLL).toEqual([])
  for (const sql of ['', 'select pg_switch_wal()', ''])
    await primary.query(`insert into writes select max(id) + 1 from writes; ${sql}`)
  const [row] = await primary.query('select pg_current_wal_flush_lsn() as lsn')
  const isStored = `select from pg_stat_replication where write_lsn >= '${row?.['lsn']}'`
  await expect.poll(() => primary.query(isStored), POLL).toHaveLength(1)
  const ids = await listIds(primary)
  await killServer(primary)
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

test('a failover goes on if the archive cannot be read, and says how to recover its commits', {
  timeout: 600_000,
}, async () => {
  const { primary: east, standby: west } = stack.pair
  const ids = await crashWithLaggingStandby(east, west)
  const { identityFile = '' } = stack.config.encryption
  await rename(identityFile, `${identityFile}.away`)
  const handle = await startFailover({ mode: 'unplanned', acceptLoss: true })
  await expect.poll(() => west.query('select pg_is_in_recovery() as standby'), POLL).toEqual([{ standby: false }])
  await rename(`${identityFile}.away`, identityFile)
  const { guaranteesLost } = await awaitUnattendedResult<FailoverReport>(handle)
  expect(await listIds(west)).toEqual(ids.slice(0, -3))

  const command = /the archive has later WAL than west.*: holdfast (restore .*)/.exec(guaranteesLost.join('\n'))?.[1]
  const { connection = '', instance } = await answer<RestoreReport>(cli(...(command?.split(' ') ?? [])))
  onTestFinished(() => answer(cli('instance', 'discard', 'shop', instance)))
  expect(await queryRows(connection, 'select id from public.writes order by id')).toEqual(ids)
})
