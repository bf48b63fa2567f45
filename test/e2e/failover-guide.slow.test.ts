/**
 * Tests docs/failover.md as far as possible on one machine, by passing each code block to the program that it is
 * written for.
 */
import { appendFile, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { readGuideBlock } from '../../scripts/guide-blocks.ts'
import { findProgram } from '../../scripts/toolbox/find.ts'
import {
  type Cluster,
  createCluster,
  OS_USER,
  createPostgresDir,
  createAccessibleTempDir,
} from '../../scripts/toolbox/postgres.ts'
import { backupGrants, fenceGrants, replicationGrants, verifyGrants } from '../../src/monitoring/doctor/grants.ts'
import { parseConfig } from '../../src/config/load.ts'
import { VERSION } from '../../src/core/version.ts'
import { type Client, formatConnection, parseConnection, withClient } from '../../src/postgres/connection/client.ts'
import { readArchiveHealth, checkArchiveHealth } from '../../src/drivers/postgres-physical/archiver-health.ts'
import { run } from '../../src/util/process/run.ts'

const block = (language: string, words: string): string => readGuideBlock('failover.md', language, words)

let cluster: Cluster
let dir: string

beforeAll(async () => {
  dir = await createAccessibleTempDir('holdfast-page-')
  cluster = await createCluster({ dbname: 'shop' })
  await cluster.query('create table orders (id int primary key)', 'shop')
  await cluster.query(block('sql', 'create role repl'), 'shop')
})
afterAll(async () => {
  await cluster?.destroy()
  await rm(dir, { recursive: true, force: true })
})

const as = <T>(role: string, use: (client: Client) => Promise<T>) =>
  withClient(formatConnection(parseConnection(cluster.connection('shop')), { user: role }), {}, use)

test('the SQL block grants the roles everything that doctor requires, and creates the slot', async () => {
  const physical = { physical: true, barrier: false }
  expect(
    await as('holdfast_backup', async (client) => [
      ...(await backupGrants(client, physical)),
      ...(await verifyGrants(client)),
    ]),
  ).toEqual([])
  expect(await as('holdfast_failover', (client) => fenceGrants(client, { canary: true }))).toEqual([])
  expect(await as('holdfast_failover', (client) => replicationGrants(client, 'repl'))).toEqual([])
  expect(await cluster.query('select slot_name from pg_replication_slots', 'shop')).toEqual([
    { slot_name: 'holdfast_west' },
  ])
})

test('holdfast.yaml is valid, and its slot, stanza and roles match the other steps', () => {
  const config = parseConfig(block('yaml', 'failoverGroups'), 'docs/failover.md')
  const group = config.failoverGroups['shop']
  expect(group?.database).toMatchObject({ user: 'holdfast_failover', replicationUser: 'repl', slot: 'holdfast_west' })
  expect(block('ini', 'archive_command')).toContain(
    `--stanza=${(config.sources['shop'] as { stanza: string }).stanza} `,
  )
  expect(block('sh', 'pg_basebackup')).toContain(`-S ${group?.database.slot}`)
})

test('holdfast.yaml is valid with the sources for streaming', () => {
  const sources = /^sources:\n(?: .*\n|\n)+/m
  const text = block('yaml', 'failoverGroups').replace(sources, () => `${block('yaml', 'stream: true')}\n`)
  expect(parseConfig(text, 'docs/failover.md').sources['shop']).toMatchObject({ group: 'shop', wal: { stream: true } })
})

test('the wrapper script runs with an empty environment, and reads its environment file', async () => {
  const root = fileURLToPath(new URL('../..', import.meta.url)).replace(/\/$/, '')
  const text = block('sh', 'cat >/usr/local/bin/holdfast')
    .replaceAll('/usr/local/bin', dir)
    .replaceAll('/etc/holdfast', dir)
    .replaceAll('/opt/holdfast/bin', join(root, 'scripts'))
  await run({ program: 'sh', args: ['-ec', text] })
  const command = (...args: string[]) =>
    run(
      { program: 'env', args: ['-i', 'PATH=/usr/bin:/bin', join(dir, 'holdfast'), ...args], cwd: '/' },
      { accept: [0, 2] },
    )
  expect((await command('--version')).stdout.trim()).toBe(VERSION)
  expect((await command('point', 'list')).stderr).toContain(join(dir, 'holdfast.yaml'))
  await writeFile(join(dir, 'environment'), 'HOLDFAST_CONFIG=/nowhere.yaml\n')
  expect((await command('point', 'list')).stderr).toContain('/nowhere.yaml')
  // The launcher sets the V8 flags.
  expect(text).toContain(`exec ${root}/scripts/holdfast "$@"`)
})

test('PostgreSQL starts with the documented settings, and they pass the archive checks', async () => {
  const conf = join(cluster.dataDir, 'postgresql.conf')
  const before = await readFile(conf)
  await appendFile(conf, block('ini', 'archive_command').replace("listen_addresses = '*'", ''))
  await cluster.stop()
  await cluster.start()
  const checks = checkArchiveHealth(await withClient(cluster.connection('shop'), {}, readArchiveHealth), {
    command: 'unused',
    program: 'pgbackrest',
    rpoSeconds: 300,
  })
  await writeFile(conf, before)
  const ofSettings = checks.filter(({ name }) =>
    ['wal_level', 'archive_mode', 'archive_command', 'archive_timeout'].includes(name),
  )
  expect(ofSettings.map(({ ok }) => ok)).toEqual([true, true, true, true])
})

test('pgBackRest accepts every option in the documented configuration', async () => {
  const file = join(dir, 'pgbackrest.conf')
  const folder = await createPostgresDir(join(dir, 'log'))
  // No S3 server is needed, because pgBackRest warns about unknown options before it connects.
  const local = block('ini', '[shop]')
    .replace(/^(repo1-s3-endpoint)=.*$/m, `$1=127.0.0.1`)
    .replace('[global]', `[global]\nio-timeout=1\nlog-path=${folder}\nlock-path=${folder}`)
  await writeFile(file, local)
  const info = {
    program: findProgram('pgbackrest'),
    args: [`--config=${file}`, '--stanza=shop', 'info'],
    cwd: '/',
    user: OS_USER,
  }
  const { stdout, stderr } = await run(info)
  expect(`${stdout}${stderr}`).toContain('HostConnectError')
  expect(`${stdout}${stderr}`).not.toMatch(/WARN/)
})
