/**
 * Tests `recover` with databases that have no dump, with damaged WAL, and with a database that fails. The tests build on
 * each other.
 */
import { readdir, readFile, rename, rm, writeFile } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { parse } from 'yaml'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type Cluster, createCluster } from '../../scripts/toolbox/postgres.ts'
import { queryColumn, withDatabase } from '../../src/postgres/connection/client.ts'
import { INVENTORIES_ROOT, sourcePrefix } from '../../src/repository/catalog/layout.ts'
import { WAL_ROOT } from '../../src/repository/wal/layout.ts'
import { holdfast } from '../support/cli.ts'
import { type ContinuousInstallation, openContinuous, SOURCE } from '../support/continuous.ts'
import { startServer } from '../support/up.ts'

const DATABASES = ['orders', 'undumped', 'Young One']
const TABLE = 'create table invoices (id int primary key)'
const cleanup = createCleanup()
let site: ContinuousInstallation
let repository: string
/** The data of the piece that has the third of four rounds of commits. */
let thirdPiece: string

const at = (...path: string[]) => join(site.home, ...path)
const listFiles = async (prefix: string) =>
  (await readdir(join(repository, prefix), { recursive: true, withFileTypes: true }))
    .flatMap((entry) => (entry.isFile() ? join(entry.parentPath, entry.name) : []))
    .sort()
const listIds = (connection: string, database: string) =>
  queryColumn(withDatabase(connection, database), 'select id from public.invoices order by id').catch(() => undefined)
const listAllIds = (server: Cluster) => Promise.all(DATABASES.map((name) => listIds(server.connection(), name)))

async function run(...args: string[]) {
  const { code, stdout, stderr } = await holdfast(args)
  return { code, stdout, text: stdout + stderr }
}

function recover(folder: string, server: Cluster, ...args: string[]) {
  const options = ['--into', at(folder), '--passphrase-file', at('phrase'), '--server', server.connection()]
  return run('recover', at('kit.age'), ...options, ...args)
}

async function startEmptyServer(): Promise<Cluster> {
  const server = await createCluster({ settings: { max_slot_wal_keep_size: '1GB' } })
  cleanup.add(() => server.destroy())
  return server
}

/** Replaces the content of a file until the test ends. */
async function damageFile(file: string, change: (bytes: Buffer) => Buffer): Promise<void> {
  const intact = await readFile(file)
  const replace = (bytes: Buffer) => rm(file).then(() => writeFile(file, bytes))
  await replace(change(Buffer.from(intact)))
  onTestFinished(() => replace(intact))
}

const truncateFile = (file: string) => damageFile(file, () => Buffer.alloc(0))

/** Changes four bytes of the third piece. */
const damagePiece = () =>
  damageFile(thirdPiece, (bytes) => {
    bytes.writeInt32LE(~bytes.readInt32LE(bytes.length - 8), bytes.length - 8)
    return bytes
  })

beforeAll(async () => {
  site = await openContinuous({ segmentMb: 16 })
  cleanup.add(site.close)
  const create = async (database: string) => {
    await site.cluster.query(`create database "${database}"`)
    await site.cluster.query(TABLE, database)
  }
  await create('undumped')
  await site.install((config) => {
    config.sources['all-databases'].allDatabases = { exclude: ['scratch'] }
    repository = config.repositories.hot.path
  })
  await writeFile(at('phrase'), 'a long passphrase for the test\n')
  await site.cli('keys', 'export', at('kit.age'), '--passphrase-file', at('phrase'))

  const inventories = await listFiles(INVENTORIES_ROOT)
  await create('Young One')
  await create('scratch')
  await site.cluster.query('select pg_switch_wal()')
  for (const id of [1, 2, 3, 4]) {
    const before = await listFiles(WAL_ROOT)
    for (const database of DATABASES) await site.cluster.query(`insert into invoices values (${id})`, database)
    await site.catchUp()
    const isNewPiece = (file: string) =>
      dirname(file).endsWith('.piece') && basename(file) !== 'wal.json' && !before.includes(file)
    if (id === 3) thirdPiece = (await listFiles(WAL_ROOT)).find(isNewPiece) ?? ''
  }
  await site.kill()
  await site.cluster.destroy()

  // The loss came before the first dump of one database, and before the discovery of the other.
  for (const file of await listFiles(INVENTORIES_ROOT)) if (!inventories.includes(file)) await rm(file)
  for (const source of ['undumped', 'young-one'])
    await rm(join(repository, sourcePrefix(source)), { recursive: true, force: true })
}, 600_000)
afterAll(() => cleanup.end(), 180_000)

describe('with a damaged piece of WAL', { timeout: 400_000 }, () => {
  it('recover offers the last intact moment beside the dumps', async () => {
    await damagePiece()
    const server = await startEmptyServer()
    const { text } = await recover('damaged', server)
    expect(text).toMatch(/Nothing was restored.*damaged after \d{4}-.*--point orders=/s)

    const offered = /last intact moment, add (--time \S+)/.exec(text)?.[1]?.split(' ') ?? []
    const second = await recover('damaged', server, ...offered)
    expect(await listAllIds(server), second.text).toEqual(DATABASES.map(() => [1, 2]))
  })

  it('an offline restore offers it too', async () => {
    await damagePiece()
    const server = await startEmptyServer()
    const restore = (into: string, ...args: string[]) =>
      run(
        ...['--config', at('holdfast.yaml'), 'restore', 'orders', '--offline'],
        ...['--server', server.connection(), '--into', into, ...args],
      )
    const { code, text } = await restore('dumped')
    const offered = /last intact moment, .*(--time \S+Z)/.exec(text)?.[1]?.split(' ') ?? []
    expect([code, offered.length], text).toEqual([3, 2])
    const second = await restore('intact', ...offered)
    expect([second.code, await listIds(server.connection(), 'intact')], second.text).toEqual([0, [1, 2]])
  })
})

