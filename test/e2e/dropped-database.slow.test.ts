/** Follows a user of `holdfast up` through a dropped database, typos, and the retirement of a source. */
import { readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { parse, stringify } from 'yaml'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type Cluster, createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import { loadConfig } from '../../src/config/load.ts'
import { createToken } from '../../src/web/tokens.ts'
import { answer, holdfast, refusal } from '../support/cli.ts'
import { postponeInitSchedules } from '../support/postpone-schedules.ts'
import { type RunningUp, startServer } from '../support/up.ts'

let cluster: Cluster
let home: string
let file: string
let up: RunningUp | undefined
let port: number
let token: string

const withConfig = (...args: string[]) => ['--config', file, ...args]
const cli = (...args: string[]) => holdfast(withConfig(...args))
const connectionOf = (user: string, database: string) =>
  `host=${cluster.address} port=${cluster.port} user=${user} dbname=${database}`
const fetchPage = (path: string, init?: RequestInit) =>
  fetch(`http://127.0.0.1:${port}${path}`, { ...init, headers: { authorization: `Bearer ${token}`, ...init?.headers } })
const listPoints = async (source: string) =>
  (await answer<{ points: { id: string; kind: string }[] }>(withConfig('point', 'list', source))).points

const describeDatabase = async (name: string) => [
  await cluster.query(`select pg_get_userbyid(datdba) as owner, encoding, datcollate, datconnlimit,
    array(select a::text from unnest(datacl) a order by 1) as grants,
    (select setconfig from pg_db_role_setting where setdatabase = d.oid) as settings from pg_database d where datname = '${name}'`),
  await cluster.query('select count(*)::int from contacts', name),
]

/** Requests a restore in place, and confirms it. Returns the preview and the result. */
async function restoreInPlace(source: string) {
  const { stdout, stderr } = await cli('restore', source, '--in-place')
  const command = /To confirm: holdfast (.+)/.exec(stdout)?.[1]
  expect(command, stdout + stderr).toBeDefined()
  return { preview: stdout, ...(await cli(...String(command).split(' '))) }
}

beforeAll(async () => {
  home = await createAccessibleTempDir('hf-dropped-')
  file = join(home, 'holdfast.yaml')
  cluster = await createCluster()
  await cluster.query(
    'create role app; create role reader; create role admin login createdb createrole bypassrls in role app, pg_read_all_settings',
  )
  for (const name of ['crm', 'shop']) {
    await cluster.query(
      `create database ${name} owner app template template0 encoding 'LATIN1' locale 'C' connection limit 40`,
    )
    await cluster.query(`alter database ${name} set work_mem = '7MB'; grant create on database ${name} to reader`)
    await cluster.query('set role app; create table contacts as select generate_series(1, 50) as id', name)
  }

  // A superuser restores shop, and an ordinary administrator restores crm.
  expect(await cli('init', '--connection', connectionOf('admin', 'postgres'))).toMatchObject({ code: 0 })
  const config = parse(await readFile(file, 'utf8'))
  const common = { driver: 'postgres-logical', repository: Object.keys(config.repositories)[0], freshness: 'off' }
  config.temporal.address = `127.0.0.1:${await freePort()}`
  config.sources = {
    crm: { ...common, connection: connectionOf('admin', 'crm'), rolePasswords: false },
    shop: { ...common, connection: cluster.connection('shop') },
  }
  config.servers = { main: { connection: cluster.connection('postgres') } }
  await writeFile(file, stringify(config))
  await postponeInitSchedules(file)
  token = await createToken((await loadConfig(file)).access.tokensFile, { name: 'ana', role: 'admin' })
  port = await freePort()
  up = await startServer(withConfig('up', '--port', String(port)))
  await up.waitFor('The first backups are done: 2 sources')
}, 400_000)
afterAll(async () => {
  await up?.stop('SIGTERM')
  await cluster?.destroy()
  await rm(home, { recursive: true, force: true })
})

describe('a dropped database', { timeout: 400_000 }, () => {
  it.each(['crm', 'shop'])('%s is created again with its properties, and without a safety backup', async (name) => {
    const before = await describeDatabase(name)
    await cluster.query(`drop database ${name} with (force)`)
    const { preview, code, stdout, stderr } = await restoreInPlace(name)
    expect(preview).toContain('the database does not exist')
    expect(code, stdout + stderr).toBe(0)
    expect(await describeDatabase(name)).toEqual(before)
    expect((await listPoints(name)).map(({ kind }) => kind)).not.toContain('pre_restore')
  })

  it('is created again without Temporal, which replaces an existing database only after a confirmation', async () => {
    const before = await describeDatabase('crm')
    expect(await refusal(withConfig('restore', 'crm', '--in-place', '--offline'))).toMatchObject({
      code: 'CONFIRM_MISMATCH',
    })
    await cluster.query('drop database crm with (force)')
    const { code, stdout, stderr } = await cli('restore', 'crm', '--in-place', '--offline')
    expect(code, stdout + stderr).toBe(0)
    expect(await describeDatabase('crm')).toEqual(before)
  })

  it('replaces an empty database of another owner, and skips the backup of that database', async () => {
    const before = await describeDatabase('shop')
    await cluster.query('drop database shop with (force)')
    await cluster.query('create database shop')
    await cli('backup', 'shop')
    const { preview } = await restoreInPlace('shop')
    expect(preview).toContain('was not used: it has no tables')
    expect(await describeDatabase('shop')).toEqual(before)
  })

  it('says how to go on if the login may not replace such an empty database', async () => {
    await cluster.query('alter database crm rename to crm_away')
    await cluster.query('create database crm')
    expect((await refusal(withConfig('restore', 'crm', '--in-place'))).next).toContain('created an empty crm, drop it')
  })
})

describe('a typo', { timeout: 400_000 }, () => {
  it.each([
    ['restore shpo', 'did you mean "shop"?'],
    ['backup shpo', 'did you mean "shop"?'],
    ['drill run --scope restore shpo', 'did you mean "shop"?'],
    ['restore shop --server mian --into copy', 'did you mean "main"?'],
    ['restore shop --table public.contcts', 'did you mean "public.contacts"?'],
    ['restore shop 20200101_000000_manual', 'holdfast point list shop'],
    ['verify shop 20200101_000000_manual', 'holdfast point list shop'],
    ['restore shop --into copy', 'add --server NAME'],
    ['restore shop --skip-unrestorable', 'remove the option'],
  ])('in "%s" starts no run', async (command, advice) => {
    const { stderr } = await cli(...command.split(' '))
    expect(stderr).toContain(advice)
    expect(stderr).not.toContain('Started')
  })

  it('in a request to the API starts no run', async () => {
    const body = JSON.stringify({ source: 'shop', recoveryPoint: '20200101_000000_manual' })
    const response = await fetchPage('/api/v1/admin/restore', {
      method: 'POST',
      body,
      headers: { 'content-type': 'application/json' },
    })
    expect([response.status, await response.text()]).toEqual([404, expect.stringContaining('has no recovery point')])
  })

  it('in the configuration blocks only the commands that need the new file', async () => {
    const text = await readFile(file, 'utf8')
    await writeFile(file, `${text}\nsorces: {}\n`)
    try {
      const warning = expect.stringMatching(/the last valid configuration is used.*sorces/s)
      expect(await cli('status')).toMatchObject({
        stdout: expect.stringMatching(/^shop .* \d+ (s|min) /m),
        stderr: warning,
      })
      expect(await cli('point', 'list')).toMatchObject({
        code: 0,
        stdout: expect.stringMatching(/taken \(.*\d\d:\d\d:\d\d/s),
        stderr: warning,
      })
      expect(await cli('verify', 'crm', '--depth', 'list')).toMatchObject({ code: 0, stderr: warning })
      for (const command of ['apply', 'restore crm --in-place --offline'])
        expect(await refusal(withConfig(...command.split(' ')))).toMatchObject({ code: 'CONFIG_INVALID' })
    } finally {
      await writeFile(file, text)
    }
  })
})

describe('a retired source', { timeout: 400_000 }, () => {
  beforeAll(async () => {
    const config = parse(await readFile(file, 'utf8'))
    await writeFile(file, stringify({ ...config, sources: { shop: config.sources.shop } }))
    await up?.waitFor(': 1 source,')
  }, 200_000)

  it('is named by the status, and is not called unknown', async () => {
    for (const command of [['status'], ['point', 'list']])
      expect((await cli(...command)).stdout).toMatch(/^retired .*: crm$/m)
    for (const command of ['backup crm', 'prune crm', 'restore crm --in-place', 'point diff crm'])
      expect((await refusal(withConfig(...command.split(' ')))).message).toContain('crm is retired')
  })

  it('is shown, verified, and restored to a server and to a folder', async () => {
    const commands = [
      'point show crm latest',
      'verify crm',
      'restore crm --server main --into crm_copy',
      `restore crm --offline --into ${home}/crm`,
    ]
    for (const command of commands) {
      const { code, stdout, stderr } = await cli(...command.split(' '))
      expect(code, stdout + stderr).toBe(0)
    }
    expect(await cluster.query('select count(*)::int from contacts', 'crm_copy')).toEqual([{ count: 50 }])
  })

  it('is restored to an instance that can be listed and discarded', async () => {
    const { instance } = await answer<{ instance: string }>(withConfig('restore', 'crm'))
    const listed = await cli('instance', 'list', 'crm')
    expect(await cli('instance', 'discard', 'crm', instance)).toMatchObject({ code: 0 })
    expect(listed.stdout).toContain(instance)
  })

  it('has a page, a restore form and a download', async () => {
    const id = (await listPoints('crm'))[0]?.id
    const read = async (path: string) => (await fetchPage(path)).text()
    await expect.poll(() => read('/'), { timeout: 120_000 }).toMatch(/Retired.*\/sources\/crm/)
    expect(await read('/sources/crm')).toContain(`/sources/crm/restore?point&#61;${id}`)
    const scopes = (await read('/sources/crm/restore')).matchAll(/name="scope" value="([\w-]+)"/g)
    expect([...scopes].map(([, scope]) => scope)).toEqual(['new-instance', 'server'])
    expect(await read(`/api/v1/admin/backups/crm/${id}/download`)).toContain('RESTORE.txt')
  })
})
