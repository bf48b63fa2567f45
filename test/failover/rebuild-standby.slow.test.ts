/**
 * Tests rebuilding a site of a real failover group as a streaming standby, from various states and regardless of which
 * site is the configured primary.
 * The same group is used for failback runs up to the approval of their plan. Each test starts with the primary that the
 * previous test left.
 */
import { chown, copyFile, readdir, rm, stat, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, beforeEach, expect, test } from 'vitest'
import { createHostActivities } from '../../activities/failover/host-steps.ts'
import { createFailoverActivities } from '../../activities/failover/dns-and-probes.ts'
import { createRebuildActivities } from '../../activities/failover/rebuild-standby.ts'
import type { Services } from '../../activities/runtime/services.ts'
import type { Pair } from '../../scripts/toolbox/pair.ts'
import { createPostgresDir } from '../../scripts/toolbox/postgres.ts'
import type { Config } from '../../src/config/schema.ts'
import type { StandbyReport } from '../../src/contract/failover.ts'
import {
  type RunCompletion,
  reject,
  type RunView,
  skipStep,
  viewQuery,
} from '../../src/contract/updates-and-signals.ts'
import { readEpoch } from '../../src/failover/epoch.ts'
import { unblockStart } from '../../src/failover/fence/fence-site.ts'
import { getRebuildPaths } from '../../src/failover/rebuild/progress-file.ts'
import { listSlots } from '../../src/failover/lag-and-slots.ts'
import { inspectSite } from '../../src/failover/site.ts'
import { formatConnection, parseAnyConnection } from '../../src/postgres/connection/conninfo.ts'
import { quoteLiteral } from '../../src/postgres/sql/quote.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { createMemoryStore } from '../support/memory-store.ts'
import { catchUp, crash, failOver, holdBack, openSides, ownSettings, type Side } from '../support/failback.ts'
import { withFailureConversion } from '../support/workflows/failing.ts'
import { failoverGroupFakes } from '../support/workflows/pair.ts'
import { type Fakes, failureOf, openStage, type Stage } from '../support/workflows/stage.ts'

let pair: Pair
let east: Side
let west: Side
let stage: Stage
const store = createMemoryStore()

beforeAll(async () => {
  stage = await openStage()
  ;({ pair, east, west } = await openSides())
})
afterAll(async () => {
  await pair?.destroy()
  await stage?.close()
})
beforeEach(async () => {
  for await (const { key } of store.list('')) await store.delete(key)
})

function activities(): Fakes {
  const at = (side: Side, host: string) => ({ ...side.place.config, host })
  const group = {
    primary: 'east',
    sites: { east: at(east, 'db1'), west: at(west, 'db2') },
    database: pair.database,
    source: 'orders',
    fence: [{ type: 'stop-instance', timeout: '60s' }],
    traffic: [],
    steps: { before: [], after: [] },
    checks: [],
    maxLag: '16MB',
    approvals: { count: 0, within: '1m' },
  }
  const config = {
    failoverGroups: { shop: group },
    sources: { orders: { driver: 'postgres-logical', repository: 'hot' } },
    encryption: { recipients: [] },
  }
  const services = { config: config as unknown as Config, store: async () => store } as unknown as Services
  const { writeAuditRecord } = failoverGroupFakes()
  return withFailureConversion({
    ...createFailoverActivities(services),
    ...createHostActivities(services),
    writeAuditRecord,
  } as Fakes)
}

let count = 0
const start = () =>
  stage.client.workflow.start('rebuildStandby', {
    taskQueue: 'holdfast',
    workflowId: `rebuild-standby-${++count}`,
    args: [{ group: 'shop', requestedBy: 'ana' }],
  })