it('recover offers the last intact moment if the record of the last piece is empty', { timeout: 400_000 }, async () => {
  await truncateFile((await listFiles(WAL_ROOT)).findLast((file) => file.endsWith('.piece/wal.json')) ?? '')
  const server = await startEmptyServer()
  const { text } = await recover('unrecorded', server)
  const offered = /last intact moment, add (--time \S+)/.exec(text)?.[1]?.split(' ') ?? []
  const second = await recover('unrecorded', server, ...offered)
  expect((await listIds(server.connection(), 'orders'))?.slice(0, 3), text + second.text).toEqual([1, 2, 3])
})

it('recover offers the state of the base backup if no later commit is intact', { timeout: 400_000 }, async () => {
  for (const file of (await listFiles(WAL_ROOT)).filter((name) => name.endsWith('.age'))) await truncateFile(file)
  const server = await startEmptyServer()
  const { text } = await recover('unreplayed', server)
  const offered = /last intact moment, add (--time \S+)/.exec(text)?.[1]?.split(' ') ?? []
  const second = await recover('unreplayed', server, ...offered)
  expect(await listIds(server.connection(), 'undumped'), text + second.text).toEqual([])
})

it('recover finds the databases although their inventory is lost', { timeout: 400_000 }, async () => {
  await rename(join(repository, INVENTORIES_ROOT), at('inventories'))
  onTestFinished(() => rename(at('inventories'), join(repository, INVENTORIES_ROOT)))
  const server = await startEmptyServer()
  const { text } = await recover('unlisted', server)
  expect(await listAllIds(server), text).toEqual(DATABASES.map(() => [1, 2, 3, 4]))
  expect(await readFile(at('unlisted', 'holdfast.yaml'), 'utf8'), text).not.toContain('awaitingRecovery')
})

describe('recover', { timeout: 400_000 }, () => {
  let server: Cluster
  let printedTime: string
  const cli = (...args: string[]) => run('--config', at('new', 'holdfast.yaml'), ...args)

  it('restores the databases without a dump, names the excluded one, and streams although one has failed', async () => {
    server = await startEmptyServer()
    await server.query('create database orders')
    await server.query('create table obstacle ()', 'orders')
    const { text } = await recover('new', server, '--to', 'undumped=skip')
    for (const [grant] of text.matchAll(/grant [^;\n]+ to backup/g)) await server.query(grant)
    printedTime = /restored the state of (\S+)/.exec(text)?.[1] ?? ''
    expect.soft(await listAllIds(server), text).toEqual([undefined, undefined, [1, 2, 3, 4]])
    expect.soft(text).toMatch(/orders: FAILED.*\n +next: /)
    expect.soft(text).toMatch(/undumped: skipped\n +next: /)
    expect.soft(text).toMatch(/not restored.*scratch/)

    const { sources } = parse(await readFile(at('new', 'holdfast.yaml'), 'utf8'))
    expect(sources[SOURCE].awaitingRecovery, text).toBeUndefined()
    expect(sources[SOURCE].connection).toContain(String(server.port))
    expect(Object.keys(sources['all-databases'].allDatabases.settings)).toEqual(['orders', 'undumped'])
  })

  it('prints a time that a restore of the server accepts, also once the new cluster has a backup', async () => {
    const up = await startServer(['--config', at('new', 'holdfast.yaml'), 'up', '--port', String(await freePort())])
    cleanup.add(() => up.stop('SIGTERM'))
    await cli('take-over', '--here')
    await expect
      .poll(async () => (await cli('backup', SOURCE)).code, { timeout: 60_000, interval: 1_000 })
      .toBeOneOf([0, 3])

    const { code, stdout, text } = await cli('restore', SOURCE, '--json', '--time', printedTime)
    expect(code, text).toBe(0)
    const { connection, instance } = JSON.parse(stdout)
    expect(await listIds(connection, 'Young One')).toEqual([1, 2, 3, 4])
    await cli('instance', 'discard', SOURCE, instance)

    const later = await cli('restore', SOURCE, '--time', new Date(Date.parse(printedTime) + 1).toISOString())
    expect(later.text).toContain(`--time ${printedTime}`)
    expect(later.text).not.toContain('end-of-log')
  })

  it('advises a backup that leaves out the databases that still wait', async () => {
    const { code, text } = await cli('backup', '--all')
    expect([code, text]).toEqual([3, expect.stringMatching(/young-one:\n.*orders: not backed up/s)])
  })

  it('offers the last intact moment in the workflow of a restore', async () => {
    await damagePiece()
    const { text } = await cli('restore', 'orders', '--time', printedTime)
    const offered = /last intact moment: holdfast (.*--time \S+Z)/.exec(text)?.[1]?.split(' ') ?? [text]
    const { stdout } = await cli(...offered, '--json')
    const { connection, instance } = JSON.parse(stdout)
    expect(await listIds(connection, 'orders')).toEqual([1, 2])
    await cli('instance', 'discard', 'orders', instance)
  })

  it('restores the remaining databases from the lost cluster, and leaves the others alone', async () => {
    await server.query('drop database orders')
    const { text } = await recover('new', server)
    expect(await listAllIds(server), text).toEqual(DATABASES.map(() => [1, 2, 3, 4]))
    expect(text).not.toContain('FAILED')
    expect(await readFile(at('new', 'holdfast.yaml'), 'utf8')).not.toContain('awaitingRecovery')
  })
})
