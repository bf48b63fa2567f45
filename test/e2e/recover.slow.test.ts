/**
 * Tests how `recover` finds the repositories of a kit, and how it sets up Holdfast's logins. No test needs Temporal.
 */
import { cp, mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it, onTestFinished, vi } from 'vitest'
import { parse, stringify } from 'yaml'
import { freePort } from '../../scripts/toolbox/ports.ts'
import {
  type Cluster,
  createAccessibleTempDir,
  createCluster,
  type PostgresVersion,
} from '../../scripts/toolbox/postgres.ts'
import { startS3 } from '../../scripts/toolbox/s3.ts'
import { encryptKit, openKit } from '../../src/restore/kit/kit-file.ts'
import { loadConfig } from '../../src/config/load.ts'
import { queryValue } from '../../src/postgres/connection/client.ts'
import { listRecipients } from '../../src/repository/key-files.ts'
import { openServices } from '../../workers/services.ts'
import { nextRequest, takePoint } from '../conformance/driver.ts'
import { answer, holdfast, inTerminal } from '../support/cli.ts'

const PASSPHRASE = 'correct horse battery'
let dir: string
const at = (path: string) => join(dir, path)
const OLD = 'old/holdfast.yaml'
const recoverArgs = (...args: string[]) => [
  'recover',
  at('kit.age'),
  '--into',
  at('new'),
  '--passphrase-file',
  at('passphrase'),
  ...args,
]

async function recover(args: string[], env?: Record<string, string>) {
  const { code, stdout, stderr } = await holdfast(recoverArgs(...args), env)
  return { code, output: stdout + stderr }
}

beforeEach(async () => {
  dir = await createAccessibleTempDir('hf-recover-')
  await writeFile(at('passphrase'), PASSPHRASE)
  await answer(['init', '--no-connection', '--config', at(OLD)])
})
afterEach(() => rm(dir, { recursive: true, force: true }))

/** Backs up every source of a configuration. */
async function backUp(file: string): Promise<void> {
  const config = await loadConfig(at(file))
  const services = openServices(config)
  const identity = { file: config.encryption.identityFile ?? '', recipient: listRecipients(config.encryption)[0] ?? '' }
  for (const source of Object.keys(config.sources)) {
    const manifest = await takePoint(
      await services.driver(source),
      { store: await services.store('hot'), identity, source },
      nextRequest(),
    )
    await (await services.catalog('hot')).publishManifest(manifest)
  }
  await services.close()
}

/** Configures the sources, backs them up, and exports the kit. */
async function install(sources: object): Promise<void> {
  const settings = parse(await readFile(at(OLD), 'utf8'))
  settings.temporal.address = `127.0.0.1:${await freePort()}`
  await writeFile(at(OLD), stringify({ ...settings, sources }))
  await backUp(OLD)
  await answer(['--config', at(OLD), 'keys', 'export', at('kit.age'), '--passphrase-file', at('passphrase')])
}

