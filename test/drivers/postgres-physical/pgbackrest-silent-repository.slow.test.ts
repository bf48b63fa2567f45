/**
 * Tests WAL archiving to two pgBackRest repositories while one of them accepts connections and never answers. The tests
 * build on each other.
 */
import { readFile, stat, writeFile } from 'node:fs/promises'
import { type AddressInfo, createServer } from 'node:net'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { createStanza, writePgbackrestConfig } from '../../../scripts/toolbox/pgbackrest.ts'
import { createPostgresDir, OS_USER } from '../../../scripts/toolbox/postgres.ts'
import { pgbackrestSource } from '../../../src/drivers/postgres-physical/config.ts'
import { createPgbackrestClient } from '../../../src/drivers/postgres-physical/pgbackrest/client.ts'
import { openStanza } from '../../../src/drivers/postgres-physical/pgbackrest/stanza.ts'
import { withRestoreCommand } from '../../../src/drivers/postgres-physical/pgbackrest/wal-transfer.ts'
import { expandCommandTemplate } from '../../../src/failover/archive-status.ts'
import { run } from '../../../src/util/process/run.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import {
  createPhysicalSource,
  openPhysicalSource,
  type PhysicalDriver,
  type PhysicalSource,
  quiet,
  STANZA,
} from '../../support/physical.ts'

const ENTRY = fileURLToPath(new URL('../../../workers/holdfast.ts', import.meta.url))
const silentServer = createServer((socket) => socket.on('error', () => {}).resume())
const files = { east: '', west: '' }
let source: PhysicalSource
let east: PhysicalDriver
let west: PhysicalDriver
let workingEastConfig: string
let missed: string

const stanzaOf = (site: keyof typeof files) => openStanza({ pgbackrestConfig: files[site], stanza: STANZA })
const backUp = (site: keyof typeof files) => stanzaOf(site).backup('full', site, quiet())
const planPruning = () => west.pointInTime.pruneWal({ window: '1s', points: [], dryRun: true })
const checkCommand = async () =>
  (await east.preflight(quiet())).checks.find(({ name }) => name === 'archive_command repositories')

function openDriver(own: keyof typeof files, other: keyof typeof files): PhysicalDriver {
  const replicas = [{ to: other, pgbackrestConfig: files[other] }]
  const config = pgbackrestSource.parse({ ...source.config, repository: own, pgbackrestConfig: files[own], replicas })
  return openPhysicalSource(config, source.cluster.connection())
}

const holdfast = (...args: string[]) =>
  run(
    {
      program: process.execPath,
      args: [ENTRY, 'pgbackrest', ...args, '--stanza', STANZA],
      cwd: source.cluster.dataDir,
      user: OS_USER,
    },
    { accept: Array.from({ length: 126 }, (_, code) => code) },
  )

beforeAll(async () => {
  await new Promise<void>((resolve) => silentServer.listen(0, '127.0.0.1', resolve))
  source = await createPhysicalSource()
  const { root, cluster, configFile } = source
  const pg = { path: cluster.dataDir, port: cluster.port, socketDir: cluster.socketDir }
  files.east = configFile
  files.west = await writePgbackrestConfig({
    dir: join(root, 'west'),
    stanza: STANZA,
    pg,
    repo: { type: 'posix', path: join(root, 'dr') },
  })
  await createStanza(files.west, STANZA)
  workingEastConfig = await readFile(files.east, 'utf8')
  east = openDriver('east', 'west')
  west = openDriver('west', 'east')
})
afterAll(async () => {
  await source?.destroy()
  silentServer.close()
})

test('the preflight asks for an archive_command that uses both repositories', async () => {
  const { ok, next = '' } = (await checkCommand()) ?? {}
  expect(ok).toBe(false)
  await source.cluster.query(
    `alter system ${next.replace('holdfast', `${process.execPath} ${ENTRY}`).replace(' and reload', '')}`,
  )
  await source.cluster.query('select pg_reload_conf()')
  await until(async () => (await checkCommand())?.ok === true, { timeoutMs: 60_000, label: 'the new archive_command' })
  await backUp('east')
  await backUp('west')
})

