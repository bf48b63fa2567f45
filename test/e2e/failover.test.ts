/**
 * Tests the main path on a real PostgreSQL failover group with S3 and DNS: backup from the CLI, failover and failback.
 */
import { afterAll, beforeAll, expect, test, vi } from 'vitest'
import { awaitUnattendedResult } from '../../scripts/quickstart/session.ts'
import { createCleanup, type Stack, startStack } from '../../scripts/quickstart/stack.ts'
import { approveAs } from '../../scripts/quickstart/steps-failover.ts'
import { awaitStreaming, type PairSite } from '../../scripts/toolbox/pair.ts'
import type { FailbackReport, FailoverPlan, FailoverReport } from '../../src/contract/failover.ts'
import { answer, holdfast } from '../support/cli.ts'
import { postponeSchedules } from '../support/postpone-schedules.ts'
import { waitForWorkers } from '../support/workers-ready.ts'

const LOGICAL = 'shop-logical'

const cleanup = createCleanup()
let stack: Stack

beforeAll(async () => {
  // startStack changes TMPDIR. Stubbing it first lets afterAll restore it.
  vi.stubEnv('TMPDIR', process.env['TMPDIR'])
  stack = await startStack(() => {}, cleanup, new AbortController().signal, { adjust: postponeSchedules })
  await waitForWorkers(stack)
  await answer(['--config', stack.configFile, 'apply'])
  // The checks of the failover group query this table.
  await stack.pair.primary.query('create table writes (id int primary key); insert into writes values (1)')
})
afterAll(async () => {
  await cleanup.end()
  vi.unstubAllEnvs()
})

async function runApproved<Report>(type: string, input: object = {}): Promise<Report> {
  const args = [{ group: 'shop', reason: 'maintenance', requestedBy: 'ana', ...input }]
  const handle = await stack.client.workflow.start(type, { taskQueue: 'holdfast', workflowId: type, args })
  await approveAs(handle, 'bo', 'the plan is correct')
  return awaitUnattendedResult<Report>(handle)
}

/** Returns the site that a switch has recorded as the primary in its first activity. */
async function readStartingSite(workflowId: string): Promise<string> {
  const { events } = await stack.client.workflow.getHandle(workflowId).fetchHistory()
  const [first] = (events ?? []).flatMap((event) => event.activityTaskCompletedEventAttributes?.result?.payloads ?? [])
  return JSON.parse(String(first?.data)).from
}

async function expectRoles(primary: PairSite, standby: PairSite, rowId: number): Promise<void> {
  await primary.query(`insert into writes values (${rowId})`)
  await awaitStreaming(primary)
  await expect(standby.query('insert into writes values (0)')).rejects.toThrow('read-only')
  await expect.poll(() => standby.query('select count(*)::int as count from writes')).toEqual([{ count: rowId }])
}

test('the command line takes a backup, verifies it, and lists it as verified', async () => {
  const config = ['--config', stack.configFile]
  const { id } = await answer<{ id: string }>([...config, 'backup', LOGICAL, '--verify', 'full'])
  expect(await answer([...config, 'point', 'list', LOGICAL, '--verified'])).toMatchObject({ points: [{ id }] })
  expect((await holdfast([...config, 'point', 'show', LOGICAL, id])).stdout).toMatch(/^verification \(full\) passed/m)
  // The physical source has no backup yet.
  expect(await holdfast([...config, 'status'])).toMatchObject({ code: 3, stdout: expect.stringContaining(LOGICAL) })
})

test('a healthy group is ready for a failover, and its standby is not rebuilt', async () => {
  // Archiving failed until the stanza existed, and PostgreSQL tries again only after a minute or when a segment is
  // finished.
  const { primary } = stack.pair
  await primary.query('select pg_switch_wal()')
  const archiverSql = `select last_archived_time > coalesce(last_failed_time, '-infinity') as works from pg_stat_archiver`
  await expect.poll(() => primary.query(archiverSql)).toEqual([{ works: true }])
  const options = { taskQueue: 'holdfast', workflowId: 'readiness', args: [{ group: 'shop' }] }
  const { ready, checks }: FailoverPlan & { ready: boolean } = await stack.client.workflow.execute(
    'evaluateReadiness',
    options,
  )
  expect({ ready, failed: checks.filter(({ ok }) => !ok) }).toEqual({ ready: true, failed: [] })
  expect((await holdfast(['--config', stack.configFile, 'standby', 'rebuild', 'shop'])).stdout).toContain(
    'there was nothing to do',
  )
})

test('a planned failover and a failback each leave one writable primary with all rows', {
  timeout: 600_000,
}, async () => {
  const { primary: east, standby: west } = stack.pair

  const failover = await runApproved<FailoverReport>('failover', { mode: 'planned' })
  expect(failover.loss.isZero).toBe(true)
  await expectRoles(west, east, 2)
  expect(await readStartingSite('failover')).toBe('east')

  const failback = await runApproved<FailbackReport>('failback')
  expect(failback.backup).toBeTruthy()
  await expectRoles(east, west, 3)
  expect(await readStartingSite('failback')).toBe('west')

  // The schedules are postponed, so only the failback can have started this check.
  const readGroup = async () => {
    const { stdout } = await holdfast(['--config', stack.configFile, '--json', 'status'])
    const [{ checked, lastSwitch }] = JSON.parse(stdout).groups
    return { ...checked, isCurrent: checked.at >= lastSwitch.endedAt }
  }
  await expect.poll(readGroup, { timeout: 60_000 }).toMatchObject({ isCurrent: true, primary: 'east', ready: true })
})