/** Runs the rebuildStandby workflow and returns its report. Fails if the workflow asks for operator input. */
const runRebuild = (): Promise<StandbyReport & RunCompletion> =>
  stage.play(activities(), async () => {
    const run = await start()
    const asked = async () => {
      const { awaiting } = (await run.query(viewQuery)) as RunView
      if (awaiting) await run.terminate(awaiting.reason)
      return (await run.describe()).status.name !== 'RUNNING'
    }
    await until(asked, { timeoutMs: 200_000, everyMs: 1_000, label: 'the rebuild' })
    return run.result() as Promise<StandbyReport & RunCompletion>
  })

/** Returns real rebuild activities and fake planning activities. No test here executes the plan. */
function failbackActivities(epoch: number): Fakes {
  const group = {
    sites: { east: east.place.config, west: west.place.config },
    database: pair.database,
    source: 'orders',
    traffic: [],
  }
  const config = {
    failoverGroups: { shop: group },
    sources: { orders: { driver: 'postgres-logical', repository: 'hot' } },
    encryption: { recipients: [] },
  }
  const services: Pick<Services, 'config' | 'store'> = { config: config as unknown as Config, store: async () => store }
  return {
    ...failoverGroupFakes({ epoch, from: 'west', to: 'east', fromHost: 'db2', toHost: 'db1' }),
    ...createRebuildActivities(services as Services),
  }
}

const by = { actor: 'bo', reason: 'looked at it' }
/**
 * Runs a failback and rejects its plan. If the workflow waits for an operator at the export step, skips that step and
 * returns the reason for the wait.
 */
async function rejectedFailback(epoch: number): Promise<string | undefined> {
  return stage.play(failbackActivities(epoch), async () => {
    const run: WorkflowHandle = await stage.client.workflow.start('failback', {
      taskQueue: 'holdfast',
      workflowId: `failback-${++count}`,
      args: [{ group: 'shop', reason: 'east is back', requestedBy: 'ana' }],
    })
    const viewed = async (check: (view: RunView) => boolean) =>
      until(
        async () => {
          const view = (await run.query(viewQuery)) as RunView
          return check(view) && view
        },
        { timeoutMs: 200_000, everyMs: 1_000, label: 'the view' },
      )
    const planned = ({ phase, plan }: RunView) => phase === 'approval' && plan !== undefined
    const { awaiting } = await viewed((view) => view.awaiting !== undefined || planned(view))
    if (awaiting) {
      expect(awaiting.subject, awaiting.reason).toBe('exportLostWrites')
      await run.executeUpdate(skipStep, { args: [{ ...by, step: 'exportLostWrites' }] })
    }
    await viewed(planned)
    await run.executeUpdate(reject, { args: [by] })
    expect((await failureOf(run.result())).code).toBe('REJECTED')
    return awaiting?.reason
  })
}

/**
 * Crashes the primary with a write that the standby never received, and promotes the standby. Returns the new epoch.
 */
async function failOverWithLostWrite(primary: Side, standby: Side, sql: string): Promise<number> {
  await catchUp(primary, standby)
  await holdBack(standby)
  await primary.place.query(sql)
  await crash(primary)
  const epoch = await nextEpoch()
  await failOver(primary, standby, epoch)
  return epoch
}

async function listSiblingDirs({ site }: Side): Promise<string[]> {
  return (await readdir(dirname(site.dataDir)))
    .filter((name) => name.startsWith('data.') && name !== 'data.holdfast')
    .sort()
}
const nextEpoch = async () => 1 + Math.max(...(await Promise.all([east, west].map(({ site }) => readEpoch(site)))))

const exported = async () => {
  const keys: string[] = []
  for await (const { key } of store.list('holdfast/v1/orders/lost-')) keys.push(key)
  return keys
}
const slotIsFree = () =>
  until(async () => (await listSlots(east.site)).every(({ active }) => !active), {
    timeoutMs: 60_000,
    label: 'the slot to be free',
  })
const ids = async ({ place }: Side) => (await place.query('select id from t order by 1')).map(({ id }) => Number(id))

test('does not restart a standby that is streaming', async () => {
  const [before] = await west.place.query('select pg_postmaster_start_time()::text as at')
  expect(await runRebuild()).toMatchObject({ outcome: 'success', primary: 'east', standby: 'west', method: 'none' })
  expect((await west.place.query('select pg_postmaster_start_time()::text as at'))[0]).toEqual(before)
})