test('archives to west and fetches from it while east is silent, and prunes nothing', async () => {
  const { port } = silentServer.address() as AddressInfo
  const s3 = {
    type: 's3',
    's3-endpoint': 'localhost',
    'storage-port': port,
    's3-uri-style': 'path',
    's3-bucket': 'b',
    's3-region': 'r',
  }
  const lines = Object.entries({ ...s3, 's3-key': 'k', 's3-key-secret': 's' }).map(
    ([name, value]) => `repo1-${name}=${value}`,
  )
  await writeFile(files.east, workingEastConfig.replace('repo1-type=posix', lines.join('\n')))
  const reading = expect(stanzaOf('east').info()).rejects.toMatchObject({ code: 'STORE_UNREACHABLE' })
  missed = await east.pointInTime.switchWal()
  await reading
  expect(await east.pointInTime.catchUpWal(quiet(), missed)).toEqual([
    { repository: 'east', copied: 0, problem: expect.stringContaining('does not answer') },
    { repository: 'west', copied: 0 },
  ])
  const to = join(await createPostgresDir(join(source.root, 'fetched')), missed)
  const get = (name: string) => holdfast('archive-get', '--file', name, '--to', to, files.east, files.west)
  expect(await get(missed)).toMatchObject({ exitCode: 0 })
  expect((await stat(to)).size).toBe(2 ** 20)
  expect((await get('00000009.history')).stderr).toContain('does not answer')
  await backUp('west')
  expect((await planPruning()).skipReason).toContain('cannot tell whether east has all WAL')
})

test('the restore_command for pg_rewind leaves out the silent repository', async () => {
  const clients = Object.values(files).map((pgbackrestConfig) =>
    createPgbackrestClient({ pgbackrestConfig, stanza: STANZA }),
  )
  const to = join(source.root, 'fetched', 'for-rewind')
  await withRestoreCommand(clients, { pgPath: source.cluster.dataDir }, (command) => {
    expect(command).not.toContain(files.east)
    return run({
      program: 'sh',
      args: ['-c', expandCommandTemplate(command, { f: missed, p: to })],
      cwd: '/',
      user: OS_USER,
    })
  })
  expect((await stat(to)).size).toBe(2 ** 20)
})

test('east catches up after its return, and pruning waits for that', async () => {
  await writeFile(files.east, workingEastConfig)
  const isBehind = async () => /east has missed \d+ WAL segments/.test((await planPruning()).skipReason ?? '')
  await until(isBehind, { timeoutMs: 60_000, everyMs: 500, label: 'east to answer' })
  const last = await east.pointInTime.switchWal()
  expect(await stanzaOf('east').hasWal(missed)).toBe(false)
  expect(await east.pointInTime.catchUpWal(quiet(), last)).toEqual([
    { repository: 'east', copied: expect.any(Number) },
    { repository: 'west', copied: 0 },
  ])
  expect(await east.pointInTime.window()).toMatchObject({ gaps: [], windows: [{ to: { wal: last } }] })
  expect((await planPruning()).skipReason ?? '').not.toContain('east')
})

test('a push fails if one repository has other content under the same name', async () => {
  const path = join(source.root, 'fetched', missed)
  await writeFile(path, (await readFile(path)).fill(1, 2 ** 19))
  const pg = { path: source.cluster.dataDir, port: source.cluster.port, socketDir: source.cluster.socketDir }
  const repo = { type: 'posix', path: join(source.root, 'empty-repo') } as const
  const empty = await writePgbackrestConfig({ dir: join(source.root, 'empty'), stanza: STANZA, pg, repo })
  await createStanza(empty, STANZA)
  const { exitCode, stderr } = await holdfast('archive-push', '--from', path, empty, files.west)
  expect(exitCode).not.toBe(0)
  expect(stderr).toContain('already exists')
})
