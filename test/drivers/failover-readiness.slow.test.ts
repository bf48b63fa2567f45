/** Tests readiness and the switch on a real failover group that is set up as in production. The tests run in order. */
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, test } from 'vitest'
import { buildPlan } from '../../activities/failover/build-plan.ts'
import { createHostActivities } from '../../activities/failover/host-steps.ts'
import type { Services } from '../../activities/runtime/services.ts'
import { awaitStreaming, createPair, type Pair } from '../../scripts/toolbox/pair.ts'
import { createPostgresDir, postgresCommand } from '../../scripts/toolbox/postgres.ts'
import type { Config } from '../../src/config/schema.ts'
import type { FailoverMode } from '../../src/contract/failover.ts'
import { parseLsn } from '../../src/core/wal-lsns.ts'
import { type Daemon, startDaemon } from '../../src/process/run.ts'
import { inActivity } from '../support/activity.ts'
import { type Side, sideOf } from '../support/failback.ts'
import { QUIET } from '../support/sites.ts'

let pair: Pair
let east: Side
let west: Side
let config: Config
let host: ReturnType<typeof createHostActivities>
let epoch = 0
const daemons: Daemon[] = []
const POLL = { timeout: 60_000, interval: 200 }

beforeAll(async () => {
  // Without a timeout for WAL senders, a client that does not answer blocks the shutdown forever.
  pair = await createPair({ dbname: 'shop', restartSeconds: 3600, settings: { ...QUIET, wal_level: 'logical', wal_sender_timeout: '0' } })
  east = sideOf(pair, pair.primary)
  west = sideOf(pair, pair.standby)
  const group = {
    primary: 'east',
    sites: { east: pair.primary.config, west: pair.standby.config },
    database: pair.database,
    fence: [{ type: 'stop-instance', timeout: '20s' }],
    traffic: [],
    maxLag: '16MB',
    approvals: { count: 0, within: '1m' },
  }
  config = { failoverGroups: { shop: group }, sources: {} } as unknown as Config
  host = createHostActivities({ config } as Services)
})
afterAll(async () => {
  await stopDaemons()
  await pair?.destroy()
})

const stopDaemons = () => Promise.all(daemons.splice(0).map((daemon) => daemon.stop({ graceMs: 1_000 })))
const on = (site: string) => ({ group: 'shop', site })
const inspect = (site: string) => inActivity(() => host.inspect(on(site)))

async function plan(mode: FailoverMode) {
  const facts = { east: await inspect('east'), west: await inspect('west') }
  return buildPlan(config, { group: 'shop', mode, facts }, new AbortController().signal)
}

describe('other replication clients', () => {
  async function startClient(name: string, program: string, args: string[]): Promise<Daemon> {
    const command = postgresCommand(program, ['--dbname', `${east.place.connection()} application_name=${name}`, ...args])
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
    expect(text.join('\n')).toMatch(/disconnects cdc \(logical, from [\d.]+, slot cdc\), west \(physical, from [\d.]+\) from east/)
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
    const blockedSql = "select from pg_stat_activity where application_name = 'hung' and wait_event = 'WalSenderWriteData'"
    await expect.poll(() => east.place.query(blockedSql), POLL).toHaveLength(1)

    const fence = await inActivity(() => host.fenceOldPrimary({ ...on('east'), epoch: ++epoch, mode: 'planned' }))
    await stopDaemons()
    expect(fence.clean).toBe(true)
    expect(fence.disconnected?.map((client) => client.split(' ')[0])).toEqual(['cdc', 'eager', 'hung', 'west'])
    const [standby] = await west.place.query('select pg_last_wal_receive_lsn()::text as lsn')
    expect(parseLsn(String(standby?.['lsn']))).toBeGreaterThan(parseLsn(fence.lsn ?? ''))

    await inActivity(() => host.unfence({ ...on('east'), epoch: ++epoch }))
    await east.place.query("select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_type = 'logical'")
    await awaitStreaming(east.place)
  })
})
