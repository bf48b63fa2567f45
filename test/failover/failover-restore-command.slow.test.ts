/** Tests the promotion of a standby whose `restore_command` hangs or is slow, and the check of that command. */
import { appendFile, readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { test } from 'vitest'
import { createPair, type Pair } from '../../scripts/toolbox/pair.ts'
import { checkServerHealth } from '../../src/failover/checks/archiver-and-slots.ts'
import { raiseEpoch } from '../../src/failover/epoch.ts'
import { promoteStandby } from '../../src/failover/promote/promote.ts'
import { finishInterruptedRestart } from '../../src/failover/promote/stalled-restore-command.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { QUIET, siteOf } from '../support/sites.ts'

const wait = (label: string, condition: () => Promise<boolean>) => until(condition, { timeoutMs: 60_000, label })
const autoConf = ({ standby }: Pair) => join(standby.config.dataDir, 'postgresql.auto.conf')
const awaitCommand = ({ standby }: Pair, command: string) =>
  wait('restore_command', async () => (await standby.query('show restore_command'))[0]?.['restore_command'] === command)
const promote = (pair: Pair) => promoteStandby(siteOf(pair, pair.standby), { epoch: 1, recordNoReturn: async () => {} })

/** Runs `use` on a pair whose standby has replayed one table and has `command`, and whose primary is down. */
async function withLostPrimary(command: string, use: (pair: Pair) => Promise<void>): Promise<void> {
  const pair = await createPair({ settings: QUIET })
  try {
    await pair.primary.query('create table orders as select 1 as id')
    await wait(
      'the table',
      async () => (await pair.standby.query(`select from pg_class where relname = 'orders'`)).length > 0,
    )
    await pair.standby.query(`alter system set restore_command = $c$${command}$c$`)
    await pair.standby.query('select pg_reload_conf()')
    await awaitCommand(pair, command)
    await pair.primary.supervise('stop')
    await use(pair)
  } finally {
    await pair.destroy()
  }
}

test.concurrent.for([
  ['always hangs and ignores SIGTERM', 'trap "" TERM; sleep 600; exit 1'],
  ['hangs after PostgreSQL has removed standby.signal', 'test -e standby.signal || sleep 600; exit 1'],
] as const)('promotes a standby whose restore_command %s, and restores the setting', ([, command], { expect }) =>
  withLostPrimary(command, async (pair) => {
    const before = await readFile(autoConf(pair), 'utf8')
    expect(await promote(pair)).toMatchObject({ timeline: 2, previousTimeline: 1, isArchiveSkipped: true })
    expect(await pair.standby.query('select id from orders')).toEqual([{ id: 1 }])
    expect(await readFile(autoConf(pair), 'utf8')).toBe(before)
    await awaitCommand(pair, command)
  }),
)

test.concurrent('does not cut off a slow download', ({ expect }) => {
  const download = 'for i in $(seq 30); do echo >> pg_wal/RECOVERYXLOG; sleep 0.5; done'
  return withLostPrimary(`test -e standby.signal || { ${download}; }; exit 1`, async (pair) => {
    expect(await promote(pair)).toMatchObject({ timeline: 2, isArchiveSkipped: false })
  })
})

test.concurrent('does not restart a server whose restore_command is only slow', ({ expect }) =>
  withLostPrimary('test -e standby.signal && sleep 3 || sleep 12; exit 1', async (pair) => {
    const readStart = () => pair.standby.query('select pg_postmaster_start_time()')
    const before = await readStart()
    expect(await promote(pair)).toMatchObject({ timeline: 2, isArchiveSkipped: false })
    expect(await readStart()).toEqual(before)
  }))

test('starts a standby that an interrupted attempt had stopped', ({ expect }) =>
  withLostPrimary('false', async (pair) => {
    await appendFile(autoConf(pair), `restore_command = ''\nholdfast.restore_command_suspended = 'on'\n`)
    await pair.standby.supervise('stop')
    const site = siteOf(pair, pair.standby)
    await raiseEpoch(site, 1)
    await finishInterruptedRestart(site, 1)
    expect(await promote(pair)).toMatchObject({ timeline: 2, isArchiveSkipped: true })
    await awaitCommand(pair, 'false')
  }))

test('readiness rejects a restore_command that chains two pgBackRest commands', ({ expect }) => {
  const configFiles = ['/missing/west.conf', '/missing/east.conf']
  return withLostPrimary(
    configFiles.map((file) => `pgbackrest --config=${file} archive-get %f %p`).join(' || '),
    async (pair) => {
      expect(await checkServerHealth(siteOf(pair, pair.standby), { stanza: 'shop', configFiles })).toContainEqual({
        name: 'restore_command of west',
        ok: false,
        detail: expect.stringContaining('waits for an unreachable repository'),
        next: `set restore_command = 'holdfast pgbackrest archive-get --stanza shop --file "%f" --to "%p" ${configFiles.join(' ')}' and reload`,
      })
    },
  )
})