describe('the repository of a kit', () => {
  const target = () => ['--to', `uploads=${at('restored')}`]
  const readRestored = () => readFile(at('restored/a.txt'), 'utf8').catch(() => undefined)
  const move = (url: string, env?: Record<string, string>) =>
    answer(['repository', 'move', 'hot', url, '--no-wait', '--config', at(OLD)], 0, env)

  beforeEach(async () => {
    await mkdir(at('uploads'))
    await writeFile(at('uploads/a.txt'), 'older')
    await install({ uploads: { driver: 'files', root: at('uploads'), repository: 'hot' } })
  })

  it('stops the recovery if it has moved, and can be replaced by the URL of the new store', async () => {
    const s3 = await startS3()
    onTestFinished(() => s3.stop())
    await s3.createBucket('backups')
    const { accessKeyId, secretAccessKey, endpoint, caFile = '' } = s3
    const aws = {
      AWS_ACCESS_KEY_ID: accessKeyId,
      AWS_SECRET_ACCESS_KEY: secretAccessKey,
      AWS_ENDPOINT_URL: endpoint,
      AWS_CA_BUNDLE: caFile,
    }
    await move('s3://backups/moved', aws)
    await writeFile(at('uploads/a.txt'), 'newer')
    await backUp(OLD)
    const stopped = /has moved to s3:\/\/backups\/moved.*newer backups are there/
    expect((await recover(target())).output).toMatch(stopped)
    await cp(at('old/repository'), at('copy'), { recursive: true })
    expect((await recover([...target(), '--repository', `hot=${at('copy')}`])).output).toMatch(stopped)
    await rm(at('copy/holdfast'), { recursive: true })
    expect((await recover(target())).output).toMatch(stopped)
    expect(await readRestored()).toBeUndefined()

    const { output } = await recover([...target(), '--repository', 'hot=s3://backups/moved'], aws)
    expect(await readRestored(), output).toBe('newer')
    // The recovered installation has the credentials and the repository ID.
    await backUp('new/holdfast.yaml')
  })

  it('gives its older backups after the command that the refusal names', async () => {
    await move(`folder:${at('lost')}`)
    const { code, output } = await recover(target())
    expect(code).not.toBe(0)
    await answer(/holdfast (repository attach .*)/.exec(output)?.[1]?.split(' ') ?? [output])
    await recover(target())
    expect(await readRestored()).toBe('older')
  })

  it.each([
    { type: 'azure', account: 'lost', container: 'backups', prefix: 'site/a', accountKey: '$' + '{env:LOST_KEY}' },
    { type: 's3', bucket: 'lost', transitions: [{ after: '30d', storageClass: 'GLACIER' }] },
    { type: 'ssh', host: 'lost.invalid', path: '/backups' },
  ])('can be a folder with a copy of a store of the type $type', async (store) => {
    const kit = await openKit(at('kit.age'), PASSPHRASE)
    const settings = parse(kit.config)
    const { id } = settings.repositories.hot
    settings.repositories.hot = { ...store, id }
    await writeFile(at('kit.age'), await encryptKit({ ...kit, config: stringify(settings) }, PASSPHRASE))
    const path = join(at('copy'), store.prefix ?? '')
    await cp(at('old/repository'), path, { recursive: true })
    const readSettings = async () => parse(await readFile(at('new/holdfast.yaml'), 'utf8')).repositories.hot

    expect((await recover(['--repository', `hot=${at('typo')}`])).output).toContain(
      `Cannot use ${at('typo')} as the repository hot`,
    )
    expect(await readSettings()).toMatchObject({ type: store.type })
    const { output } = await recover([...target(), '--repository', `hot=${at('copy')}`])
    expect(await readRestored(), output).toBe('older')
    expect(await readSettings()).toEqual({ type: 'folder', path, id })
  })
})

describe("Holdfast's logins", () => {
  const PASSWORDS = { backup: 'backup-word', reader: 'reader-word', restore: 'restore-word' }
  const ADMIN_PASSWORD = " it's $" + '{not:a reference} '
  const address = ({ port }: Cluster) => `host=127.0.0.1 port=${port}`
  const login = (user: keyof typeof PASSWORDS) => `user=${user} password=${PASSWORDS[user]}`

  async function createServer(version?: PostgresVersion): Promise<Cluster> {
    const cluster = await createCluster({ version })
    onTestFinished(() => cluster.destroy())
    await writeFile(
      join(cluster.dataDir, 'pg_hba.conf'),
      'local all all trust\nhost all postgres all trust\nhost all all all scram-sha-256\n',
    )
    await cluster.query('select pg_reload_conf()')
    return cluster
  }

  /** Installs two databases of one server. Only the second source has the logins `reader` and `restore`. */
  beforeEach(async () => {
    const old = await createServer()
    await old.query(`create role app; create role restore login superuser password '${PASSWORDS.restore}';
      create role backup login bypassrls password '${PASSWORDS.backup}' in role pg_read_all_data, pg_read_all_settings;
      create role reader login password '${PASSWORDS.reader}' in role pg_read_all_data`)
    for (const database of ['crm', 'shop']) {
      await old.query(`create database ${database} owner app`)
      await old.query('create table item as select 1 id; alter table item owner to app', database)
    }
    const common = { driver: 'postgres-logical', repository: 'hot', rolePasswords: false }
    await install({
      crm: { ...common, connection: `${address(old)} dbname=crm ${login('backup')}` },
      shop: {
        ...common,
        connection: `${address(old)} dbname=shop ${login('reader')}`,
        restore: { connection: login('restore') },
      },
    })
    await old.stop()
  })

  it('get their passwords, even if an earlier run for another source has created their roles', async () => {
    const fresh = await createServer()
    const server = ['--server', `${address(fresh)} user=postgres`]
    const first = await recover([...server, '--to', 'shop=skip'])
    const second = await recover(server)
    for (const user of ['backup', 'reader', 'restore'] as const)
      expect(
        await queryValue(`${address(fresh)} dbname=shop ${login(user)}`, 'select count(*)::int from public.item'),
      ).toBe(1)
    expect(first.output + second.output).not.toMatch(/without a password|cannot log in|cannot back up/)
  })

  it.each([undefined, 18] as const)(
    'work after the printed statements, without a superuser (version %s)',
    async (version) => {
      const fresh = await createServer(version)
      vi.stubEnv('PATH', `${process.env['PATH']}:${fresh.binDir}`)
      onTestFinished(() => void vi.unstubAllEnvs())
      await fresh.query("create role admin login createdb createrole password 'admin-word'")
      const { code, output } = await recover(['--server', `${address(fresh)} user=admin password=admin-word`])
      expect([code, output]).toEqual([3, expect.stringContaining('alter role "restore" superuser;')])
      expect(output).toContain('alter role "backup" bypassrls;')
      expect(output.includes('Holdfast cannot back up crm'), output).toBe(version === 18)
      for (const [, statements = ''] of output.matchAll(/as a superuser: (.*;)$/gm)) await fresh.query(statements)
      await backUp('new/holdfast.yaml')
      expect(await queryValue(`${address(fresh)} dbname=shop ${login('restore')}`, 'show is_superuser')).toBe('on')
    },
  )

  it("are tested after a terminal asked for the server's password, and an existing role keeps its password", async () => {
    const fresh = await createServer()
    await fresh.query(
      `create role admin login superuser password $$${ADMIN_PASSWORD}$$; create role restore login password 'other'`,
    )
    const terminal = inTerminal(recoverArgs('--to', `shop=${address(fresh)} user=admin`))
    const conversation = {
      'Where should crm go?': `${address(fresh)} user=admin`,
      'Password for admin@': 'wrong',
      'The server refused that password': ADMIN_PASSWORD,
    }
    for (const [question, text] of Object.entries(conversation)) {
      await expect.poll(terminal.text).toContain(question)
      terminal.type(`${text}\r`)
    }
    await terminal.ended
    expect(terminal.text()).toMatch(
      /crm: restored.*shop: restored.*cannot log in with sources.shop.restore.connection/s,
    )
    expect(terminal.text() + (await readFile(at('new/holdfast.yaml'), 'utf8'))).not.toContain('a reference}')
    expect(await queryValue(`${address(fresh)} dbname=shop user=restore password=other`, 'select 1')).toBe(1)
  })
})