test('starts a stopped standby without copying data, even if its slot was dropped', async () => {
  await west.place.supervise('stop')
  await slotIsFree()
  await east.place.query(`select pg_drop_replication_slot('${pair.slot}')`)
  await east.place.query('insert into t values (0)')
  expect(await runRebuild()).toMatchObject({ outcome: 'success', method: 'restart' })
  await catchUp(east, west)
  expect(await ids(west)).toEqual([0])
})

test('raises a setting that has paused the replay of the standby, without copying data', async () => {
  await east.place.query('alter system set max_connections = 150')
  await east.place.supervise('stop')
  await east.place.supervise('start')
  const readState = () => west.place.query('select pg_get_wal_replay_pause_state() as state')
  await expect.poll(readState, { timeout: 60_000 }).toEqual([{ state: 'paused' }])
  expect(await runRebuild()).toMatchObject({ outcome: 'success', method: 'restart' })
  await catchUp(east, west)
  expect(await west.place.query('show max_connections')).toEqual([{ max_connections: '150' }])
})

test('reclones a standby that lacks required WAL or its data directory, keeps its connection parameters, and leaves no extra directories', async () => {
  await holdBack(west)
  // The backslash must survive the quoting of both the connection string and the configuration file.
  const own = { sslrootcert: '/dev/null', channel_binding: 'disable', fallback_application_name: "CORP\\repl's" }
  await west.place.query(
    `alter system set primary_conninfo = ${quoteLiteral(formatConnection({ host: '127.0.0.9', port: '1' }, own))}`,
  )
  await slotIsFree()
  await east.place.query(`select pg_drop_replication_slot('${pair.slot}')`)
  await east.place.query('insert into t values (1)')
  expect(await runRebuild()).toMatchObject({
    outcome: 'success',
    method: 'reclone',
    lostWrites: { known: true, transactions: 0 },
  })
  await catchUp(east, west)
  const [settings] = await west.place.query('show primary_conninfo')
  expect(parseAnyConnection(String(settings?.['primary_conninfo']))).toMatchObject(own)
  expect(await ids(west)).toEqual([0, 1])
  expect(await listSiblingDirs(west)).toEqual([])

  await ownSettings(pair)
  await west.place.supervise('stop')
  await rm(west.site.dataDir, { recursive: true })
  expect(await runRebuild()).toMatchObject({ outcome: 'success', method: 'reclone' })
  await east.place.query('insert into t values (2)')
  await catchUp(east, west)
  expect(await ids(west)).toEqual([0, 1, 2])
  expect(await listSiblingDirs(west)).toEqual([])
  expect(await exported()).toEqual([])
})

test('a failback deletes the old data once all lost writes are exported, even if the plan is rejected', async () => {
  const epoch = await failOverWithLostWrite(east, west, 'insert into t values (50)')
  expect(await rejectedFailback(epoch)).toBeUndefined()
  expect(await exported()).toEqual([expect.stringMatching(/lost\.shop\.public\.t\.csv/)])
  expect(await listSiblingDirs(east)).toEqual([])
})

test('exports the lost writes of a former primary and rewinds it, also if it is the configured standby site', async () => {
  await failOverWithLostWrite(west, east, 'insert into t values (100)')
  await east.place.query('insert into t values (3)')
  const report = await runRebuild()
  expect(report).toMatchObject({
    outcome: 'success',
    primary: 'east',
    standby: 'west',
    method: 'rewind',
    lostWrites: { known: true, transactions: 1 },
  })
  expect(await exported()).toEqual([expect.stringMatching(/lost\.shop\.public\.t\.csv/)])
  await catchUp(east, west)
  expect(await ids(west)).toEqual([0, 1, 2, 3])
  expect(await listSiblingDirs(west)).toEqual([])
})

