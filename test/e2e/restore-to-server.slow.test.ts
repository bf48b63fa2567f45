/**
 * Follows an administrator who is not a superuser: `init`, a verified backup, a restore in place, and restores to a
 * newer server.
 */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished, vi } from 'vitest'
import { parse, stringify } from 'yaml'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type Cluster, createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import { answer, holdfast, inTerminal, OWN_PROCESS, refusal } from '../support/cli.ts'
import { LOSSY_TYPE_SQL } from '../support/lossy-type.ts'
import { OWNED_ROLES_SQL, OWNED_SCHEMA_SQL } from '../support/owned-schema.ts'
import { postponeInitSchedules } from '../support/postpone-schedules.ts'

const ENTRY = join(import.meta.dirname, '../../workers/holdfast.ts')
const WAIT = { timeout: 240_000, interval: 200 }

let production: Cluster
let staging: Cluster
let home: string
let file: string
let up: ReturnType<typeof spawn> | undefined

const connectionOf = ({ address, port }: Cluster, user: string, host = address) =>
  `host=${host} port=${port} user=${user} dbname=postgres`
const withConfig = (...args: string[]) => ['--config', file, ...args]
const listEmails = async (server: Cluster, database: string) =>
  (await server.query('select distinct email from sales.customers', database)).map(({ email }) => email)
const listDatabases = async () =>
  (await staging.query('select datname from pg_database order by 1')).map(({ datname }) => datname)

/** Runs a restore in a terminal, and confirms its preview. Returns the exit code and the output. */
async function confirmInTerminal(...args: string[]) {
  const terminal = inTerminal(withConfig('restore', 'orders', ...args))
  await expect.poll(terminal.text, WAIT).toMatch(/Type yes|next:/)
  terminal.type('yes\n')
  return { code: await terminal.ended, text: terminal.text() }
}

beforeAll(async () => {
  home = await createAccessibleTempDir('hf-servers-')
  file = join(home, 'holdfast.yaml')
  production = await createCluster()
  await production.query(
    `${OWNED_ROLES_SQL}; create role admin login createdb createrole bypassrls in role app, "Étl", pg_read_all_settings`,
  )
  await production.query('create database orders owner app')
  await production.query(OWNED_SCHEMA_SQL, 'orders')
  await production.query('create database billing owner app')
  await production.query('set role app; create table invoices as select 1 as id', 'billing')
  staging = await createCluster({ version: 18 })
  // Holdfast finds the programs of the newer version there.
  vi.stubEnv('PATH', `${process.env['PATH']}:${staging.binDir}`)
  await staging.query('create role stage_app; create role stage_admin login createdb createrole in role stage_app')
})
afterAll(async () => {
  const ended = up && once(up, 'close')
  up?.kill('SIGTERM')
  await ended
  await Promise.all([production?.destroy(), staging?.destroy()])
  await rm(home, { recursive: true, force: true })
})