it('prints the option that goes on without an object that the server rejects, and then restores the rows and the login', async () => {
  const [old, fresh] = [await createCluster({ dbname: 'shop' }), await createCluster()]
  onTestFinished(async () => void (await Promise.all([old.destroy(), fresh.destroy()])))
  await old.query(
    `create role app; alter database shop owner to app;
     create function quiet() returns int language sql set log_min_messages = fatal as 'select 1'; alter function quiet owner to app;
     create table item (id int default quiet()); insert into item values (7); alter table item owner to app;
     create role backup login bypassrls in role pg_read_all_data; grant select on item to backup`,
    'shop',
  )
  await install({
    shop: {
      driver: 'postgres-logical',
      repository: 'hot',
      rolePasswords: false,
      connection: `host=127.0.0.1 port=${old.port} dbname=shop user=backup`,
    },
  })
  await fresh.query('create role admin login createdb createrole')
  const server = ['--server', `host=127.0.0.1 port=${fresh.port} user=admin`]
  const refused = await recover(server)
  expect(refused.output).toMatch(/FAILED.*function public\.quiet.*--skip-unrestorable/s)
  const { code, output } = await recover([...server, '--skip-unrestorable'])
  expect([code, await fresh.query('table item', 'shop')], output).toEqual([3, [{ id: 7 }]])
  expect(output).toContain('lacks these objects: function public.quiet()')
  expect(await queryValue(`host=127.0.0.1 port=${fresh.port} dbname=shop user=backup`, 'table public.item')).toBe(7)
  expect(output).toContain('alter role "backup" bypassrls;')
})

it('accepts the option --role that it advises, and a superuser completes the login of a failed attempt', async () => {
  const [old, fresh] = [await createCluster({ dbname: 'shop' }), await createCluster()]
  onTestFinished(async () => void (await Promise.all([old.destroy(), fresh.destroy()])))
  await old.query(
    `create role app; alter database shop owner to app; create table item as select 7 as id; alter table item owner to app;
     create function magnitude(int) returns int language internal as 'int4abs'; alter function magnitude owner to app;
     alter table item alter id set default magnitude(1); create table of_postgres (); create function one() returns int language sql security definer as 'select 1';
     create role backup login in role pg_read_all_data; grant select on item to backup`,
    'shop',
  )
  const connect = ({ port }: { port: number }, user: string) => `host=127.0.0.1 port=${port} user=${user}`
  const connection = `${connect(old, 'backup')} dbname=shop`
  await install({ shop: { driver: 'postgres-logical', repository: 'hot', rolePasswords: false, connection } })
  await fresh.query('create role admin login createdb createrole')

  const asAdmin = ['--server', connect(fresh, 'admin')]
  expect((await recover(asAdmin)).output).toContain('--role postgres=admin')
  expect((await recover([...asAdmin, '--role', 'postgres=admin'])).output).toContain('permission denied for language')
  await recover(['--server', connect(fresh, 'postgres')])
  expect(await queryValue(`${connect(fresh, 'backup')} dbname=shop`, 'table public.item')).toBe(7)
})
