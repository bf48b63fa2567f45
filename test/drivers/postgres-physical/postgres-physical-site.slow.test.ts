/**
 * Tests that a physical restore in place starts the staged cluster before it stops the live one, and keeps the site's
 * files and links.
 */
import { appendFile, lstat, readdir, readFile, readlink, rename, rm, symlink, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { createCluster, createPostgresDir, OS_USER } from '../../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { DriverRestoreOptions } from '../../../src/driver-kit/job.ts'
import type { StagedDirectory } from '../../../src/driver-kit/directory-swap.ts'
import { giveToPostgres } from '../../../src/postgres/instance/isolated-instance.ts'
import { run } from '../../../src/util/process/run.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { callService, pgService } from '../../support/pg-service.ts'
import { createPhysicalSource, openPhysicalSource, type PhysicalSource } from '../../support/physical.ts'

let source: PhysicalSource
let manifest: Manifest
let dataDir: string
let walDir: string

const open = (config: object = {}) =>
  bindInPlace<StagedDirectory>(
    openPhysicalSource({ ...source.config, ...config }, source.cluster.connection()),
    source.artifacts,
    join(source.root, 'in-place'),
  )
const service = (options?: string) => pgService(dataDir, options)
const value = async (sql: string) => Object.values((await source.cluster.query(sql))[0] ?? {})[0]
const now = async () =>
  String(await value(`select to_char(clock_timestamp() at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"')`))
const read = (name: string) => readFile(join(dataDir, name), 'utf8')
const listLeftovers = async () =>
  (await readdir(dirname(dataDir))).filter((name) => /^(data|wal)\.(?!before-|log$)/.test(name))

async function write(name: string, text: string | Buffer): Promise<void> {
  await writeFile(join(dataDir, name), text, { mode: 0o600 })
  await giveToPostgres(join(dataDir, name))
}

async function restart(options?: string): Promise<void> {
  await callService(service().stop)
  await callService(service(options).start)
}

async function restore(options?: DriverRestoreOptions, point = manifest) {
  const live = open()
  const confirm = await live.fingerprint()
  await live.check(point, confirm, options)
  const { staged, warnings } = await live.stage(point, options)
  expect(warnings).toBeUndefined()
  return live.commit(point, confirm, staged)
}

/** Appends a line to a file of the live server until the test ends. The server does not read it. */
async function breakFile(path: string, line: string): Promise<void> {
  const text = await readFile(path, 'utf8')
  onTestFinished(() => writeFile(path, text))
  await appendFile(path, `${line}\n`)
}

async function expectRefusal(log: RegExp, options?: DriverRestoreOptions): Promise<void> {
  const startedAt = await value('select pg_postmaster_start_time()::text')
  const refusal = { code: 'SOURCE_UNFIT', retryable: false, message: expect.stringMatching(log) }
  await expect(open().stage(manifest, options)).rejects.toMatchObject(refusal)
  expect(await value('select pg_postmaster_start_time()::text')).toBe(startedAt)
  expect(await listLeftovers()).toEqual([])
}

beforeAll(async () => {
  source = await createPhysicalSource({ live: true })
  dataDir = source.cluster.dataDir
  walDir = join(dirname(dataDir), 'wal')
  await source.cluster.stop()
  await rename(join(dataDir, 'pg_wal'), walDir)
  await symlink('../wal', join(dataDir, 'pg_wal'))
  await createPostgresDir(join(dataDir, 'conf.d'))
  await write('conf.d/old.conf', `statement_timeout = '77s'\n`)
  await write('server.crt', 'old certificate')
  await write('retired.key', 'old key')
  // The second path works only in a directory at the depth of the data directory.
  await writeFile(join(dirname(dataDir), 'shared.conf'), '')
  await appendFile(join(dataDir, 'postgresql.conf'), `include_dir 'conf.d'\ninclude '../shared.conf'\n`)
  await callService(service().start)
  await source.cluster.query(`create table orders (note text primary key); insert into orders values ('before')`)
  manifest = await source.take('20260101_000000_full', 'full')
})
afterAll(() => source?.destroy())

describe('the trial start', () => {
  it.each([
    ['a missing library', 'postgresql.conf', `shared_preload_libraries = 'absent'`, /could not access file "absent"/],
    [
      'an invalid setting',
      'conf.d/old.conf',
      `shared_buffers = 'plenty'`,
      /invalid value for parameter "shared_buffers"/,
    ],
    ['an invalid pg_hba.conf', 'pg_hba.conf', 'host all all 10.0.0.0/8 guess', /invalid authentication method "guess"/],
    [
      'an invalid certificate',
      'postgresql.auto.conf',
      'ssl = on',
      /could not load server certificate file "server.crt"/,
    ],
  ])('refuses %s while the live server keeps running, and quotes the log', async (_, file, line, log) => {
    await breakFile(join(dataDir, file), line)
    await expectRefusal(log)
  })

  it('uses the options of the live server, which may name a configuration outside the data directory', async () => {
    const file = join(await createPostgresDir(join(source.root, 'etc')), 'postgresql.conf')
    await writeFile(file, `include '${dataDir}/postgresql.conf'\ndata_directory = '${dataDir}'\n`)
    await restart(`-c config_file=${file}`)
    onTestFinished(() => restart())
    await breakFile(file, `include 'absent.conf'`)
    await expectRefusal(/could not open configuration file ".*etc\/absent.conf"/)
  })

  it('replays to the end of the archive for the target latest', async () => {
    await source.cluster.query(`begin; insert into orders values ('prepared'); prepare transaction 'open'`)
    await source.cluster.query('checkpoint')
    await source.cluster.query(`rollback prepared 'open'`)
    await source.driver.pointInTime.switchWal()
    await breakFile(join(dataDir, 'postgresql.conf'), 'max_prepared_transactions = 0')
    await expectRefusal(/maximum number of prepared transactions reached/, { endOfLog: true })
  })
})

it('quotes the log and does not retry if the server fails after the swap, and rolls back the linked WAL', async () => {
  await source.cluster.query(`insert into orders values ('after')`)
  await breakFile(join(dataDir, 'postgresql.conf'), `unix_socket_directories = '/absent'`)
  const text = await read('postgresql.conf')
  const live = open()
  const { staged } = await live.stage(manifest)
  await expect(live.commit(manifest, await live.fingerprint(), staged)).rejects.toMatchObject({
    retryable: false,
    message: expect.stringContaining('could not create lock file "/absent/'),
  })
  await writeFile(
    join(`${dataDir}.before-${manifest.id}`, 'postgresql.conf'),
    text.replace(`unix_socket_directories = '/absent'`, ''),
  )
  await live.rollback(manifest)
  expect(await value(`select count(*)::int from orders`)).toBe(2)
  expect(await readlink(join(dataDir, 'pg_wal'))).toBe('../wal')
  expect((await readdir(dirname(dataDir))).filter((name) => /^(data|wal)\.(?!log$)/.test(name))).toEqual([])
})

it("keeps the site's files and the link of pg_wal, and reports how they differ from the backup", async () => {
  await rm(join(dataDir, 'conf.d/old.conf'))
  await rm(join(dataDir, 'retired.key'))
  await write('conf.d/new.conf', `lock_timeout = '55s'\n`)
  await createPostgresDir(join(dataDir, 'log'))
  await write('log/large.log', Buffer.alloc(5 << 20))
  await symlink('/etc/hostname', join(dataDir, 'pg_linked.pem'))
  const live = open()
  const { staged } = await live.stage(manifest)
  await write('server.crt', 'renewed during the restore')
  await source.cluster.query(`alter system set work_mem = '9MB'`)
  const { keptAs = '', notes = [], warnings } = await live.commit(manifest, await live.fingerprint(), staged)

  expect(warnings).toBeUndefined()
  expect(await value(`select string_agg(note, ',') from orders`)).toBe('before')
  expect(await read('server.crt')).toBe('renewed during the restore')
  const [certificate, cluster] = [await lstat(join(dataDir, 'server.crt')), await lstat(dataDir)]
  expect([certificate.mode & 0o777, certificate.uid]).toEqual([0o600, cluster.uid])
  const settings = ['lock_timeout', 'statement_timeout', 'work_mem'].map((name) =>
    value(`select reset_val from pg_settings where name = '${name}'`),
  )
  expect(await Promise.all(settings)).toEqual(['55000', '0', '9216'])
  expect(await readdir(dataDir)).not.toContain('retired.key')
  expect((await lstat(join(dataDir, 'log/large.log'))).size).toBe(5 << 20)
  expect(await readlink(join(dataDir, 'pg_linked.pem'))).toBe('/etc/hostname')
  expect(await readlink(join(dataDir, 'pg_wal'))).toBe('../wal')
  const oldWal = await readlink(join(keptAs, 'pg_wal'))
  expect(notes).toEqual(
    expect.arrayContaining([
      expect.stringMatching(/^the site's own files were kept: conf.d, log, .*server.crt$/),
      'of the kept files, these differ from the backup: conf.d, log, pg_linked.pem',
      'these files are only in the backup, and were not restored: retired.key',
      expect.stringContaining(`rm -r ${keptAs} ${oldWal}`),
    ]),
  )
  expect(await listLeftovers()).toEqual([])

  // The old cluster still has its own WAL.
  await callService(service().stop)
  const old = pgService(keptAs, '-c archive_mode=off')
  await callService(old.start)
  const count = await value('select count(*)::int from orders').finally(() => callService(old.stop))
  await callService(service().start)
  expect(count).toBe(2)
})

it.skipIf(OS_USER === undefined)(
  'refuses a mount point in the data directory, and keeps a link to a mount point',
  async (test) => {
    const [inside, outside] = [join(dataDir, 'disk'), join(source.root, 'disk')]
    const mount = async (path: string) => {
      await createPostgresDir(path)
      const { exitCode } = await run({ program: 'mount', args: ['-t', 'tmpfs', 'none', path] }, { accept: [0, 1, 32] })
      if (exitCode !== 0) test.skip()
      await createPostgresDir(path)
    }
    await mount(inside)
    const checking = open().check(manifest, await open().fingerprint())
    await expect(checking.finally(() => run({ program: 'umount', args: [inside] }))).rejects.toMatchObject({
      object: inside,
    })

    await mount(outside)
    const linkWal = async (from: string, to: string) => {
      await callService(service().stop)
      await run({ program: 'cp', args: ['--archive', `${from}/.`, to] })
      await rm(join(dataDir, 'pg_wal'))
      await symlink(to, join(dataDir, 'pg_wal'))
      await callService(service().start)
    }
    onTestFinished(() => linkWal(outside, walDir).finally(() => run({ program: 'umount', args: [outside] })))
    await linkWal(walDir, outside)
    await rm(join(dataDir, 'base/pgsql_tmp'), { recursive: true, force: true })
    await symlink(await createPostgresDir(join(source.root, 'temporary')), join(dataDir, 'base/pgsql_tmp'))
    await restore()
    expect(await readlink(join(dataDir, 'pg_wal'))).toBe(outside)
    expect(await readlink(join(dataDir, 'base/pgsql_tmp'))).toBe(join(source.root, 'temporary'))
    expect((await readdir(outside)).filter((name) => name.startsWith('.'))).toEqual([
      expect.stringMatching(/^\.holdfast\.before-/),
    ])
  },
)

it('restores to a time after CREATE TABLESPACE, for a tablespace that still exists and for a dropped one', async () => {
  const [kept, dropped] = [
    await createPostgresDir(join(source.root, 'kept')),
    await createPostgresDir(join(source.root, 'dropped')),
  ]
  for (const [name, location] of Object.entries({ kept, dropped })) {
    await source.cluster.query(`create tablespace ${name} location '${location}'`)
    await source.cluster.query(`create table in_${name} tablespace ${name} as select generate_series(1, 100) as n`)
  }
  const to = await now()
  await source.cluster.query('delete from in_kept; drop table in_dropped')
  await source.cluster.query('drop tablespace dropped')
  await source.driver.pointInTime.switchWal()
  const { warnings } = await restore({ time: to })
  expect(await value('select (select count(*) from in_kept)::int + (select count(*) from in_dropped)::int')).toBe(200)
  expect(await value(`select pg_tablespace_location(oid) from pg_tablespace where spcname = 'kept'`)).toBe(kept)
  const oid = await value(`select oid from pg_tablespace where spcname = 'dropped'`)
  expect(warnings).toEqual([
    {
      id: 'restored-differently',
      message: expect.stringContaining(`the tablespace ${oid}, which was created after the backup, is now inside`),
    },
  ])
  await source.cluster.query('drop table in_kept, in_dropped')
  for (const name of ['kept', 'dropped']) await source.cluster.query(`drop tablespace ${name}`)
})

it('does not start a restored subscription, and the advice in the result brings back every row', async () => {
  const publisher = await createCluster({ settings: { wal_level: 'logical' } })
  onTestFinished(() => publisher.destroy())
  const table = 'create table feed (n int primary key)'
  await publisher.query(`${table}; create publication feed for table feed`)
  await source.cluster.query(table)
  const point = await source.take('20260102_000000_full', 'full')
  const subscribe = () =>
    source.cluster.query(`create subscription follows connection '${publisher.connection()}' publication feed`)
  const awaitRows = (rows: string) =>
    expect.poll(() => value(`select string_agg(n::text, ',' order by n) from feed`), { timeout: 60_000 }).toBe(rows)
  await subscribe()
  await expect.poll(() => value('select srsubstate from pg_subscription_rel'), { timeout: 60_000 }).toBe('r')
  await publisher.query('insert into feed values (1)')
  await awaitRows('1')
  const to = await now()
  await publisher.query('insert into feed values (2)')
  await awaitRows('1,2')
  await source.driver.pointInTime.switchWal()

  const { notes = [] } = await restore({ time: to }, point)
  expect(await value('select subenabled from pg_subscription')).toBe(false)
  expect(await value(`select count(*)::int from pg_stat_activity where backend_type ~ 'logical replication'`)).toBe(0)
  expect(notes.join()).toMatch(
    /subscriptions are disabled. To resume: restart the server.*drop each subscription, empty its tables/,
  )
  await restart()
  await source.cluster.query('drop subscription follows')
  await source.cluster.query('truncate feed')
  await subscribe()
  await awaitRows('1,2')
})
