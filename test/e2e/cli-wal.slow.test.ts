/**
 * Tests `archive_command` and `restore_command` as PostgreSQL runs them: a real server archives its WAL, and a restored
 * server fetches it.
 */
import { randomBytes } from 'node:crypto'
import { copyFile, mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, afterEach, beforeAll, beforeEach, describe, expect, it, onTestFinished } from 'vitest'
import { findProgram } from '../../scripts/toolbox/find.ts'
import { type Cluster, OS_USER, createPostgresDir, createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import { type S3Server, startS3 } from '../../scripts/toolbox/s3.ts'
import { startSsh } from '../../scripts/toolbox/ssh.ts'
import { run } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { makeIdentity } from '../support/age.ts'
import { answer, holdfast, OWN_PROCESS, refusal } from '../support/cli.ts'
import {
  ARCHIVE,
  archiveCommand,
  baseBackup,
  filesBelow,
  giveToPostgres,
  restoreCommand,
  switchWalAndAwaitArchive,
  shippingCluster,
  runAndSignal,
  writeArchiveConfig,
} from '../support/wal-shipping.ts'
import { REPOSITORY_ID_KEY } from '../../src/repository/stores/repository-id.ts'

const MIB = 1024 * 1024

interface ArchiveFixture {
  root: string
  config: string
  stop(): Promise<void>
}

async function onFolder(): Promise<ArchiveFixture & { store: string }> {
  const root = await createAccessibleTempDir('holdfast-ship-')
  const store = join(root, 'store')
  await mkdir(store)
  await giveToPostgres(store)
  return { root, store, config: await writeArchiveConfig(root, { type: 'folder', path: store }), stop: async () => {} }
}

async function onS3(): Promise<ArchiveFixture & { server: S3Server }> {
  const root = await createAccessibleTempDir('holdfast-ship-')
  // With an explicit directory, the certificate still exists after the server stops.
  const server = await startS3({ dir: join(root, 's3') })
  await server.createBucket('backups')
  const secrets = join(root, 'secrets')
  await mkdir(secrets)
  for (const name of ['accessKeyId', 'secretAccessKey'] as const) await writeFile(join(secrets, name), server[name])
  const { endpoint, caFile } = server
  const keys = Object.fromEntries(
    ['accessKeyId', 'secretAccessKey'].map((name) => [name, `\${file:${join(secrets, name)}}`]),
  )
  const config = await writeArchiveConfig(root, { type: 's3', bucket: 'backups', endpoint, caFile, ...keys })
  return { root, server, config, stop: server.stop }
}

async function onSsh(): Promise<ArchiveFixture> {
  const root = await createAccessibleTempDir('holdfast-ship-')
  const { pid: _, stop, ...server } = await startSsh({ dir: join(root, 'etc') })
  const path = join(root, 'store')
  await mkdir(path)
  return { root, config: await writeArchiveConfig(root, { type: 'ssh', path, ...server }), stop }
}

async function waitForPromotion(cluster: Cluster): Promise<void> {
  const isPromoted = async () => (await cluster.query('select pg_is_in_recovery() as yes'))[0]?.['yes'] === false
  await until(isPromoted, { timeoutMs: 120_000, everyMs: 250, label: 'the promotion' })
}

describe('a server that archives its WAL to a folder', () => {
  let place: ArchiveFixture
  let primary: Cluster
  beforeAll(async () => {
    place = await onFolder()
    primary = await shippingCluster(place.root, place.config)
  }, 180_000)
  afterAll(async () => {
    await primary?.destroy()
    await place?.stop()
    if (place) await rm(place.root, { recursive: true, force: true, maxRetries: 5 })
  })

  it('is recovered to a point in time on a new timeline, after WAL older than the base backup was pruned', async () => {
    await primary.query('create table orders (id int primary key); insert into orders select generate_series(1, 100)')
    const copy = await baseBackup(primary, join(place.root, 'copy'), { restore_command: restoreCommand(place.config) })
    await primary.query('insert into orders select generate_series(101, 200)')
    const [now] = await primary.query(
      "select to_char(clock_timestamp() at time zone 'utc', 'YYYY-MM-DD HH24:MI:SS.US') as at",
    )
    await switchWalAndAwaitArchive(primary)
    await primary.query('insert into orders select generate_series(201, 300)')
    const last = await switchWalAndAwaitArchive(primary)
    const [, begins = ''] =
      /\(file ([0-9A-F]{24})\)/.exec(await readFile(join(copy.dataDir, 'backup_label'), 'utf8')) ?? []
    const pruned = await answer(['--config', place.config, 'wal', 'prune', ARCHIVE, begins], 0, OWN_PROCESS)
    expect(pruned).toMatchObject({ files: 1, last: expect.stringMatching(/^0{7}10{15}1$/) })
    try {
      const settings = `recovery_target_time = '${now?.['at']}+00'\nrecovery_target_action = 'promote'\n`
      await writeFile(join(copy.dataDir, 'postgresql.auto.conf'), settings, { flag: 'a' })
      await copy.start()
      await waitForPromotion(copy)
      expect(await copy.query('select count(*)::int as rows, max(id) as last from orders')).toEqual([
        { rows: 200, last: 200 },
      ])
      expect((await filesBelow(join(copy.dataDir, 'pg_wal'))).filter((file) => file.includes('holdfast'))).toEqual([])
      expect(await readFile(join(copy.dataDir, 'pg_wal', '00000002.history'), 'utf8')).toContain('before')
    } finally {
      await copy.stop('immediate')
    }
    const listed = await answer(['--config', place.config, 'wal', 'list', ARCHIVE], 0, OWN_PROCESS)
    expect(listed).toMatchObject({
      segmentBytes: 16 * MIB,
      gaps: [],
      unrecorded: 0,
      timelines: [{ timeline: 1, last }],
    })
    // The backup history file of the base backup.
    expect(listed['others']).toBe(1)
  })
})

it.each([
  ['S3', onS3],
  ['another host over SSH', onSsh],
])('archive_command and restore_command reach %s as the PostgreSQL user; prune and list work too', async (_, open) => {
  const place = await open()
  onTestFinished(async () => {
    await place.stop()
    await rm(place.root, { recursive: true, force: true, maxRetries: 5 })
  })
  const [old, kept, absent] = [
    '000000010000000000000001',
    '000000010000000000000002',
    '000000010000000000000003',
  ] as const
  const dir = await createPostgresDir(join(place.root, 'pg_wal'))
  const segment = randomBytes(16 * MIB)
  await writeFile(join(dir, old), Buffer.alloc(segment.length))
  await writeFile(join(dir, kept), segment)
  const on = (...args: string[]) => ['--config', place.config, ...args]
  const runAsPostgres = (command: string, path: string) =>
    run({ program: 'sh', args: ['-c', command.replace('%f', kept).replace('%p', path)], cwd: dir, user: OS_USER })

  await runAsPostgres(archiveCommand(place.config), kept)
  await answer(on('wal', 'push', ARCHIVE, join(dir, old)))
  expect(await answer(on('wal', 'prune', ARCHIVE, kept))).toMatchObject({ files: 1, last: old })
  const label = join(place.root, `${kept}.00000028.backup`)
  await writeFile(label, 'LABEL: test\n')
  await answer(on('wal', 'push', ARCHIVE, label))
  expect(await answer(on('wal', 'list', ARCHIVE))).toMatchObject({
    segmentBytes: 16 * MIB,
    others: 1,
    gaps: [],
    unrecorded: 0,
    timelines: [{ timeline: 1, first: kept, last: kept }],
  })

  await runAsPostgres(restoreCommand(place.config), 'RECOVERYXLOG')
  expect((await readFile(join(dir, 'RECOVERYXLOG'))).equals(segment)).toBe(true)
  for (const name of [old, absent, '00000002.history'])
    expect(await refusal(on('wal', 'fetch', ARCHIVE, name, join(dir, 'out')))).toMatchObject({
      code: 'NOT_FOUND',
      exitCode: 1,
    })
  expect((await filesBelow(dir)).sort()).toEqual([old, kept, 'RECOVERYXLOG'])
})

describe('a recovery with a corrupt WAL segment', () => {
  let place: Awaited<ReturnType<typeof onFolder>>
  let primary: Cluster
  let copy: Cluster
  let last: string
  beforeAll(async () => {
    place = await onFolder()
    primary = await shippingCluster(place.root, place.config)
    // A hot standby could accept a connection, and so count as started, before it reaches the damaged segment.
    copy = await baseBackup(primary, join(place.root, 'copy'), {
      restore_command: restoreCommand(place.config),
      hot_standby: 'off',
    })
    await primary.query('create table orders (id int primary key); insert into orders select generate_series(1, 100)')
    last = await switchWalAndAwaitArchive(primary)
  }, 180_000)
  afterAll(async () => {
    await primary?.destroy()
    await copy?.destroy()
    if (place) await rm(place.root, { recursive: true, force: true, maxRetries: 5 })
  })

  it('aborts instead of treating the segment as the end of the WAL, and succeeds after a repair', async () => {
    const [data = ''] = (await filesBelow(place.store)).filter(
      (file) => file.includes(`/${last}/`) && file.endsWith('.age'),
    )
    const path = join(place.store, data)
    const whole = await readFile(path)
    const damaged = Buffer.from(whole)
    damaged[whole.length >> 1] = (damaged[whole.length >> 1] ?? 0) ^ 1
    await writeFile(path, damaged)
    await expect(copy.start()).rejects.toThrow('postgres exited')
    const log = await readFile(copy.logFile, 'utf8')
    expect(log).toMatch(
      new RegExp(`FATAL: .*could not restore file "${last}" from archive: child process exited with exit code 207`),
    )
    expect(log).toContain(`INTEGRITY: ${data}`)

    await writeFile(path, whole)
    await writeFile(join(copy.dataDir, 'postgresql.auto.conf'), 'hot_standby = on\n', { flag: 'a' })
    await copy.start()
    await waitForPromotion(copy)
    expect(await copy.query('select count(*)::int as rows from orders')).toEqual([{ rows: 100 }])
  })
})

describe('the WAL commands', () => {
  const NAME = '000000010000000000000003'
  let place: Awaited<ReturnType<typeof onFolder>>
  let file: string
  let out: string
  const on = (...args: string[]) => ['--config', place.config, ...args]
  const push = (path: string) => refusal(on('wal', 'push', ARCHIVE, path))
  const fetch = (name: string, ...more: string[]) => refusal([...on('wal', 'fetch', ARCHIVE, name, out), ...more])
  beforeAll(async () => {
    place = await onFolder()
    file = join(place.root, NAME)
    out = join(place.root, 'out')
    await writeFile(file, randomBytes(MIB))
    expect(await answer(on('wal', 'push', ARCHIVE, file))).toMatchObject({
      name: NAME,
      outcome: 'archived',
      plainBytes: MIB,
    })
  })
  afterAll(() => rm(place.root, { recursive: true, force: true }))

  it('wal push exits with 0 for an identical file, 4 for different content, and at most 125 on errors', async () => {
    expect(await answer(on('wal', 'push', ARCHIVE, file))).toMatchObject({ outcome: 'same' })
    expect(await holdfast(on('wal', 'push', ARCHIVE, file), OWN_PROCESS)).toEqual({ code: 0, stdout: '', stderr: '' })
    const other = join(place.root, 'other')
    await mkdir(other)
    await writeFile(join(other, NAME), randomBytes(MIB))
    expect(await push(join(other, NAME))).toMatchObject({ code: 'STORE_CONFLICT', exitCode: 4 })
    expect(await push(join(place.root, 'none'))).toMatchObject({ code: 'INPUT_INVALID', exitCode: 2 })
    expect(await refusal(on('wal', 'push', 'nope', file))).toMatchObject({ code: 'NOT_FOUND', exitCode: 6 })
  })

  it('wal fetch exits with 0 on success, and with 1 if the file was never archived', async () => {
    expect(await answer(on('wal', 'fetch', ARCHIVE, NAME, out))).toMatchObject({ name: NAME })
    expect((await readFile(out)).equals(await readFile(file))).toBe(true)
    expect(await fetch('000000010000000000000004')).toMatchObject({ code: 'NOT_FOUND', exitCode: 1 })
    expect(await fetch('00000002.history')).toMatchObject({ code: 'NOT_FOUND', exitCode: 1 })
  })

  it('wal fetch exits above 125 for errors in arguments, configuration, archive name, key or store', async () => {
    expect(await refusal(on('wal', 'fetch', ARCHIVE, NAME), OWN_PROCESS)).toMatchObject({
      code: 'INPUT_INVALID',
      exitCode: 202,
    })
    expect(await fetch(NAME, '--nonsense')).toMatchObject({ code: 'INPUT_INVALID', exitCode: 202 })
    expect(await fetch('.hidden')).toMatchObject({ code: 'INPUT_INVALID', exitCode: 202 })
    expect(await refusal(['wal', 'fetch', ARCHIVE, NAME, out, '--config', '/nowhere.yaml'])).toMatchObject({
      exitCode: 202,
    })
    expect(await refusal(on('wal', 'fetch', 'nope', NAME, out))).toMatchObject({ code: 'NOT_FOUND', exitCode: 206 })

    const config = JSON.parse(await readFile(place.config, 'utf8'))
    const changed = async (change: object) => {
      const path = join(place.root, `${randomBytes(4).toString('hex')}.yaml`)
      await writeFile(path, JSON.stringify({ ...config, ...change }))
      return refusal(['--config', path, 'wal', 'fetch', ARCHIVE, NAME, out])
    }
    const other = await makeIdentity(place.root, 'other.txt')
    const wrong = { ...config.encryption, identityFile: other.file }
    expect(await changed({ encryption: wrong })).toMatchObject({ code: 'KEY_WRONG', exitCode: 204 })
    const empty = join(place.root, 'empty')
    await mkdir(empty)
    expect(await changed({ repositories: { hot: { type: 'folder', path: empty } } })).toMatchObject({
      code: 'NOT_FOUND',
      exitCode: 206,
    })
    const gone = { hot: { type: 'folder', path: join(place.root, 'not-mounted') } }
    expect(await changed({ repositories: gone })).toMatchObject({ code: 'NOT_FOUND', exitCode: 206 })
  })

  it('wal push to a folder does not load the Temporal, S3 or PostgreSQL client', async () => {
    const watch = `import { registerHooks } from 'node:module'
      registerHooks({ resolve(name, context, next) { process.stderr.write(name + '\\n'); return next(name, context) } })`
    const preload = `--import=data:text/javascript,${encodeURIComponent(watch)}`
    const { code, stderr } = await holdfast(on('wal', 'push', ARCHIVE, file), { NODE_OPTIONS: preload })
    expect(code).toBe(0)
    const loaded = stderr.split('\n').filter((name) => /^(@|commander|pg|zod)/.test(name))
    expect(loaded).toContain('commander')
    expect(loaded.filter((name) => /^(@temporalio|@aws-sdk|@azure|@google-cloud|pg$)/.test(name))).toEqual([])
  })

  it('wal fetch exits above 125 if the Holdfast installation is incomplete', async () => {
    const broken = join(place.root, 'broken')
    await mkdir(join(broken, 'workers'), { recursive: true })
    await mkdir(join(broken, 'src', 'cli'), { recursive: true })
    const source = new URL('../../', import.meta.url)
    for (const path of ['workers/holdfast.ts', 'src/cli/argv.ts'])
      await copyFile(new URL(path, source), join(broken, path))
    await writeFile(join(broken, 'package.json'), '{"type":"module"}')
    const args = [join(broken, 'workers', 'holdfast.ts'), ...on('wal', 'fetch', ARCHIVE, NAME, out)]
    const { exitCode, stderr } = await run({ program: process.execPath, args }, { accept: [201] })
    expect(exitCode).toBe(201)
    expect(stderr).toContain('ERR_MODULE_NOT_FOUND')
  })
})

it('wal fetch exits with 206 if the bucket is missing; if the store is down, push exits with 8 and fetch with 208', async () => {
  const place = await onS3()
  try {
    const file = join(place.root, '000000010000000000000003')
    await writeFile(file, randomBytes(MIB))
    const on = (...args: string[]) => refusal(['--config', place.config, ...args])
    await place.server.deleteBucket('backups')
    expect(await on('wal', 'fetch', ARCHIVE, '000000010000000000000003', join(place.root, 'out'))).toMatchObject({
      exitCode: 206,
    })
    await place.server.stop()
    const [push, fetch] = await Promise.all([
      on('wal', 'push', ARCHIVE, file),
      on('wal', 'fetch', ARCHIVE, '000000010000000000000003', join(place.root, 'out')),
    ])
    expect(push).toMatchObject({ code: 'STORE_UNREACHABLE', exitCode: 8 })
    expect(fetch).toMatchObject({ code: 'STORE_UNREACHABLE', exitCode: 208 })
  } finally {
    await rm(place.root, { recursive: true, force: true })
  }
})

describe.each([
  ['SIGTERM', 143],
  ['SIGINT', 130],
] as const)('%s during a transfer', (signal, code) => {
  const cancelled = { code, stderr: expect.stringContaining('CANCELLED') }
  let place: Awaited<ReturnType<typeof onFolder>>
  let stalling: Record<string, string>
  beforeEach(async () => {
    place = await onFolder()
    // This stand-in for age never closes its output, so the command cannot finish before the signal.
    const bin = join(place.root, 'bin')
    await mkdir(bin)
    await writeFile(join(bin, 'age'), `#!/bin/sh\n'${findProgram('age')}' "$@" && exec sleep 600\n`, { mode: 0o755 })
    stalling = { PATH: `${bin}:${process.env['PATH']}` }
  })
  afterEach(() => rm(place.root, { recursive: true, force: true }))

  it(`makes wal push exit with ${code} and leave no object`, async () => {
    const file = join(place.root, 'big.log')
    // A file of up to 64 MiB is stored in one request, without parts.
    await writeFile(file, randomBytes(65 * MIB))
    const hasPart = async () => (await filesBelow(place.store)).some((name) => name.includes('part-'))
    expect(
      await runAndSignal(['--config', place.config, 'wal', 'push', ARCHIVE, file], hasPart, signal, stalling),
    ).toMatchObject(cancelled)
    expect(await filesBelow(place.store)).toEqual([REPOSITORY_ID_KEY])
  })

  it(`makes wal fetch exit with ${code} and leave no file`, async () => {
    const [file, to] = [join(place.root, 'small.log'), join(place.root, 'to')]
    await writeFile(file, randomBytes(MIB))
    await answer(['--config', place.config, 'wal', 'push', ARCHIVE, file])
    await mkdir(to)
    const isWriting = async () => (await filesBelow(to)).length > 0
    const fetch = ['--config', place.config, 'wal', 'fetch', ARCHIVE, 'small.log', join(to, 'out')]
    expect(await runAndSignal(fetch, isWriting, signal, stalling)).toMatchObject(cancelled)
    expect(await filesBelow(to)).toEqual([])
  })
})
