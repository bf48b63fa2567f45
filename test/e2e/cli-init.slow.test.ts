/** Tests `holdfast init` against real servers: discovery, the generated files, and login errors. */
import { readFile, rm, stat, writeFile } from 'node:fs/promises'
import { userInfo } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type Cluster, createCluster, createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import { findServer } from '../../src/monitoring/doctor/find-server-and-databases.ts'
import type { DoctorCheck } from '../../src/monitoring/doctor/report.ts'
import { pgEnvironment } from '../../src/postgres/connection/conninfo.ts'
import { run } from '../../src/util/process/run.ts'
import { answer, holdfast, refusal } from '../support/cli.ts'
import type { Warning } from '../../src/core/warnings.ts'
import { warningsOf } from '../support/warnings.ts'

const PASSWORD = `it's a \\secret`
const HBA = [
  'local all postgres trust',
  'local all all peer',
  'host all postgres 127.0.0.0/8 trust',
  'host all all 127.0.0.0/8 scram-sha-256',
]

let cluster: Cluster
let root: string
let config: string
let count = 0
beforeAll(async () => {
  root = await createAccessibleTempDir('holdfast-init-')
  cluster = await createCluster({ dbname: 'orders' })
  await writeFile(join(cluster.dataDir, 'pg_hba.conf'), `${HBA.join('\n')}\n`)
  await cluster.query('select pg_reload_conf()')
  await cluster.query(
    'create table orders (id int primary key); insert into orders select generate_series(1, 100)',
    'orders',
  )
  await cluster.query('create database "Café"')
  await cluster.query(`create role backup login password '${PASSWORD.replaceAll("'", "''")}' in role pg_read_all_data`)
  await cluster.query(`create role app login password 'secret'`)
})
afterAll(async () => {
  await cluster?.destroy()
  await rm(root, { recursive: true, force: true })
})
beforeEach(() => {
  config = join(root, String(count++), 'holdfast.yaml')
})

const url = (user: string, password: string, database = '') =>
  `postgres://${user}:${encodeURIComponent(password)}@127.0.0.1:${cluster.port}/${database}`
const isWritten = () =>
  stat(config).then(
    () => true,
    () => false,
  )

interface Done {
  sources: { source: string; database: string }[]
  passwordFile: string
  server: { version: string; databases: { name: string; bytes: number; leftOut?: string }[] }
}

