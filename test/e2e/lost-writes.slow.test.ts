/**
 * Tests a history that is spread over two timelines and two repositories: a failover that Holdfast did not run, and then
 * an emptied repository. The tests build on each other.
 */
import { readdir, rm, writeFile } from 'node:fs/promises'
import { join, resolve } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { type Cluster, createCluster } from '../../scripts/toolbox/postgres.ts'
import type { RestoreReport } from '../../src/contract/results.ts'
import type { PointSummary } from '../../src/core/records/schemas.ts'
import { queryColumn, withDatabase } from '../../src/postgres/connection/client.ts'
import { sourcePrefix } from '../../src/repository/catalog/layout.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { holdfast } from '../support/cli.ts'
import { type ContinuousInstallation, openContinuous, SOURCE, startBucket } from '../support/continuous.ts'
import { copyCluster } from '../support/copy-cluster.ts'

const WAIT = { timeout: 120_000, interval: 1_000 }
const IDS_SQL = 'select id from public.invoices order by id'
const cleanup = createCleanup()
let site: ContinuousInstallation
let promoted: Cluster
let amongLost: string
let afterFailover: string
let lostDump: string
/** The folder of the first repository. */
let own: string
let recoveries = 0

const readJson = async (...args: string[]) => JSON.parse((await site.cli(...args, '--json')).stdout)

/** Commits each row separately, and returns a moment after the last. */
async function insert(cluster: Cluster, ...ids: number[]): Promise<string> {
  for (const id of ids) await cluster.query(`insert into invoices values (${id})`, 'orders')
  return String((await cluster.query(`select to_json(clock_timestamp()) #>> '{}' as now`))[0]?.['now'])
}

async function awaitStored(cluster: Cluster): Promise<void> {
  const [row] = await cluster.query('select pg_current_wal_flush_lsn() as lsn')
  const sql = `select from pg_stat_replication where write_lsn >= '${row?.['lsn']}'`
  await until(async () => (await cluster.query(sql)).length > 0, { timeoutMs: WAIT.timeout, label: 'the WAL' })
}

/** Restores to a new instance, and returns its rows and the IDs of the warnings. */
async function restore(...args: string[]) {
  const { stdout, stderr } = await site.cli('restore', ...args, '--json')
  if (stdout === '') throw new Error(stderr)
  const { connection = '', source, instance, warnings = [] } = JSON.parse(stdout) as RestoreReport
  const ids = await queryColumn(source === SOURCE ? withDatabase(connection, 'orders') : connection, IDS_SQL)
  await site.cli('instance', 'discard', source, instance)
  return { ids, warnings: warnings.map(({ id }) => id) }
}

/** Runs `recover` against a new server. */
async function recover(...args: string[]) {
  const server = await createCluster()
  cleanup.add(() => server.destroy())
  const into = join(site.home, `recovered-${++recoveries}`)
  const options = ['--into', into, '--passphrase-file', join(site.home, 'phrase'), '--server', server.connection()]
  options.push('--to', 'holdfast-config=keep')
  const { code, stdout, stderr } = await holdfast(['recover', join(site.home, 'kit.age'), ...options, ...args])
  const ids = await queryColumn(server.connection('orders'), IDS_SQL).catch(() => undefined)
  return { code, text: stdout + stderr, ids }
}

beforeAll(async () => {
  site = await openContinuous()
  cleanup.add(site.close)
  const replica = await startBucket(cleanup, { isLocked: false })
  await site.install(({ repositories, sources }) => {
    own = resolve(site.home, repositories.hot.path)
    repositories.dr = replica.settings
    for (const name of [SOURCE, 'all-databases']) sources[name].replicas = ['dr']
  })
  await writeFile(join(site.home, 'phrase'), 'a long passphrase for the test\n')
  await site.cli('keys', 'export', join(site.home, 'kit.age'), '--passphrase-file', join(site.home, 'phrase'))

  await insert(site.cluster, 1)
  promoted = await copyCluster(site.cluster, join(site.home, 'standby'), site.cluster.port)
  cleanup.add(() => promoted.destroy())
  amongLost = await insert(site.cluster, 2, 3)
  lostDump = (await readJson('backup', 'orders')).id
  await site.cluster.query('create database young')
  await site.cluster.query('create table invoices as select 20 as id', 'young')
  await site.cli('apply')

  // The worker knows the database at once, but may be taking its first backup.
  const isDumped = async () => {
    const { code, stderr } = await site.cli('backup', 'young')
    if (code !== 0) expect(stderr).toContain('BUSY')
    return code === 0
  }
  await until(isDumped, { timeoutMs: WAIT.timeout, everyMs: 1_000, label: 'the dump' })
  await site.cluster.query('insert into invoices values (21)', 'young')
  await insert(site.cluster, 4)
  await site.catchUp()
  await site.cluster.stop()

  await promoted.start()
  await promoted.query('select pg_promote()')
  afterFailover = await insert(promoted, 10)
  await awaitStored(promoted)
}, 600_000)
afterAll(() => cleanup.end(), 180_000)

