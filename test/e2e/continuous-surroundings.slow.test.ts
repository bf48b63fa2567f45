/** Tests WAL streaming into a bucket with object lock, across `pg_upgrade`, and through a switchover of Patroni. */
import { join } from 'node:path'
import { describe, expect, it, onTestFinished, vi } from 'vitest'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { createCluster, createPostgresDir, OS_USER } from '../../scripts/toolbox/postgres.ts'
import { loadConfig } from '../../src/config/load.ts'
import type { DoctorCheck } from '../../src/monitoring/doctor/report.ts'
import { queryColumn } from '../../src/postgres/connection/client.ts'
import { findWalStream } from '../../src/temporal/wal-streams.ts'
import { run } from '../../src/util/process/run.ts'
import { holdfast } from '../support/cli.ts'
import { openContinuous, SOURCE, startBucket } from '../support/continuous.ts'
import { createPatroniBed, startCluster, startHoldfast, switchLeader, type TestNode } from '../support/patroni.ts'

const WAIT = { timeout: 120_000, interval: 2_000 }

function openCleanup() {
  const cleanup = createCleanup()
  onTestFinished(() => cleanup.end(), 180_000)
  return cleanup
}

describe('WAL streaming', { timeout: 600_000 }, () => {
  it('works under an object lock, and begins a new window after pg_upgrade', async () => {
    const cleanup = openCleanup()
    const bucket = await startBucket(cleanup, { isLocked: true })
    const site = await openContinuous()
    cleanup.add(site.close)
    const old = site.cluster
    const settings = { max_slot_wal_keep_size: '64MB' }
    const upgraded = await createCluster({
      version: 17,
      port: old.port,
      start: false,
      settings,
      initdb: ['--wal-segsize=1'],
    })
    cleanup.add(() => upgraded.destroy())
    vi.stubEnv('PATH', `${process.env['PATH']}:${upgraded.binDir}`)
    cleanup.add(async () => void vi.unstubAllEnvs())
    await site.install(({ repositories, archives, sources }) => {
      repositories.locked = bucket.settings
      for (const entry of [archives[SOURCE], sources[SOURCE]]) entry.repository = 'locked'
      delete sources[SOURCE].binDir
    })
    await old.query('insert into invoices values (1)', 'orders')
    await site.catchUp()
    const moment = new Date().toISOString()
    await old.query('select pg_switch_wal(); insert into invoices values (2)', 'orders')
    await site.catchUp()
    expect(await bucket.listKeys()).toContainEqual(expect.stringContaining('.piece/'))
    expect(await site.readStatus()).toMatchObject({ health: 'recoverable' })
    expect(await site.recover('--target', 'end-of-log')).toEqual([1, 2])

    await old.stop()
    await run({
      program: join(upgraded.binDir, 'pg_upgrade'),
      args: ['-b', old.binDir, '-d', old.dataDir, '-D', upgraded.dataDir, '-U', 'postgres', '--no-sync'],
      cwd: await createPostgresDir(join(upgraded.dir, 'upgrade')),
      user: OS_USER,
    })
    await upgraded.start()
    await expect.poll(site.readStatus, WAIT).toMatchObject({ health: 'recoverable', window: { windows: [{}, {}] } })
    await upgraded.query('insert into invoices values (3)', 'orders')
    expect(await site.recover('--time', new Date().toISOString())).toEqual([1, 2, 3])
    expect(await site.recover('--time', moment)).toEqual([1])
  })

  it('follows the leader of a Patroni cluster without a gap', async () => {
    const bed = await createPatroniBed(openCleanup())
    const nodes = await startCluster(bed, 'east')
    await nodes[0].query('alter role repl superuser; create table writes (id int)')
    const shop = {
      ...{ driver: 'postgres-physical', engine: 'basebackup', repository: 'hot', scratchDir: join(bed.dir, 's') },
      connection: `host=${nodes.map(({ address }) => address)} port=${bed.port} user=repl password=repl-secret dbname=postgres`,
      wal: { archive: 'shop', stream: true },
      startFast: true,
    }
    const app = await startHoldfast(bed, { archives: { shop: { repository: 'hot' } }, sources: { shop } }, [])
    const cli = async (...args: string[]) => {
      const { stdout, stderr } = await holdfast(['--config', app.configFile, '--json', ...args])
      if (stdout === '') throw new Error(stderr)
      return JSON.parse(stdout)
    }

    // init names the slot of the installation that it writes.
    const otherFile = join(bed.dir, 'other', 'holdfast.yaml')
    const init = await holdfast([
      '--config',
      otherFile,
      'init',
      '--continuous',
      '--connection',
      `host=${nodes[0].address} port=${bed.port} user=repl password=repl-secret`,
    ])
    const otherSlot = findWalStream(await loadConfig(otherFile), 'whole-server')?.slot
    expect(init.stdout).toMatch(new RegExp(`Patroni .* --set slots.${otherSlot}.type=physical.*The cost: `))

    const checkSlot = async () =>
      (await cli('doctor', '--only', 'sources')).checks.find(({ name }: DoctorCheck) => name === 'permanent slot')
    const advice: DoctorCheck = await checkSlot()
    expect(advice).toMatchObject({ ok: false, next: expect.stringContaining('max_slot_wal_keep_size') })
    const [program = '', ...args] = nodes[0].ctl
    const printed = /patronictl (.*?)\. /.exec(advice.next ?? '')?.[1]?.split(' ') ?? []
    await run({ program, args: [...args, ...printed, '--force', '--quiet'] })
    await expect.poll(checkSlot, WAIT).toMatchObject({ ok: true, detail: expect.stringContaining('on every node') })
    await cli('apply')
    const write = async (node: TestNode, id: number) => {
      await node.query(`insert into writes values (${id})`)
      const [row] = await node.query('select pg_current_wal_flush_lsn() as lsn')
      const stored = `select from pg_stat_replication where application_name like 'holdfast%' and write_lsn >= '${row?.['lsn']}'`
      await expect.poll(() => node.query(stored), WAIT).toHaveLength(1)
    }
    await write(nodes[0], 1)
    await app.run('backup', { source: 'shop', kind: 'full', wait: true })

    await switchLeader(nodes[0], nodes[1])
    await write(nodes[1], 2)
    // With ignore_slots, the slot of the old leader would stay behind, and keep its WAL.
    const [segment] = await nodes[1].query('select pg_switch_wal() as lsn')
    await write(nodes[1], 20)
    const slot = findWalStream(app.config, 'shop')?.slot
    const hasAdvanced = `select from pg_replication_slots where slot_name = '${slot}' and restart_lsn > '${segment?.['lsn']}'`
    await expect.poll(() => nodes[0].query(hasAdvanced), WAIT).toHaveLength(1)
    await switchLeader(nodes[1], nodes[0])
    await write(nodes[0], 3)
    expect(await cli('wal', 'list', 'shop')).toMatchObject({ gaps: [] })
    const { connection, instance } = await cli('restore', 'shop', '--target', 'end-of-log')
    bed.cleanup.add(() => cli('instance', 'discard', 'shop', instance))
    expect((await queryColumn(connection, 'select id from public.writes order by id')).map(Number)).toEqual([
      1, 2, 3, 20,
    ])
  })
})