test('a failback waits for an operator if the export is incomplete, and again as long as the old data is kept', async () => {
  const epoch = await failOverWithLostWrite(east, west, 'create table late (id int)')
  expect(await rejectedFailback(epoch)).toContain('changed the schema')
  expect(await listSiblingDirs(east)).toEqual(['data.before-rewind', 'data.before-rewind.json'])
  expect(await rejectedFailback(epoch), 'of a site that streams by now').toContain('changed the schema')
  expect(await listSiblingDirs(east)).toEqual(['data.before-rewind', 'data.before-rewind.json'])
  const { kept, keptNote } = getRebuildPaths(east.site.dataDir)
  await rm(kept, { recursive: true })
  await rm(keptNote)
  expect(await rejectedFailback(epoch), 'once somebody has removed it').toBeUndefined()
})

test('exports the lost writes of a former primary that was manually started as a standby', async () => {
  await failOverWithLostWrite(west, east, 'insert into t values (200)')
  await unblockStart(west.site, await readEpoch(west.site))
  await writeFile(join(west.site.dataDir, 'standby.signal'), '')
  await chown(
    join(west.site.dataDir, 'standby.signal'),
    (await stat(west.site.dataDir)).uid,
    (await stat(west.site.dataDir)).gid,
  )
  await west.place.supervise('unmask')
  await west.place.supervise('start')
  expect((await inspectSite(west.site)).role).toBe('standby')
  expect(await runRebuild()).toMatchObject({
    outcome: 'success',
    primary: 'east',
    standby: 'west',
    lostWrites: { transactions: 1 },
  })
  expect(await exported()).toEqual([expect.stringMatching(/lost\.shop\.public\.t\.csv/)])
  await catchUp(east, west)
  expect(await ids(west)).toEqual([0, 1, 2, 3])
})

test('rewinds a primary that was fenced without a crash, and drops its replication slots', async () => {
  await failOver(east, west, await nextEpoch())
  expect(await runRebuild()).toMatchObject({ primary: 'west', standby: 'east', method: 'rewind' })
  await catchUp(west, east)
  expect(await listSlots(east.site), 'its own would keep its log for ever').toEqual([])
})

test('is rejected and changes nothing if both sites accept writes', async () => {
  await east.place.query('select pg_promote()')
  await until(async () => (await inspectSite(east.site)).role === 'primary', {
    timeoutMs: 30_000,
    label: 'the promotion',
  })
  const failed = await stage.play(activities(), async () => failureOf((await start()).result()))
  expect(failed).toMatchObject({ code: 'NOT_READY', message: expect.stringContaining('accept writes') })
  expect([(await inspectSite(east.site)).role, (await inspectSite(west.site)).role]).toEqual(['primary', 'primary'])
})

test('exports the lost writes of a manually promoted standby and does not follow its archived timeline', async () => {
  const archive = await createPostgresDir(join(pair.dir, 'archive'))
  await east.place.query(`alter system set restore_command = 'cp ${archive}/%f %p'`)
  await east.place.query('insert into t values (300)')
  await west.place.query('insert into t values (4)')
  await east.place.supervise('stop')
  const walDir = join(east.site.dataDir, 'pg_wal')
  const histories = (await readdir(walDir)).filter((name) => name.endsWith('.history')).sort()
  for (const name of histories) await copyFile(join(walDir, name), join(archive, name))
  expect(await runRebuild()).toMatchObject({
    outcome: 'success',
    primary: 'west',
    standby: 'east',
    lostWrites: { known: true, transactions: 1 },
  })
  expect(await exported()).toEqual([expect.stringMatching(/lost\.shop\.public\.t\.csv/)])
  await catchUp(west, east)
  expect(await ids(east)).toEqual([0, 1, 2, 3, 4])
  await failOver(west, east, await nextEpoch())
  await until(async () => (await inspectSite(east.site)).role === 'primary', {
    timeoutMs: 30_000,
    label: 'the promotion',
  })
  expect((await inspectSite(east.site)).timeline, 'a number that nobody had').toBeGreaterThan(histories.length + 1)
})