describe('after a failover that Holdfast did not run', { timeout: 300_000 }, () => {
  it('a dump from the lost writes is marked, and is not the default', async () => {
    const readMark = async () =>
      (await readJson('point', 'list', 'orders')).points.find(({ id }: PointSummary) => id === lostDump).fork?.state
    await expect.poll(readMark, { ...WAIT, timeout: 30_000 }).toBe('abandoned')
    expect((await restore('orders')).ids).toEqual([])
  })

  it('the status shows the lost writes, and a command that reads them', async () => {
    const { stdout } = await site.cli('status')
    const [line = stdout, command = ''] = /^LOST WRITES.*To read them: holdfast restore (.*)/m.exec(stdout) ?? []
    expect(line).toMatch(/^LOST WRITES of whole-server: .* discarded \d+ commits of timeline 1, from 20\S+ to 20/)
    expect((await restore(...command.split(' '))).ids).toEqual([1, 2, 3, 4])
    expect(await restore(...command.replace(SOURCE, 'orders').split(' '))).toEqual({ ids: [1, 2, 3, 4], warnings: [] })
  })

  it('a time among them gets the choice between the two histories', async () => {
    const { code, stderr } = await site.cli('restore', 'orders', '--time', amongLost)
    expect([code === 0, stderr]).toEqual([false, expect.stringMatching(/timeline=2.*timeline=1/s)])
    const restoreOn = (timeline: number) => restore('orders', '--time', amongLost, '--target', `timeline=${timeline}`)
    expect(await restoreOn(1)).toEqual({ ids: [1, 2, 3], warnings: [] })
    expect(await restoreOn(2)).toEqual({ ids: [1], warnings: [] })
  })

  it('a time after the first commit of the new primary needs no choice', async () => {
    await insert(promoted, 11)
    await awaitStored(promoted)
    for (const source of [SOURCE, 'orders'])
      expect(await restore(source, '--time', afterFailover)).toEqual({ ids: [1, 10], warnings: [] })
  })

  it('a database from the lost writes does not count as dropped, and comes back with its last commit', async () => {
    await site.cli('apply')
    const { stdout } = await site.cli('status')
    expect.soft(stdout).toContain('the database young is gone, and all its dumps are from writes that a failover')
    expect.soft(await restore('young')).toEqual({ ids: [20, 21], warnings: [] })
    const preview = await site.cli('restore', 'young', '--in-place')
    expect.soft(preview.stdout + preview.stderr).toContain('its last commit on timeline 1 is restored')
    expect.soft(preview.stdout + preview.stderr).not.toMatch(/dropped|are missing/)
  })

  it('recover names the lost writes and their database, with commands that read them', async () => {
    const { text, ids } = await recover()
    expect(ids, text).toEqual([1, 10, 11])
    const [, command = text] = /^LOST WRITES.*To read them: holdfast restore (.*)/m.exec(text) ?? []
    expect(await restore(...command.split(' '))).toEqual({ ids: [1, 2, 3, 4], warnings: [] })

    const [, option = text] = /young: skipped.* a failover discarded\n.*add (--point young=\w+)/.exec(text) ?? []
    expect((await recover(...option.split(' '))).text).toContain('young: restored')
  })

  it('recover names a time that it accepts', async () => {
    const refused = await recover('--time', amongLost)
    const [, time = refused.text] = /without these writes, use --time (\S+)/.exec(refused.text) ?? []
    expect(await recover('--time', time)).toMatchObject({
      ids: [1],
      text: expect.not.stringMatching(/are missing|(?<!young: skipped.*)discarded|FAILED/),
    })
  })
})

describe('recover with a replica', { timeout: 300_000 }, () => {
  beforeAll(async () => {
    for (const source of [SOURCE, 'orders']) await site.cli('point', 'replicate', source, '--to', 'dr')
    await site.kill()
    await promoted.stop()
  }, 300_000)

  it('shows and replays the WAL that only the replica still has', async () => {
    const readHistory = async () =>
      (await readJson('status')).sources.find(({ source }: { source: string }) => source === SOURCE).history
    const { windows, lostWrites } = await readHistory()
    expect([windows.length, lostWrites.length]).toEqual([1, 1])

    const files = await readdir(join(own, 'holdfast/wal'), { recursive: true })
    for (const folder of files.filter((name) => name.endsWith('/00000001')))
      await rm(join(own, 'holdfast/wal', folder), { recursive: true })
    expect.soft(await readHistory()).toMatchObject({ windows, lostWrites })
    expect(await recover()).toMatchObject({ ids: [1, 10, 11] })
  })

  it('says that only the replica has the base backup', async () => {
    await rm(join(own, sourcePrefix(SOURCE)), { recursive: true })
    expect(await recover()).toMatchObject({
      ids: [1, 10, 11],
      text: expect.stringMatching(/The base backup \w+ was read from dr/),
    })
  })

  it('does not follow the abandoned timeline to a time after the failover', async () => {
    await rm(join(own, 'holdfast'), { recursive: true })
    expect(await recover('--time', afterFailover)).toMatchObject({ ids: [1, 10] })
    expect((await recover('--time', amongLost)).text).toContain('has two histories')
  })

  it('is not misled by an emptied repository, and says that the replica may end early', async () => {
    expect(await recover()).toEqual({
      code: 3,
      ids: [1, 10, 11],
      text: expect.stringMatching(/leads only to .* read from the replica dr/),
    })
  })
})