describe('an administrator who is not a superuser', { timeout: 400_000 }, () => {
  it('gets a verified backup', async () => {
    expect(await holdfast(withConfig('init', '--connection', connectionOf(production, 'admin')))).toMatchObject({
      code: 0,
    })
    await writeFile(join(home, 'mask.sql'), `update sales.customers set email = 'masked'`)
    const config = parse(await readFile(file, 'utf8'))
    config.temporal.address = `127.0.0.1:${await freePort()}`
    const masked = { roles: { app: 'stage_app' }, sqlFiles: { orders: 'mask.sql' } }
    config.servers = {
      staging: { connection: connectionOf(staging, 'stage_admin'), ...masked },
      alias: { connection: connectionOf(production, 'admin', production.socketDir), ...masked },
      superuser: { connection: connectionOf(staging, 'postgres'), roles: masked.roles },
    }
    const checks = [{ name: 'has orders', sql: 'select count(*) = 50 from sales.orders' }]
    config.sources['all-databases'].allDatabases.settings = { orders: { verify: { checks } } }
    await writeFile(file, stringify(config))
    await postponeInitSchedules(file)
    up = spawn(process.execPath, [ENTRY, ...withConfig('up', '--port', String(await freePort()))], {
      env: { ...process.env, ...OWN_PROCESS },
    })
    let output = ''
    for (const stream of [up.stdout, up.stderr]) stream?.on('data', (chunk) => (output += chunk))
    await expect.poll(() => output, WAIT).toContain('Ctrl-C')
    expect(await holdfast(withConfig('backup', '--all'))).toMatchObject({
      code: 0,
      stdout: expect.stringContaining('(full): passed'),
    })
  })

  it('restores in place', async () => {
    await production.query('delete from sales.customers', 'orders')
    const { code, text } = await confirmInTerminal('--in-place')
    expect(code, text).toBe(0)
    expect(await listEmails(production, 'orders')).toHaveLength(50)
  })

  it('restores a masked copy to a new database without a confirmation', async () => {
    const { code, stdout, stderr } = await holdfast(
      withConfig('restore', 'orders', '--server', 'staging', '--into', 'orders_copy'),
    )
    expect([code, stdout], stdout + stderr).toEqual([0, expect.stringContaining('to orders_copy on staging')])
    expect(await listEmails(staging, 'orders_copy')).toEqual(['masked'])
    expect(
      await staging.query(`select distinct tableowner from pg_tables where schemaname = 'sales'`, 'orders_copy'),
    ).toEqual([{ tableowner: 'stage_app' }])
  })

  it('replaces a copy after a preview, without a backup of the source', async () => {
    await staging.query('create table precious as select 1 as id', 'orders_copy')
    const { code, text } = await confirmInTerminal('--server', 'staging', '--into', 'orders_copy')
    expect([code, text], text).toEqual([
      0,
      expect.stringMatching(/public\.precious.*kept as orders_copy_pre_restore_/s),
    ])
    expect(text).not.toMatch(/safety backup \d/)
  })

  it("treats the source's own database as a restore in place, and does not mask it", async () => {
    const { code, text } = await confirmInTerminal('--server', 'alias', '--into', 'orders')
    expect([code, text], text).toEqual([0, expect.stringMatching(/so this is a restore in place.*safety backup \d/s)])
    expect(await listEmails(production, 'orders')).toHaveLength(50)
  })

  it('refuses the database of another source, an unknown server, and a connection string', async () => {
    const restore = (server: string) =>
      refusal(withConfig('restore', 'orders', '--server', server, '--into', 'billing'))
    expect(await restore('alias')).toMatchObject({
      message: expect.stringContaining('it is the live database of billing'),
    })
    expect(await restore('stagin')).toMatchObject({
      code: 'NOT_FOUND',
      message: expect.stringContaining('staging, alias'),
    })
    expect(JSON.stringify(await restore('postgres://u:a-word@db/'))).not.toContain('a-word')
  })

  it('runs a drill on the server, and drops its database', async () => {
    const databases = await listDatabases()
    const { verdict, checks } = await answer(
      withConfig('drill', 'run', 'orders', '--scope', 'restore', '--server', 'staging'),
    )
    expect([verdict, await listDatabases()]).toEqual(['passed', databases])
    expect(checks).toContainEqual(expect.objectContaining({ name: 'orders: has orders', ok: true }))
  })

  it('restores offline to a connection, and replaces a database only with --confirm', async () => {
    const [repository = ''] = Object.keys(parse(await readFile(file, 'utf8')).repositories)
    const args = withConfig('restore', 'orders', '--offline', '--repository', repository, '--into', 'offline')
    args.push('--server', connectionOf(staging, 'stage_admin'), '--role', '*=stage_app')
    expect(await holdfast(args)).toMatchObject({ code: 0 })
    const { stderr } = await holdfast(args)
    const [, confirm = ''] = /--confirm (\S+)/.exec(stderr) ?? []
    expect(await listEmails(staging, 'offline')).toHaveLength(50)
    await staging.query('create table leftover ()', 'offline')
    expect(await holdfast([...args, '--confirm', confirm])).toMatchObject({ code: 0 })
    expect(await staging.query(`select to_regclass('leftover') as found`, 'offline')).toEqual([{ found: null }])
  })

  it('restores offline to a configured server with its roles and SQL file, and protects the live databases', async () => {
    const offline = (server: string, into: string) =>
      withConfig('restore', 'orders', '--offline', '--server', server, '--into', into)
    expect(await holdfast(offline('staging', 'by_name'))).toMatchObject({ code: 0 })
    expect(await listEmails(staging, 'by_name')).toEqual(['masked'])

    expect(await refusal(offline('stagin', 'by_name'))).toMatchObject({ code: 'NOT_FOUND' })
    expect(await refusal(offline('alias', 'billing'))).toMatchObject({
      message: expect.stringContaining('the live database of billing'),
    })
    const { stderr } = await holdfast(offline('alias', 'orders'))
    const [, confirm = ''] = /--confirm (\S+)/.exec(stderr) ?? []
    expect(stderr).toContain('this is a restore in place')
    expect(await holdfast([...offline('alias', 'orders'), '--confirm', confirm])).toMatchObject({ code: 0 })
    expect(await listEmails(production, 'orders')).toHaveLength(50)
  })

  it('leaves no staged database behind if the SQL file of an offline restore fails', async () => {
    const databases = await listDatabases()
    const original = await readFile(join(home, 'mask.sql'))
    onTestFinished(() => writeFile(join(home, 'mask.sql'), original))
    await writeFile(join(home, 'mask.sql'), 'update nowhere set email = null')
    const failure = await refusal(
      withConfig('restore', 'orders', '--offline', '--server', 'staging', '--into', 'failed'),
    )
    expect([failure.message, await listDatabases()]).toEqual([expect.stringContaining('nowhere'), databases])
  })

  it('gets rows that change in a load only with --accept-difference, and the backup stays unverified', async () => {
    await production.query(
      `${LOSSY_TYPE_SQL}; set role app; create table shapes as select E'\\n\\nprivate'::lossy as outline`,
      'billing',
    )
    await holdfast(withConfig('backup', 'billing'))
    const listPoints = async () => (await answer(withConfig('point', 'list', 'billing')))['points'] as { id: string }[]
    const id =
      (await listPoints())
        .map((point) => point.id)
        .sort()
        .at(-1) ?? ''
    const flag = '--accept-difference public.shapes'
    const explained = { message: expect.stringContaining('column outline'), next: expect.stringContaining(flag) }
    expect(await refusal(withConfig('verify', 'billing', id))).toMatchObject(explained)
    const before = await listPoints()

    for (const mode of [[], ['--offline']]) {
      const database = `shapes_${mode.length}`
      const args = withConfig('restore', 'billing', id, ...mode, '--server', 'superuser', '--into', database)
      const refused = await refusal(args)
      expect(refused).toMatchObject(explained)
      expect(JSON.stringify(refused)).not.toContain('private')
      const { code, stdout, stderr } = await holdfast([...args, ...flag.split(' ')])
      expect([code, stdout + stderr]).toEqual([
        3,
        expect.stringContaining('accepted a difference in table public.shapes'),
      ])
      expect(await staging.query('select count(*)::int from shapes', database)).toEqual([{ count: 1 }])
    }
    expect(await listPoints()).toEqual(before)
  })
})
