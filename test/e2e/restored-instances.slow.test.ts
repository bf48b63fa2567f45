/**
 * Tests table restores on the command line, and the listing and expiry of restored instances, with a real PostgreSQL,
 * Temporal and worker.
 */
import { existsSync } from 'node:fs'
import { chown, mkdir, readFile, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { afterAll, afterEach, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import {
  listInstanceRecords,
  recordUnfinishedInstance,
  writeInstanceRecord,
  type InstanceRecord,
} from '../../activities/restore/instance-records.ts'
import { startIfWaiting, withRunningInstance } from '../../activities/restore/instance-server.ts'
import { expireInstances } from '../../activities/restore/instances.ts'
import type { AttemptContext } from '../../activities/runtime/heartbeat-context.ts'
import { openRecoveryPoint } from '../../activities/runtime/services.ts'
import { startWorkerProcess } from '../../scripts/quickstart/stack.ts'
import type { OpenSample, SampleSource } from '../../scripts/sources/sample.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type Cluster, createCluster, POSTGRES_BIN, postgresCommand } from '../../scripts/toolbox/postgres.ts'
import { loadConfig } from '../../src/config/load.ts'
import { createSilentContext } from '../../src/core/progress.ts'
import { INSTANCE_RECORD_FILE } from '../../src/driver-kit/scratch-dir.ts'
import { queryRows } from '../../src/postgres/connection/client.ts'
import { checkUnchanged } from '../../src/postgres/instance/instance-use.ts'
import {
  giveToPostgres,
  giveTreeToPostgres,
  startInstance,
  stopInstance,
} from '../../src/postgres/instance/isolated-instance.ts'
import { processesIn, signalAll } from '../../src/util/process/find-processes.ts'
import { run } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { listInstances } from '../../src/temporal/list-instances.ts'
import { createServices, type WiredServices } from '../../workers/services.ts'
import { holdfast } from '../support/cli.ts'
import { connect } from '../support/session.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'

let cluster: Cluster
let stack: SourceStack
let services: WiredServices

const HOSTS = [undefined, 'here']
const cli = (...args: string[]) => holdfast(['--config', stack.configFile, ...args])
const listRecords = () => listInstanceRecords(services, HOSTS)
const expireAfter = (hours: number) => expireInstances(services, HOSTS, Date.now() + hours * 3_600_000)
const findListed = async ({ instance }: { instance: string }) =>
  (await listInstances(stack.client, services.config)).instances.find((listed) => listed.instance === instance)
const findRecord = async (instance: string) =>
  (await listRecords()).find((record) => record.instance === instance) as InstanceRecord
const restore = async (source: string, more: object = {}) =>
  findRecord((await stack.run('restore', { source, recoveryPoint: 'latest', requestedBy: 'ana', ...more })).instance)
const waitFor = (label: string, isDone: () => Promise<boolean> | boolean) =>
  until(isDone, { timeoutMs: 120_000, label })

const openShop: OpenSample = async () => {
  cluster = await createCluster({ dbname: 'shop' })
  await cluster.query(
    `create table invoices (id int primary key); insert into invoices select generate_series(1, 200);
     create table lines (id int primary key, invoice int references invoices on delete cascade) partition by hash (id);
     create table lines_0 partition of lines for values with (modulus 1, remainder 0);
     insert into lines select n, (n + 2) / 3 from generate_series(1, 600) n; create table other as select 1 as n`,
    'shop',
  )
  const config = { connection: cluster.connection('shop') }
  return { driver: 'postgres-logical', config, env: {}, close: () => cluster.destroy() } as unknown as SampleSource
}
const openFiles: OpenSample = async (root) => {
  await writeFile(join(root, 'a.txt'), 'a')
  return { driver: 'files', config: { root, host: 'here' }, env: {}, close: async () => {} } as unknown as SampleSource
}

beforeAll(async () => {
  stack = await openSourceStack({ shop: openShop, files: openFiles })
  services = createServices(await loadConfig(stack.configFile), stack.client)
  for (const source of ['shop', 'files']) await stack.run('backup', { source })
}, 300_000)
afterAll(async () => {
  for (const { source, instance } of await listRecords()) await stack.run('discardInstance', { source, instance })
  await services.close()
  await stack.close()
}, 300_000)

describe('an instance of restored tables', { timeout: 300_000 }, () => {
  let record: InstanceRecord
  const connection = () => record.postgres?.connection ?? ''

  it('has the tables that lost rows by cascade, and a copy-back without them ends as degraded', async () => {
    await cluster.query('delete from invoices where id <= 100', 'shop')
    const { stdout } = await cli('restore', 'shop', '--table', 'invoices', '--all-rows', '--by', 'ana')
    expect(stdout).toMatch(/^public.lines \(with public.invoices\) +600 +300 +300 +unknown /m)
    const [, instance = ''] = /copy-back shop (\S+) --table public.invoices --table public.lines\n/.exec(stdout) ?? []
    record = await findRecord(instance)
    expect(await queryRows(connection(), 'table public.other')).toEqual([])

    const partial = await cli('instance', 'copy-back', 'shop', instance, '--table', 'invoices', '--yes')
    expect(partial.code).toBe(3)
    const [, command = ''] = /related rows: holdfast (.+)/.exec(partial.stdout) ?? []
    expect(await cli(...command.split(' '), '--yes')).toMatchObject({
      code: 0,
      stdout: expect.stringContaining('300 missing rows'),
    })
  })

  it('is listed with its owner, its command and its expiry', async () => {
    const { stdout } = await cli('instance', 'list')
    expect(stdout).toMatch(
      /^shop restore-\w+ on data-\w+@\S+: running, expires in (23 h|1 day)\n {2}restored from \S+ by ana\n {2}tables: public.invoices\n {2}psql "host=/,
    )
  })

  it.skipIf(process.getuid?.() !== 0)('is in use by a client in another network namespace', async () => {
    const args = ['--net', join(POSTGRES_BIN, 'psql'), connection(), '--command=select pg_sleep(600)']
    const client = run({ program: 'unshare', args }, { accept: [2] })
    const sleeping = `from pg_stat_activity where query = 'select pg_sleep(600)'`
    await waitFor('the client', async () => (await queryRows(connection(), `select ${sleeping}`)).length === 1)
    const listed = await findListed(record)
    await Promise.all([client, queryRows(connection(), `select pg_terminate_backend(pid) ${sleeping}`)])
    expect(listed).toMatchObject({ state: 'in use' })
  })

  it('is not removed before it is due, while a client is connected, or while a copy-back is open', async () => {
    await expireAfter(23)
    const client = await connect(connection())
    expect(await findListed(record)).toMatchObject({ state: 'in use', expiresAt: record.expiresAt })
    await expireAfter(25).finally(() => client.end())

    const input = { source: 'shop', instance: record.instance, tables: ['invoices'], requestedBy: 'ana', review: true }
    const copyBack = await stack.client.workflow.start('copyBack', {
      taskQueue: 'holdfast',
      workflowId: 'waiting',
      args: [input],
    })
    const countOpen = async () =>
      (await stack.client.workflow.count(`WorkflowId = 'waiting' AND ExecutionStatus = 'Running'`)).count
    await waitFor('the copy-back to be listed', async () => (await countOpen()) === 1)
    await waitFor(
      'its preview',
      async () => (await copyBack.query<{ decision?: object }>('view')).decision !== undefined,
    )
    await expireAfter(25)
    expect(await findListed(record)).toMatchObject({ expiresAt: record.expiresAt })
    await copyBack.terminate()
    await waitFor('the copy-back to end', async () => (await countOpen()) === 0)
  })

  it('is shown as stopped after its server died, and a worker removes it when it starts', async () => {
    await expireAfter(0)
    await stopInstance({ dataDir: join(record.dir, 'data') })
    await expireAfter(0)
    expect(await findListed(record)).toMatchObject({ state: 'stopped', expiresAt: record.expiresAt })
    expect(
      (await cli('instance', 'copy-back', 'shop', record.instance, '--table', 'invoices', '--yes')).stderr,
    ).toContain('has stopped')
    await writeInstanceRecord({ ...record, expiresAt: new Date(0).toISOString() })
    const worker = await startWorkerProcess(dirname(stack.configFile), stack.configFile, { roles: 'data', env: {} })
    onTestFinished(() => worker.stop())
    await waitFor('the removal', () => !existsSync(record.dir))
  })
})

describe('a preview', { timeout: 300_000 }, () => {
  const preview = (more: object = {}) => restore('shop', { tables: ['invoices'], relatedTables: false, ...more })
  const copyBack = ({ instance }: InstanceRecord, into: string) =>
    cli('instance', 'copy-back', 'shop', instance, '--table', 'invoices', '--into', into, '--yes')
  const discardAll = async () => {
    for (const { source, instance } of await listRecords()) await stack.run('discardInstance', { source, instance })
  }
  beforeAll(() => cluster.query('delete from invoices where id <= 10', 'shop'))
  afterEach(discardAll, 120_000)

  it('has no server, except during a copy-back and after it was kept', async () => {
    const { stdout } = await cli('restore', 'shop', '--table', 'invoices')
    const [hint = '', instance = ''] = /holdfast instance keep shop (\S+)/.exec(stdout) ?? []
    const record = await findRecord(instance)
    const listing = (await cli('instance', 'list')).stdout
    expect(listing).toMatch(new RegExp(`: waiting, expires in .*\n.*\n {2}tables: public.invoices\n.*${hint}`))
    expect(stdout + listing).not.toContain('psql "host=')
    expect(await processesIn(record.dir)).toEqual([])

    await Promise.all([copyBack(record, 'first'), copyBack(record, 'second')])
    expect(await cluster.query('select from first union all select from second', 'shop')).toHaveLength(400)
    expect(await processesIn(record.dir)).toEqual([])
    await expireAfter(0)
    expect(await findListed(record)).toMatchObject({ state: 'waiting', expiresAt: record.expiresAt })

    expect((await cli('instance', 'keep', 'shop', instance)).stdout).toContain(`: ${record.connect}\n`)
    await copyBack(record, 'third')
    await expireAfter(25)
    expect(await queryRows(record.postgres?.connection ?? '', 'table public.invoices')).toHaveLength(200)
  })

  it('keeps its server until the last user is done, and loses a server that a killed worker has left', async () => {
    const record = await preview()
    const use = <T>(body: () => Promise<T>) => withRunningInstance(record.dir, createSilentContext(), body)
    const readRows = () => queryRows(record.postgres?.connection ?? '', 'table public.invoices')
    await use(async () => {
      await use(readRows)
      await expireAfter(25)
      expect(await readRows()).toHaveLength(200)
    })
    expect(await processesIn(record.dir)).toEqual([])

    // The server crashes, and the next user's worker dies without stopping it.
    await use(async () => {
      signalAll(await processesIn(record.dir), 'SIGKILL')
      await waitFor('the crash', async () => (await processesIn(record.dir)).length === 0)
    })
    await startIfWaiting(record)
    expect(await readRows()).toHaveLength(200)
    await expireAfter(0)
    expect(await processesIn(record.dir)).toEqual([])
    await expireAfter(25)
    expect(existsSync(record.dir)).toBe(false)
  })

  it('replaces an earlier preview of the same repair, and no other', async () => {
    const others = [await preview({ requestedBy: 'bo' }), await preview({ where: 'id < 5' })]
    const withServer = await preview({ allRows: true })
    const [earlier, newer] = [await preview(), await preview({ tables: ['public.invoices'] })]
    expect([earlier, newer, withServer, ...others].map(({ dir }) => existsSync(dir))).toEqual([
      false,
      true,
      true,
      true,
      true,
    ])
  })

  it('does not replace a preview that was kept, or on which a copy-back waits', async () => {
    const kept = await preview()
    await stack.run('keepInstance', { source: 'shop', instance: kept.instance, requestedBy: 'ana' })
    const awaited = await preview()
    const input = { source: 'shop', instance: awaited.instance, tables: ['invoices'], requestedBy: 'ana', review: true }
    const waiting = await stack.client.workflow.start('copyBack', {
      taskQueue: 'holdfast',
      workflowId: 'awaited',
      args: [input],
    })
    await waitFor(
      'its preview',
      async () => (await waiting.query<{ decision?: object }>('view')).decision !== undefined,
    )
    expect(await processesIn(awaited.dir)).toEqual([])

    await preview({ allRows: true })
    expect([kept, awaited].map(({ dir }) => existsSync(dir))).toEqual([true, true])
    await waiting.terminate()
  })
})

describe('expiry', { timeout: 300_000 }, () => {
  it('keeps a database after any kind of change, even if its server has stopped since, or if it was started by hand', async () => {
    const { instance, dir, postgres: { connection = '' } = {} } = await restore('shop')
    const dataDir = join(dir, 'data')
    let record = await findRecord(instance)
    const expectKept = async (keptBecause: string) => {
      await expireAfter(25)
      expect(await findListed(record)).toMatchObject({ keptBecause })
    }
    const forgetChanges = async () => {
      record = { ...record, postgres: { connection, nextTransaction: await checkUnchanged(connection) } }
      await writeInstanceRecord(record)
    }
    for (const sql of [
      'truncate public.other',
      'create sequence public.s',
      `select setval('public.s', 5)`,
      'select lo_create(0)',
    ]) {
      await queryRows(connection, sql)
      await expectKept('it was changed after the restore')
      await forgetChanges()
    }
    await queryRows(connection, 'insert into public.other values (2)')
    await stopInstance({ dataDir })
    await expectKept('it may have been changed before its server stopped')

    await startInstance({ dataDir, binDir: POSTGRES_BIN })
    await forgetChanges()
    await queryRows(connection, 'insert into public.other values (3)')
    signalAll(await processesIn(dataDir), 'SIGQUIT')
    await stopInstance({ dataDir })
    await expectKept('it may have been changed before its server stopped')

    const options = `-c listen_addresses=127.0.0.1 -p ${await freePort()} -k ${record.dir}`
    await giveTreeToPostgres(dataDir)
    for (const path of [record.dir, `${dataDir}.log`]) await giveToPostgres(path)
    await run(postgresCommand('pg_ctl', ['start', '-w', '-D', dataDir, '-l', `${dataDir}.log`, '-o', options]))
    await stopInstance({ dataDir })
    await writeInstanceRecord(record)
    await expectKept('it was started outside Holdfast')
  })

  it('removes a stopped database whose last transaction was rolled back after the last check', async () => {
    const { dir, postgres: { connection = '' } = {} } = await restore('shop')
    const client = await connect(connection)
    await client.query('begin; create temporary table comparison (id int)')
    await expireAfter(0)
    await client.query('rollback').finally(() => client.end())
    await stopInstance({ dataDir: join(dir, 'data') })
    await expireAfter(25)
    expect(existsSync(dir)).toBe(false)
  })

  it('removes the server and files of an unfinished restore once its run has ended', async () => {
    const input = { source: 'files', recoveryPoint: 'latest', inPlace: true, requestedBy: 'ana' }
    const open = await stack.client.workflow.start('restore', {
      taskQueue: 'holdfast',
      workflowId: 'unfinished',
      args: [input],
    })
    const countOpen = async () =>
      (await stack.client.workflow.count(`WorkflowId = 'unfinished' AND ExecutionStatus = 'Running'`)).count
    await waitFor('the run to be listed', async () => (await countOpen()) === 1)
    const { recoveryPoint: id, dir: sibling } = (await listRecords()).find(
      ({ source }) => source === 'shop',
    ) as InstanceRecord
    const dir = join(dirname(sibling), 'restore-unfinished')
    const context = { ...createSilentContext(), runId: open.firstExecutionRunId } as AttemptContext
    const { manifest, artifacts } = await openRecoveryPoint(services, { source: 'shop', id }, context.signal)
    const onCreated = () => recordUnfinishedInstance(services, context, { source: 'shop', recoveryPoint: id, dir })
    await (await services.repositoryDriver('shop')).restore(context, manifest, artifacts, { dir, onCreated })
    await expireAfter(25)
    expect([existsSync(dir), await findListed({ instance: 'restore-unfinished' })]).toEqual([true, undefined])
    await open.terminate()
    await waitFor('the run to end', async () => (await countOpen()) === 0)
    await expireAfter(25)
    expect([existsSync(dir), await processesIn(dir)]).toEqual([false, []])
  })

  it('removes files on another host, but neither a kept instance nor a folder that the user chose', async () => {
    const into = join(dirname(stack.configFile), 'mine')
    const [expiring, kept, own] = [await restore('files'), await restore('files'), await restore('files', { into })]
    expect(await findListed(own)).toMatchObject({ host: 'here', state: 'stored', destination: into })
    expect(await cli('instance', 'keep', 'files', kept.instance, '--by', 'bo', '--reason', 'audit')).toMatchObject({
      code: 0,
    })
    await expireAfter(25)
    expect([expiring, kept, own].map(({ dir }) => existsSync(dir))).toEqual([false, true, false])
    expect(await readFile(join(into, 'a.txt'), 'utf8')).toBe('a')
    expect((await cli('instance', 'list', 'files')).stdout).toContain(
      'on here: stored, kept, because bo asked for it: audit',
    )
  })

  it.skipIf(process.getuid?.() !== 0)('ignores a record that another user wrote', async () => {
    const [genuine] = (await listRecords()) as [InstanceRecord]
    const forged = { ...genuine, instance: 'restore-forged', dir: join(dirname(genuine.dir), 'restore-forged') }
    await mkdir(forged.dir)
    await writeInstanceRecord(forged)
    expect(await findRecord(forged.instance)).toBeDefined()
    await chown(join(forged.dir, INSTANCE_RECORD_FILE), 65_534, 65_534)
    expect(await findRecord(forged.instance)).toBeUndefined()
  })

  it('names a host whose worker does not answer', async () => {
    const { sources } = services.config
    const config = {
      ...services.config,
      sources: { ...sources, far: { ...sources['files'], host: 'far' } },
    } as typeof services.config
    const { instances, problems } = await listInstances(stack.client, config)
    expect([instances.length > 0, problems]).toEqual([
      true,
      [expect.stringContaining('the instances on far are unknown')],
    ])
  })
})