describe('holdfast init', () => {
  it('writes a working source for each non-empty database, and stores the password in a separate file', async () => {
    const done = await answer<Done>(['init', '--connection', url('backup', PASSWORD), '--config', config])
    expect(done.sources).toEqual([
      { source: 'cafe', database: 'Café' },
      { source: 'orders', database: 'orders' },
    ])
    expect(done.server.databases.map(({ name, leftOut }) => [name, leftOut])).toEqual([
      ['Café', undefined],
      ['orders', undefined],
      ['postgres', 'it is empty'],
    ])
    expect(await readFile(config, 'utf8')).not.toContain('secret"')
    expect((await stat(done.passwordFile)).mode & 0o777).toBe(0o600)
    const checked = ['secrets', 'sources', 'servers'].flatMap((area) => ['--only', area])
    const { checks } = await answer<{ checks: DoctorCheck[] }>(['doctor', ...checked, '--config', config])
    // The role is deliberately not a superuser, which is worth a hint but is no problem.
    expect(checks.filter(({ next }) => next).map(({ name }) => name)).toEqual([
      'server settings',
      'role passwords',
      'server settings',
      'role passwords',
      'restore login',
      'restore login',
    ])
    expect(checks.find(({ area, name }) => area === 'servers' && name === 'versions')?.detail).toMatch(
      /^the server is PostgreSQL 15\.\d+; the programs are 15\.\d+ in \/\S+, found by the server's version$/,
    )
  })

  it('tests the login for restores before it writes anything, and doctor tests it again', async () => {
    const init = (login: string) => [
      'init',
      '--connection',
      url('backup', PASSWORD),
      '--restore-connection',
      login,
      '--config',
      config,
    ]
    expect(await refusal(init('user=app password=wrong'))).toMatchObject({ next: expect.stringContaining('password') })
    expect(await refusal(init('user=app host=elsewhere'))).toMatchObject({
      message: expect.stringContaining('its host differs'),
    })
    expect(await isWritten()).toBe(false)
    const done = await answer<{ server: object; restorePasswordFile: string }>(init(url('app', 'secret', 'postgres')))
    expect(done.server).toMatchObject({ warnings: [{ message: expect.stringContaining('app lacks CREATEDB') }] })
    await writeFile(done.restorePasswordFile, 'wrong')
    const { checks } = await answer<{ checks: DoctorCheck[] }>(['doctor', '--only', 'servers', '--config', config], 3)
    expect(checks.filter(({ ok }) => !ok).map(({ name }) => name)).toEqual(['restore login', 'restore login'])
  })

  it('doctor reports whether the programs enforce require_auth', async () => {
    await answer(['init', '--connection', `${url('backup', PASSWORD)}?require_auth=scram-sha-256`, '--config', config])
    const { stdout } = await holdfast(['doctor', '--all', '--only', 'servers', '--config', config])
    const env = pgEnvironment(`${cluster.connection()} require_auth=md5`)
    const { exitCode } = await run(
      { program: join(cluster.binDir, 'psql'), args: ['-Xc', 'select'], env },
      { accept: [0, 2] },
    )
    expect(stdout).toContain(`${exitCode === 0 ? 'WARN' : 'ok  '} servers orders: libpq:`)
  })

  it('doctor reports a later database without a source, unless it is in ignoreDatabases', async () => {
    await answer(['init', '--one-by-one', '--connection', url('backup', PASSWORD), '--config', config])
    const doctor = (code: number) =>
      answer<{ checks: DoctorCheck[] }>(['doctor', '--only', 'servers', '--config', config], code)
    await cluster.query('create database later')
    await cluster.query('create database orders_pre_restore_20260115_120000')
    try {
      expect((await doctor(3)).checks.filter(({ ok }) => !ok)).toMatchObject([{ detail: 'no source backs up later' }])
      await writeFile(
        config,
        (await readFile(config, 'utf8')).replace(/^( +)driver: postgres-logical/m, '$1ignoreDatabases: [later]\n$&'),
      )
      await doctor(0)
    } finally {
      await cluster.query('drop database later')
      await cluster.query('drop database orders_pre_restore_20260115_120000')
    }
  })

  it('reads the PG environment variables, and includes the postgres database if it is not empty', async () => {
    await cluster.query('create table notes (id int)')
    const env = {
      PGHOST: '127.0.0.1',
      PGPORT: String(cluster.port),
      PGUSER: 'backup',
      PGPASSWORD: PASSWORD,
      PGDATABASE: 'orders',
    }
    const { sources } = await answer<Done>(['init', '--config', config], 0, env).finally(() =>
      cluster.query('drop table notes'),
    )
    expect(sources.map(({ source }) => source)).toEqual(['cafe', 'orders', 'postgres'])
  })

  it('names the missing grant if the role can read nothing, but accepts an explicitly named database', async () => {
    const refused = await refusal(['init', '--connection', url('app', 'secret'), '--config', config])
    expect(refused).toMatchObject({
      code: 'NOT_FOUND',
      next: expect.stringContaining('grant pg_read_all_data to "app"'),
    })
    expect(await isWritten()).toBe(false)
    const done = await answer<Done & { server: { warnings: Warning[] } }>([
      'init',
      '--connection',
      url('app', 'secret', 'orders'),
      '--config',
      config,
    ])
    expect(done.sources).toEqual([{ source: 'orders', database: 'orders' }])
    expect(warningsOf(done.server)).toEqual([expect.stringContaining('app may not read public.orders')])
  })

  it('writes nothing and prints no password if the login fails or the server is unreachable', async () => {
    const wrong = await refusal(['init', '--connection', url('backup', 'hunter2'), '--config', config])
    expect(wrong).toMatchObject({
      code: 'SOURCE_UNREACHABLE',
      exitCode: 8,
      message: expect.stringMatching(/refuses the login.*password/),
    })
    const none = await refusal(
      ['init', '--connection', `postgres://backup@127.0.0.1:${cluster.port}/`, '--config', config],
      { HOME: root },
    )
    expect(none).toMatchObject({ code: 'SOURCE_UNREACHABLE', message: expect.stringContaining('needs a password') })
    const port = await freePort()
    const nobody = await refusal([
      'init',
      '--connection',
      `postgres://backup:hunter2@127.0.0.1:${port}/`,
      '--config',
      config,
    ])
    expect(nobody).toMatchObject({ code: 'SOURCE_UNREACHABLE', message: expect.stringContaining(`127.0.0.1:${port}`) })
    expect(JSON.stringify([wrong, nobody])).not.toContain('hunter2')
    expect(await isWritten()).toBe(false)
  })

  it('keeps the security variables of libpq, with absolute paths', async () => {
    const env = {
      PGSSLCRL: 'root.crl',
      PGCHANNELBINDING: 'disable',
      PGREQUIREAUTH: 'scram-sha-256',
      PGSSLMINPROTOCOLVERSION: 'TLSv1.3',
    }
    const found = await findServer({ connection: `${url('backup', PASSWORD)}?sslmode=disable`, env })
    expect(found?.params).toMatchObject({
      sslcrl: join(process.cwd(), 'root.crl'),
      channel_binding: 'disable',
      require_auth: 'scram-sha-256',
      ssl_min_protocol_version: 'TLSv1.3',
    })
  })

  it.each(Object.entries({ PGSERVICE: 'orders', PGREQUIREPEER: 'postgres', PGGSSENCMODE: 'require' }))(
    'refuses %s by name',
    async (name, value) => {
      await expect(findServer({ connection: url('backup', PASSWORD), env: { [name]: value } })).rejects.toThrow(name)
    },
  )

  it('finds a server by its socket, and prints a working command to create a missing role', async () => {
    const here = { env: {}, socketFolders: [cluster.socketDir] }
    const found = await findServer(here)
    expect(found?.params).toEqual({ host: cluster.socketDir, port: String(cluster.port), user: 'postgres' })

    await writeFile(join(cluster.dataDir, 'pg_hba.conf'), `${HBA.slice(1).join('\n')}\n`)
    await cluster.query('select pg_reload_conf()')
    const refused = await findServer(here).then(
      () => undefined,
      (error: { next: string }) => error.next,
    )
    const sql = /-c '(create role .*)'$/m.exec(refused ?? '')?.[1] ?? ''
    await cluster.query(sql)
    expect((await findServer(here))?.params['user']).toBe(userInfo().username)
  })
})
