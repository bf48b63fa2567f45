/** Tests the defaults that use the WAL, and `recover` after the loss of server and worker. The tests build on each other. */
import { readdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished, vi } from 'vitest'
import { parse } from 'yaml'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { type Cluster, createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import { queryColumn } from '../../src/postgres/connection/client.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { processesIn } from '../../src/util/process/find-processes.ts'
import { holdfast, interrupt } from '../support/cli.ts'
import { type ContinuousInstallation, openContinuous, SOURCE } from '../support/continuous.ts'

const cleanup = createCleanup()
let site: ContinuousInstallation
let staging: Cluster
let beforeAttack: string
let recoveries = 0

const sql = (text: string, database = 'orders') => site.cluster.query(text, database)
const listIds = (cluster: Cluster, database: string, table = 'invoices') =>
  queryColumn(cluster.connection(database), `select id from public.${table} order by id`)
const readClock = async () => String((await sql(`select to_json(clock_timestamp()) #>> '{}' as now`))[0]?.['now'])

async function startEmptyServer(): Promise<Cluster> {
  const server = await createCluster({ settings: { shared_preload_libraries: 'pg_prewarm' } })
  cleanup.add(() => server.destroy())
  return server
}

async function recover(server: Cluster, ...args: string[]) {
  const into = join(site.home, `recovered-${++recoveries}`)
  const options = ['--into', into, '--passphrase-file', join(site.home, 'phrase'), '--server', server.connection()]
  const { code, stdout, stderr } = await holdfast(['recover', join(site.home, 'kit.age'), ...options, ...args])
  return { code, into, text: stdout + stderr }
}

beforeAll(async () => {
  site = await openContinuous()
  cleanup.add(site.close)
  staging = await startEmptyServer()
  await sql(`alter system set shared_preload_libraries = 'pg_prewarm'`)
  await site.cluster.stop()
  await site.cluster.start()
  await sql(`create extension pg_prewarm; insert into invoices values (100), (101);
    create unlogged table sessions (id serial primary key, invoice int references invoices on delete cascade);
    insert into sessions (invoice) values (100), (101)`)
  for (const database of ['billing', 'shop']) {
    await sql(`create database ${database}`)
    await sql('create table invoices (id int primary key)', database)
  }
  await sql('insert into invoices select generate_series(1, 5000)', 'shop')
  await site.install((config) => {
    config.servers = { staging: { connection: staging.connection() } }
  })
  await writeFile(join(site.home, 'phrase'), 'a long passphrase for the test\n')
  await site.cli('keys', 'export', join(site.home, 'kit.age'), '--passphrase-file', join(site.home, 'phrase'))
}, 600_000)
afterAll(() => cleanup.end(), 180_000)

describe('the setting walSource', { timeout: 400_000 }, () => {
  async function withConfig(change: (sources: ReturnType<typeof parse>) => void, ...args: string[]) {
    const config = parse(await readFile(join(site.home, 'holdfast.yaml'), 'utf8'))
    change(config.sources)
    await writeFile(join(site.home, 'other.yaml'), JSON.stringify(config))
    const { code, stdout, stderr } = await holdfast(['--config', join(site.home, 'other.yaml'), ...args])
    return { code, text: stdout + stderr }
  }

  it('is proposed if it is missing, and makes a restore to a time degraded', async () => {
    const unlink = (sources: ReturnType<typeof parse>) => {
      delete sources['all-databases'].walSource
      sources[SOURCE].connection = sources[SOURCE].connection.replace('127.0.0.1', 'localhost')
    }
    const advice = 'add "walSource: whole-server" to sources.all-databases'
    expect((await withConfig(unlink, 'status')).text).toContain(advice)
    expect((await withConfig(unlink, 'doctor', '--only', 'sources')).text).toContain(advice)
    const offline = ['--offline', '--time', await readClock(), '--into', join(site.home, 'unlinked')]
    expect(await withConfig(unlink, 'restore', 'billing', ...offline)).toEqual({
      code: 3,
      text: expect.stringContaining(advice),
    })
  })

  it('is checked against the server', async () => {
    expect((await site.cli('doctor', '--only', 'sources', '--all')).stdout).toContain('has the WAL of the same server')
    const move = (sources: ReturnType<typeof parse>) => {
      sources.other = {
        driver: 'postgres-logical',
        connection: staging.connection(),
        repository: 'hot',
        walSource: SOURCE,
      }
    }
    expect((await withConfig(move, 'doctor', '--only', 'sources')).text).toMatch(/WARN sources other: walSource/)
  })
})

describe('the default of a restore', { timeout: 400_000 }, () => {
  it('is the dump while the database exists, and names the last commit of the WAL', async () => {
    await sql('insert into invoices values (1)', 'billing')
    await site.catchUp()
    const first = await site.cli('restore', 'billing', '--server', 'staging', '--into', 'dumped')
    expect([first.code, await listIds(staging, 'dumped')]).toEqual([0, []])

    const printed = /Its last commit includes them, and is: holdfast (.*)/.exec(first.stdout)?.[1] ?? first.stdout
    const second = await site.cli(...printed.replace('dumped', 'replayed').split(' '))
    expect([second.code, await listIds(staging, 'replayed')], second.stdout).toEqual([0, [1]])
  })

  it('is the last commit of a dropped database, also if others commit during the drop', async () => {
    await sql('insert into invoices values (2)', 'billing')
    let isDropping = true
    const writing = (async () => {
      while (isDropping) await sql('select pg_current_xact_id()')
    })()
    await sql('drop database billing with (force)')
    isDropping = false
    await writing

    const { code, stdout, stderr } = await site.cli(
      'restore',
      'billing',
      '--server',
      'staging',
      '--into',
      'undropped',
      '--json',
    )
    expect(code, stdout + stderr).toBe(0)
    expect(JSON.parse(stdout).measurement.rpo.seconds).toBe(0)
    expect(await listIds(staging, 'undropped')).toEqual([1, 2])
  })
})

describe('a dump that is recovered from WAL', { timeout: 400_000 }, () => {
  it('records the libraries of the source, and not those of the replay', async () => {
    const { stdout } = await site.cli(
      'restore',
      'orders',
      '--time',
      await readClock(),
      '--server',
      'staging',
      '--into',
      'libraries',
      '--json',
    )
    const shown = await site.cli('point', 'show', 'orders', JSON.parse(stdout).id, '--json')
    expect(shown.stdout.replace(/\s/g, '')).toContain('"preloads":["pg_prewarm"]')
  })

  it('does not empty an unlogged table offline either, unless that is accepted', async () => {
    const time = await readClock()
    await sql('select pg_current_xact_id()')
    await site.catchUp()
    const [row] = await sql(
      `select system_identifier || '/orders/' || oid as f from pg_control_system(), pg_database where datname = 'orders'`,
    )
    const { stderr } = await site.cli(
      'restore',
      'orders',
      '--offline',
      '--in-place',
      '--time',
      time,
      '--confirm',
      String(row?.['f']),
    )
    expect(stderr).toMatch(/would empty public.sessions.*--accept-difference public.sessions/s)
    expect(await listIds(site.cluster, 'orders', 'sessions')).toEqual([1, 2])
  })

  it("has the last commit, also if the server's clock is ahead", async () => {
    const now = Date.parse(await readClock())
    await sql('create table ahead as select 1 as id', 'shop')
    await site.catchUp()

    // The command runs in this process.
    vi.useFakeTimers({ toFake: ['Date'], now })
    const into = join(site.home, 'ahead')
    const request = ['--offline', '--target', 'end-of-log', '--format', 'schema', '--into', into]
    const { code, stdout, stderr } = await site.cli('restore', 'shop', ...request).finally(() => vi.useRealTimers())
    expect(code, stdout + stderr).toBe(0)
    const scripts = (await readdir(into)).map((name) => readFile(join(into, name), 'utf8'))
    expect((await Promise.all(scripts)).join()).toContain('CREATE TABLE public.ahead')
  })

  describe('offline', () => {
    let tempDir: string
    const listServers = async () => (await processesIn(tempDir)).map(({ name }) => name)
    const listLeftovers = async () => (await readdir(tempDir)).filter((name) => /^holdfast-(replay|dumps)-/.test(name))
    const request = (...args: string[]) => [
      '--config',
      join(site.home, 'holdfast.yaml'),
      'restore',
      'shop',
      '--offline',
      ...args,
    ]

    async function stopDuringReplay(signal: NodeJS.Signals) {
      tempDir = await createAccessibleTempDir('hf-offline-')
      onTestFinished(() => rm(tempDir, { recursive: true }))
      const time = await readClock()
      await sql('select pg_current_xact_id()')
      await site.catchUp()
      const meanwhile = async () => {
        await until(async () => (await listServers()).includes('postgres'), { timeoutMs: 60_000, label: 'the replay' })
      }
      const args = request('--time', time, '--server', 'staging', '--into', 'interrupted')
      await interrupt(args, /./, { signal, meanwhile, env: { TMPDIR: tempDir } })
    }

    it.each(['SIGTERM', 'SIGHUP'] as const)('leaves no data and no server after %s', async (signal) => {
      await stopDuringReplay(signal)
      expect([await listLeftovers(), await listServers()]).toEqual([[], []])
    })

    it('is removed after SIGKILL by the next restore, whose result stays', async () => {
      await stopDuringReplay('SIGKILL')
      expect(await listLeftovers()).not.toEqual([])
      const { code } = await holdfast(request('--into', join(tempDir, 'result')), { TMPDIR: tempDir })
      expect([code, await listLeftovers(), await listServers()]).toEqual([0, [], []])
      expect(await readdir(join(tempDir, 'result'))).not.toEqual([])
    })
  })

  it('needs only the URL of the repository and the keys', async () => {
    await sql('insert into invoices values (5001)', 'shop')
    const time = await readClock()
    await sql('insert into invoices values (5002)', 'shop')
    await site.catchUp()
    const { repositories, encryption, signing } = parse(await readFile(join(site.home, 'holdfast.yaml'), 'utf8'))
    const keys = [
      '--identity',
      encryption.identityFile,
      '--public-key',
      Object.entries(signing.publicKeys).flat().join('='),
    ]
    const request = ['--offline', '--repository', `folder:${repositories.hot.path}`, '--time', time, ...keys]
    const { stdout, stderr } = await holdfast([
      'restore',
      'shop',
      ...request,
      '--server',
      staging.connection(),
      '--into',
      'bare',
    ])
    expect((await listIds(staging, 'bare').catch(() => [])).at(-1), stdout + stderr).toBe(5001)
  })
})

describe('after the loss of the server', { timeout: 600_000 }, () => {
  beforeAll(async () => {
    await sql('insert into invoices values (3); delete from invoices where id = 101')
    beforeAttack = await readClock()
    await sql('delete from invoices where id > 10', 'shop')
    await sql('insert into invoices values (4)')
    await site.catchUp()
    await site.cluster.destroy()
  }, 400_000)

  it('a restore takes the last stored commit, with the unlogged rows of the dump', async () => {
    const { stdout } = await site.cli('restore', 'orders', '--server', 'staging', '--into', 'lost')
    expect(stdout).toMatch(
      /does not answer.*public.sessions got the older rows|public.sessions got the older rows.*does not answer/s,
    )
    expect(await listIds(staging, 'lost')).toEqual([3, 4, 100])
    await staging.query('insert into sessions (invoice) values (3)', 'lost')
    expect(await listIds(staging, 'lost', 'sessions')).toEqual([1, 3])
  })

  it('recover stops at a database that is gone or has shrunk, and takes the dumps that it offers', async () => {
    await site.kill()
    const server = await startEmptyServer()
    const { text } = await recover(server)
    expect(text).toMatch(/Nothing was restored.*billing was dropped or renamed; shop shrank/s)
    expect(await server.query(`select from pg_database where datname = 'orders'`)).toEqual([])

    const offered = /other databases, add (.*)/.exec(text)?.[1]?.split(' ') ?? []
    const { text: second, into } = await recover(server, ...offered)
    expect(await listIds(server, 'orders').catch(() => second)).toEqual([3, 4, 100])
    expect(await listIds(server, 'shop')).toHaveLength(5000)
    const config = await readFile(join(into, 'holdfast.yaml'), 'utf8')
    expect(config, second).not.toContain('awaitingRecovery')
    expect(parse(config).sources[SOURCE].connection).toContain(String(server.port))
  })

  it('recover replays nothing if the new server does not answer', async () => {
    const { text } = await recover(site.cluster, '--time', beforeAttack)
    expect(text).toContain('orders: FAILED')
    expect(text).not.toContain('whole-server: recover ')
  })

  it('recover brings all databases to a time with one replay, and one more for a database that was dropped', async () => {
    const server = await startEmptyServer()
    const { text, into } = await recover(server, '--time', beforeAttack)
    expect(await listIds(server, 'orders').catch(() => text)).toEqual([3, 100])
    expect(await listIds(server, 'shop')).toHaveLength(5002)
    expect(await listIds(server, 'billing')).toEqual([1, 2])
    expect(text.match(/(?<=whole-server: recover ).*/g)).toEqual(['billing', 'orders and shop'])

    const again = await recover(server, '--time', beforeAttack, '--into', into)
    expect([again.code, again.text]).toEqual([3, expect.stringContaining('Nothing was restored from the requested')])
  })
})
