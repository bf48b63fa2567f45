/** Tests readiness and the switch on a real failover group that is set up as in production. The tests run in order. */
import { rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { awaitStreaming, createPair, type Pair } from '../../scripts/toolbox/pair.ts'
import { createPostgresDir, postgresCommand } from '../../scripts/toolbox/postgres.ts'
import { startPatroni } from '../../scripts/toolbox/patroni.ts'
import type { Config } from '../../src/config/schema.ts'
import type { FailoverMode } from '../../src/contract/failover.ts'
import { createDoctorRecorder } from '../../src/monitoring/doctor/report.ts'
import { checkServers } from '../../src/monitoring/doctor/sources.ts'
import { parseLsn } from '../../src/core/wal/lsns.ts'
import { fenceSite } from '../../src/failover/fence/fence-site.ts'
import { awaitReplayEnd } from '../../src/failover/promote/drain.ts'
import { promoteStandby } from '../../src/failover/promote/promote.ts'
import { rejoinAsStandby } from '../../src/failover/rebuild/standby.ts'
import { withClient } from '../../src/postgres/connection/client.ts'
import { type Daemon, startDaemon } from '../../src/util/process/run.ts'
import { inActivity } from '../support/activity.ts'
import { catchUp, type Side, sideOf } from '../support/failback.ts'
import { createPlanner, type Planner } from '../support/failover-plans.ts'
import { QUIET } from '../support/sites.ts'

let pair: Pair
let east: Side
let west: Side
let config: Config
let host: Planner['host']
let plan: Planner['plan']
let epoch = 0
const daemons: Daemon[] = []
const POLL = { timeout: 60_000, interval: 200 }

beforeAll(async () => {
  // Without a timeout for WAL senders, a client that does not answer blocks the shutdown forever.
  pair = await createPair({
    dbname: 'shop',
    restartSeconds: 3600,
    settings: { ...QUIET, wal_level: 'logical', wal_sender_timeout: '0' },
  })
  east = sideOf(pair, pair.primary)
  west = sideOf(pair, pair.standby)
  ;({ config, host, plan } = createPlanner(pair))
})
afterAll(async () => {
  await stopDaemons()
  await pair?.destroy()
})

const stopDaemons = () => Promise.all(daemons.splice(0).map((daemon) => daemon.stop({ graceMs: 1_000 })))
const on = (site: string) => ({ group: 'shop', site })

const findCheck = async (mode: FailoverMode, name: string) =>
  (await plan(mode)).checks.find((check) => check.name === name)

async function restartWith({ place }: Side, setting: string): Promise<void> {
  await place.query(`alter system set ${setting}`)
  await place.supervise('stop')
  await place.supervise('start')
}

describe('other replication clients', () => {
  async function startClient(name: string, program: string, args: string[]): Promise<Daemon> {
    const command = postgresCommand(program, [
      '--dbname',
      `${east.place.connection()} application_name=${name}`,
      ...args,
    ])
    const daemon = await startDaemon(command, { logFile: join(pair.dir, `${name}.log`) })
    daemons.push(daemon)
    const sql = `select from pg_stat_replication where application_name = '${name}' and state = 'streaming' and usename = 'postgres'`
    await expect.poll(() => east.place.query(sql), POLL).toHaveLength(1)
    return daemon
  }
  const startLogical = (name: string) =>
    startClient(name, 'pg_recvlogical', ['--slot', name, '--create-slot', '--start', '--file', '/dev/null'])

  test('are named in the plan with their slots, and the group stays ready', async () => {
    await startLogical('cdc')
    // This client has the same name and address as the standby.
    await startClient('west', 'pg_receivewal', ['--directory', await createPostgresDir(join(pair.dir, 'wal'))])
    const { checks, text } = await plan('planned')
    expect(checks.filter(({ ok }) => !ok)).toEqual([])
    expect(text.join('\n')).toMatch(
      /disconnects cdc \(logical, from [\d.]+, slot cdc\), west \(physical, from [\d.]+\) from east/,
    )
    expect(text.join('\n')).toContain('west does not have the slots cdc of east')
  })

  test('are disconnected by a planned fence, even if they hang or reconnect at once, and the standby receives all WAL', async () => {
    const loop = `while :; do "$0" --dbname "$1" --slot eager --start --no-loop --file /dev/null; done`
    await east.place.query("select pg_create_logical_replication_slot('eager', 'test_decoding')")
    const { program, ...command } = postgresCommand('pg_recvlogical', [])
    const args = ['-c', loop, program, `${east.place.connection()} application_name=eager`]
    daemons.push(await startDaemon({ ...command, program: 'sh', args }, { logFile: join(pair.dir, 'eager.log') }))
    const hung = await startLogical('hung')
    process.kill(hung.pid, 'SIGSTOP')
    await east.place.query("create table filler as select repeat('x', 1000) from generate_series(1, 15000)")
    const blockedSql =
      "select from pg_stat_activity where application_name = 'hung' and wait_event = 'WalSenderWriteData'"
    await expect.poll(() => east.place.query(blockedSql), POLL).toHaveLength(1)

    const fence = await inActivity(() => host.fenceOldPrimary({ ...on('east'), epoch: ++epoch, mode: 'planned' }))
    await stopDaemons()
    expect(fence.clean).toBe(true)
    expect(fence.disconnected?.map((client) => client.split(' ')[0])).toEqual(['cdc', 'eager', 'hung', 'west'])
    const [standby] = await west.place.query('select pg_last_wal_receive_lsn()::text as lsn')
    expect(parseLsn(String(standby?.['lsn']))).toBeGreaterThan(parseLsn(fence.lsn ?? ''))

    await inActivity(() => host.unfence({ ...on('east'), epoch: ++epoch }))
    await east.place.query(
      "select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_type = 'logical'",
    )
    await awaitStreaming(east.place)
  })
})

test('names the unlogged tables of every database, also if the primary is down', async () => {
  await east.place.query('create unlogged table cache (id int)')
  await east.place.query('create unlogged table sessions (id int)', 'postgres')
  await catchUp(east, west)
  const line = expect.stringMatching(
    /^unlogged tables: .* empty on west .*: postgres\.public\.sessions, shop\.public\.cache$/,
  )
  const { checks, text } = await plan('planned')
  expect(text).toContainEqual(line)
  expect(checks.filter(({ ok }) => !ok)).toEqual([])
  await east.place.supervise('stop')
  expect((await plan('unplanned')).text).toContainEqual(line)
  await east.place.supervise('start')
})

describe('settings that a standby must match', () => {
  test('a standby that was paused by hand may be resumed', async () => {
    await west.place.query('select pg_wal_replay_pause()')
    expect((await findCheck('planned', 'standby replays'))?.detail).toContain('pg_wal_replay_resume')
    await west.place.query('select pg_wal_replay_resume()')
  })

  test('a value that is too low on the standby blocks every failover, and nothing advises resuming the replay', async () => {
    await restartWith(east, 'max_connections = 150')
    await expect
      .poll(() => west.place.query('select pg_get_wal_replay_pause_state() as state'), POLL)
      .toEqual([{ state: 'paused' }])
    const fix = expect.stringContaining('run on west: alter system set max_connections = 150;')
    const expectRefusal = async (mode: FailoverMode) => {
      const { checks, text } = await plan(mode)
      expect(checks).toContainEqual({
        id: 'standby-settings',
        name: 'standby settings',
        ok: false,
        blocking: true,
        detail: fix,
      })
      expect(text.join()).not.toContain('pg_wal_replay_resume')
    }
    await expectRefusal('planned')
    await expect(awaitReplayEnd(west.site, { quietMs: 100, timeoutMs: 10_000 })).rejects.toMatchObject({ next: fix })
    await east.place.supervise('stop')
    await expectRefusal('unplanned')
    await east.place.supervise('start')
    await west.place.supervise('stop')
    await expectRefusal('planned')

    await inActivity(() => host.raiseStandbySettings({ ...on('west'), primary: 'east', epoch: 1 }))
    await west.place.supervise('start')
    await awaitStreaming(east.place)
  })

  test('a value that is too low on the primary is named, and raised when it rejoins', async () => {
    await restartWith(west, 'max_locks_per_transaction = 200')
    await awaitStreaming(east.place)
    const detail = expect.stringContaining('east needs max_locks_per_transaction of at least 200')
    expect(await findCheck('planned', 'standby settings')).toMatchObject({ ok: true, isAdvice: true, detail })
    const { lsn, timeline } = await fenceSite(east.site, { epoch: ++epoch, mode: 'planned', timeoutMs: 60_000 })
    await promoteStandby(west.site, { epoch, mustReach: { lsn, timeline }, recordNoReturn: async () => {} })
    await rejoinAsStandby({ site: east.site, primary: west.site, epoch })
    await west.place.query('create table after_switch ()')
    await catchUp(west, east)
    expect(await east.place.query('show max_locks_per_transaction')).toEqual([{ max_locks_per_transaction: '200' }])
  })
})

describe('another cluster manager', () => {
  const CHECK = 'cluster manager'

  // Stand-ins: the session of repmgrd and the file of pg_auto_failover are imitated.
  test('is recognized by the session of repmgr, unless its role is unprivileged', async () => {
    const findDuringSession = (user: string) =>
      withClient(west.place.connection().replace('user=postgres', `user=${user}`), {}, async (session) => {
        await session.query("set application_name = 'repmgr'")
        return findCheck('planned', CHECK)
      })
    await west.place.query('create role app login')
    expect(await findDuringSession('app')).toBeUndefined()
    expect((await findDuringSession('postgres'))?.detail).toContain('repmgr standby switchover')
  })

  test('is recognized by the file of pg_auto_failover on the standby', async () => {
    const file = join(east.site.dataDir, 'postgresql-auto-failover.conf')
    await writeFile(file, '')
    expect((await findCheck('planned', CHECK))?.detail).toContain('pg_auto_failover manages east')
    await rm(file)
  })

  test('Patroni is reported by doctor and readiness, and every change of roles is refused, also after Patroni has stopped', async () => {
    const patroni = await startPatroni(west.place.config, join(pair.dir, 'patroni'))
    try {
      const detail = expect.stringContaining('Patroni manages west (it is connected to the server)')
      const next = expect.stringContaining('patronictl switchover')
      expect(await findCheck('planned', CHECK)).toMatchObject({ ok: false, blocking: true, detail })
      for (const mode of ['unplanned', 'failback', 'rebuild'] as const)
        await expect(plan(mode)).rejects.toMatchObject({ code: 'NOT_READY', message: detail, next })
      const recorder = createDoctorRecorder('servers')
      await checkServers(config, recorder)
      expect(recorder.all).toContainEqual(expect.objectContaining({ object: 'shop/west', ok: false, detail, next }))
    } finally {
      await patroni.stop()
    }
    await expect(plan('unplanned')).rejects.toThrow('patroni.dynamic.json exists')
  })
})
