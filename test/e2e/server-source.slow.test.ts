/**
 * Tests a source with `allDatabases` on a real server: discovery, names, dropped databases, outages and a second
 * worker.
 */
import { appendFile, readdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { parse, stringify } from 'yaml'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type Cluster, createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import { startTemporal } from '../../scripts/toolbox/temporal.ts'
import { connectClient } from '../../src/util/network/temporal-connection.ts'
import { quoteIdentifier } from '../../src/postgres/sql/quote.ts'
import { REPOSITORY_ID_KEY } from '../../src/repository/stores/repository-id.ts'
import { startDaemon } from '../../src/util/process/run.ts'
import type { Overview } from '../../src/monitoring/status/health.ts'
import { answer, holdfast } from '../support/cli.ts'
import { postponeInitSchedules } from '../support/postpone-schedules.ts'

const HOLDFAST = join(import.meta.dirname, '../../scripts/holdfast')
const WAIT = { timeout: 120_000, interval: 1_000 }
const ODD_NAME = "${env:MARKER} host='b' É"
const ODD_SOURCE = 'env-marker-host-b-e'

let cluster: Cluster
let dir: string
let file: string
let address: string
let daemon: Awaited<ReturnType<typeof startDaemon>> | undefined

const cli = (...args: string[]) => ['--config', file, ...args]
const start = (name: string, ...args: string[]) =>
  startDaemon(
    { program: HOLDFAST, args: cli(...args), env: { TMPDIR: dir, MARKER: 'shop' } },
    { logFile: join(dir, `${name}.log`) },
  )
const readStatus = async (): Promise<Overview> => JSON.parse((await holdfast(cli('status', '--json'))).stdout)
const listProblems = async () => (await readStatus()).reasons.map(({ code, subject }) => `${code} ${subject}`)
const listVerified = async () =>
  (await readStatus()).sources.flatMap(({ source, verified }) => (verified ? source : [])).sort()
const listNames = async () => {
  const { databases } = await answer<{ databases: { database: string; source: string }[] }>(cli('database', 'list'))
  return Object.fromEntries(databases.map(({ database, source }) => [database, source]))
}
const restoreOffline = (source: string, into: string) =>
  answer(
    cli(
      'restore',
      source,
      '--offline',
      '--server',
      `host=127.0.0.1 port=${cluster.port} user=postgres dbname=postgres`,
      '--into',
      into,
    ),
  )
/** `up` looks for databases after each reload, which saves the wait for its next round. */
const triggerDiscovery = () => appendFile(file, '#\n')
async function editConfig(change: (config: ReturnType<typeof parse>) => void): Promise<void> {
  const config = parse(await readFile(file, 'utf8'))
  change(config)
  await writeFile(file, stringify(config))
}
async function listScheduled(): Promise<string[]> {
  const client = await connectClient({ address, namespace: 'default' })
  const schedules = await Array.fromAsync(client.schedule.list()).finally(() => client.connection.close())
  return schedules.map(({ scheduleId }) => scheduleId)
}

beforeAll(async () => {
  dir = await createAccessibleTempDir('hf-server-source-')
  file = join(dir, 'holdfast.yaml')
  address = `127.0.0.1:${await freePort()}`
  cluster = await createCluster({ dbname: 'shop' })
  await cluster.query('create table orders as select generate_series(1, 10) id', 'shop')
  await cluster.query('create role backup login bypassrls in role pg_read_all_data, pg_read_all_settings')
  await answer(cli('init', '--connection', `postgres://backup@127.0.0.1:${cluster.port}/`))
  await postponeInitSchedules(file)
  await editConfig(({ temporal, sources }) => {
    temporal.address = address
    delete sources['holdfast-config']
    sources['all-databases'].connection = `postgres://backup@127.0.0.1:${cluster.port}/postgres?sslmode=disable`
    sources['all-databases'].allDatabases.exclude = ['test_*']
  })
  daemon = await start('up', 'up', '--port', String(await freePort()))
})
afterAll(async () => {
  await daemon?.stop({ graceMs: 60_000 })
  await cluster?.destroy()
  await rm(dir, { recursive: true, force: true })
})

describe('a server source', { timeout: 240_000 }, () => {
  it('verifies a backup of a new database without a change of the file, and skips the databases that need none', async () => {
    await expect.poll(() => readFile(join(dir, 'up.log'), 'utf8'), WAIT).toContain('shop: the first backup is verified')
    const skipped = [
      'test_1',
      'shop_pre_restore_20260115_120000',
      'shop_restore_20260115_120000_manual',
      'holdfast_drill_0123456789ab_1',
    ]
    for (const name of [
      ...skipped,
      'closed allow_connections false',
      'model is_template true',
      quoteIdentifier(ODD_NAME),
    ])
      await cluster.query(`create database ${name}`)
    await cluster.query('create table marker (id int)', ODD_NAME)

    await expect.poll(listVerified, WAIT).toEqual([ODD_SOURCE, 'shop'])
    expect(await listNames()).toEqual({ shop: 'shop', [ODD_NAME]: ODD_SOURCE })
    await restoreOffline(ODD_SOURCE, 'test_copy')
    expect(await cluster.query('select from marker', 'test_copy')).toEqual([])
    await expect.poll(listProblems, WAIT).toEqual([])
  })

  it('keeps the databases in the status if the inventory and the repository ID have expired', async () => {
    const [folder, idFile] = [join(dir, 'repository/holdfast/databases'), join(dir, 'repository', REPOSITORY_ID_KEY)]
    const id = await readFile(idFile)
    await daemon?.stop({ graceMs: 60_000 })
    await rm(folder, { recursive: true })
    const expectDatabases = async () => {
      const { sources, retiredSources } = JSON.parse((await holdfast(cli('status', '--repo-only', '--json'))).stdout)
      expect(retiredSources).toBeUndefined()
      expect(sources).toMatchObject([{ source: ODD_SOURCE }, { source: 'shop' }])
    }
    await expectDatabases()
    await rm(idFile)
    await expectDatabases()

    await writeFile(idFile, id)
    daemon = await start('up', 'up', '--port', String(await freePort()))
    await expect.poll(() => readdir(join(folder, 'v1/all-databases')), WAIT).toEqual(['000000000001.json'])
    expect(await listNames()).toEqual({ shop: 'shop', [ODD_NAME]: ODD_SOURCE })
    await expect.poll(listProblems, WAIT).toEqual([])
  })

  it('fails only the source of a database that the login cannot connect to', async () => {
    await cluster.query('create database "Shop" allow_connections false')
    await cluster.query('revoke connect on database "Shop" from public; alter database "Shop" allow_connections true')
    await triggerDiscovery()
    await expect.poll(listProblems, WAIT).toEqual(['backupFailed shop-2', 'neverBackedUp shop-2'])
    await editConfig(({ sources }) => sources['all-databases'].allDatabases.exclude.push('Shop'))
    await expect.poll(listProblems, WAIT).toEqual([])
    await expect.poll(listScheduled, WAIT).not.toContain('holdfast/shop-2/logical')
  })

  it('raises one incident for a dropped database, keeps its recovery points, and resumes if it comes back', async () => {
    expect((await holdfast(cli('accept', 'drop', 'shop'))).code).toBe(2)
    await cluster.query('drop database shop with (force)', 'postgres')
    await triggerDiscovery()
    await expect.poll(listProblems, WAIT).toEqual(['databaseDropped shop'])
    await expect
      .poll(async () => (await listScheduled()).filter((id) => id.startsWith('holdfast/shop/')), WAIT)
      .toEqual([])

    await answer(cli('accept', 'drop', 'shop', '--reason', 'retired'))
    expect(await listProblems()).toEqual([])
    await restoreOffline('shop', 'shop')
    expect(await cluster.query('select from orders', 'shop')).toHaveLength(10)
    await triggerDiscovery()
    await expect.poll(listScheduled, WAIT).toContain('holdfast/shop/logical')
  })

  it('does not back up a database again that is also listed as an ordinary source', async () => {
    await cluster.query('create database listed')
    await editConfig(({ sources }) => {
      const { allDatabases: _, ...settings } = sources['all-databases']
      sources.own = { ...settings, connection: `host=localhost port=${cluster.port} user=backup dbname=listed` }
    })
    await expect
      .poll(async () => (await readStatus()).sources.map(({ source }) => source).sort(), WAIT)
      .toEqual([ODD_SOURCE, 'own', 'shop'])
    await answer(cli('apply'))
    expect(await listNames()).toEqual({ shop: 'shop', [ODD_NAME]: ODD_SOURCE })
  })

  it('keeps backing up a database of which an ordinary source selects only a part', async () => {
    await editConfig(({ sources }) => {
      sources.lens = {
        ...sources.own,
        connection: `host=localhost port=${cluster.port} user=backup dbname=shop`,
        schemas: ['public'],
      }
    })
    await answer(cli('apply'))
    expect(await listNames()).toEqual({ shop: 'shop', [ODD_NAME]: ODD_SOURCE })
    expect(await listProblems()).not.toContain('databasesPartial lens')
    await editConfig(({ sources }) => delete sources.lens)
  })

  it('gives the databases their former names if the inventory is forged', async () => {
    const folder = join(dir, 'repository/holdfast/databases/v1/all-databases')
    await daemon?.stop({ graceMs: 60_000 })
    for (const name of await readdir(folder))
      await writeFile(
        join(folder, name),
        (await readFile(join(folder, name), 'utf8')).replace('"source":"shop"', '"source":"forged"'),
      )
    expect(await listNames()).toEqual({})

    // This database sorts first, and its name maps to a source that has the backups of another.
    await cluster.query(`create database "!${ODD_SOURCE}"`)
    daemon = await start('up', 'up', '--port', String(await freePort()))
    await expect
      .poll(listNames, WAIT)
      .toEqual({ shop: 'shop', [ODD_NAME]: ODD_SOURCE, [`!${ODD_SOURCE}`]: `${ODD_SOURCE}-2` })
  })

  it('lets a second worker back up a database that was discovered after its start', async () => {
    await expect.poll(listVerified, WAIT).toContain(`${ODD_SOURCE}-2`)
    await daemon?.stop({ graceMs: 60_000 })
    const temporal = await startTemporal()
    onTestFinished(() => temporal.stop())
    await editConfig((config) => Object.assign(config.temporal, { address: temporal.address }))
    await answer(cli('apply'))
    for (const role of ['data', 'control']) {
      const worker = await start(role, 'worker', '--roles', role)
      onTestFinished(async () => void (await worker.stop({ graceMs: 60_000 })))
      await expect.poll(() => readFile(join(dir, `${role}.log`), 'utf8'), WAIT).toContain('is connected')
      if (role === 'data') await cluster.query('create database later')
    }
    await expect.poll(listVerified, WAIT).toContain('later')

    // An unreachable server changes no source.
    const names = await listNames()
    await cluster.stop()
    onTestFinished(() => cluster.start())
    expect((await holdfast(cli('apply'))).stdout).toContain('cannot look for new databases of all-databases')
    expect(await listNames()).toEqual(names)
    expect((await readStatus()).sources.filter(({ dropped }) => dropped)).toEqual([])
    expect((await holdfast(cli('point', 'list', 'later'))).code).toBe(0)
  })
})

it('names the databases without a backup if they are listed one by one, unless the server is down', {
  timeout: 120_000,
}, async () => {
  file = join(dir, 'listed/holdfast.yaml')
  await answer(cli('init', '--one-by-one', '--connection', `postgres://backup@127.0.0.1:${cluster.port}/`))
  await editConfig((config) => Object.assign(config.temporal, { address }))
  const listUnlisted = async () => (await readStatus()).reasons.filter(({ code }) => code === 'databasesUnlisted')
  expect(await listUnlisted()).toEqual([])

  await cluster.query('create database crm')
  expect(await listUnlisted()).toMatchObject([
    { text: expect.stringContaining('No source backs up crm on'), detail: expect.stringContaining('allDatabases: {}') },
  ])

  const listPartial = async () => (await readStatus()).reasons.filter(({ code }) => code === 'databasesPartial')
  await editConfig(({ sources }) => Object.assign(sources.shop, { schemas: ['public'] }))
  expect(await listPartial()).toMatchObject([
    { subject: 'shop', text: expect.stringContaining('Only selected schemas or tables of shop') },
  ])
  expect((await holdfast(cli('doctor', '--only', 'servers'))).stdout).toContain(
    'only selected schemas or tables of shop',
  )
  await editConfig(({ sources }) => Object.assign(sources.shop, { ignoreDatabases: ['shop'] }))
  expect(await listPartial()).toEqual([])

  await cluster.stop()
  expect(await listUnlisted()).toEqual([])
})
