/** Tests the probe that finds what will break the next base backup or a replay, on a real server. */
import { mkdir, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import { createPostgresDir } from '../../../scripts/toolbox/postgres.ts'
import { loadConfig } from '../../../src/config/load.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { basebackupSource, type PhysicalSourceConfig } from '../../../src/drivers/postgres-physical/config.ts'
import { findServerProblems } from '../../../src/drivers/postgres-physical/server-problems.ts'
import { formatConnection, parseConnection } from '../../../src/postgres/connection/client.ts'
import { createFolderStore } from '../../../src/repository/stores/folder/store.ts'
import { type BasebackupSource, createBasebackupSource } from '../../support/basebackup.ts'
import { signer, verifier } from '../../support/catalog.ts'
import { WAIT } from '../../support/up.ts'
import { buildWalLibrary } from '../../support/wal-library.ts'
import { SLOT, startReceiver } from '../../support/wal-stream.ts'

let source: BasebackupSource
const sql = (text: string) => source.cluster.query(text)

async function receive() {
  const { recipients } = (await loadConfig(join(source.root, 'etc/holdfast.yaml'))).encryption
  const store = await createFolderStore(source.store)
  const receiver = startReceiver(source.cluster, {
    archive: 'shop',
    store,
    signer,
    verifier,
    recipients,
    compressionLevel: 1,
  })
  onTestFinished(receiver.stop)
  await receiver.catchUp()
  return receiver
}

type ProbeOptions = { newest?: Manifest; ownSlots?: string[]; engine?: string; binDir?: string }

/** Probes as the role `backup`, which cannot see the positions of another role's receiver. */
function probe({ newest, ownSlots = [SLOT], ...settings }: ProbeOptions = {}) {
  const base = { driver: 'postgres-physical', engine: 'basebackup', connection: 'unused', repository: 'hot' }
  const config = { ...basebackupSource.parse({ ...base, wal: { archive: 'shop' } }), ...settings }
  const connection = formatConnection({ ...parseConnection(source.cluster.connection()), user: 'backup' })
  return findServerProblems(
    { source: 'shop', config: config as PhysicalSourceConfig, connection },
    { signal: AbortSignal.timeout(60_000), ownSlots, readNewestBackup: async () => newest },
  )
}

beforeAll(async () => {
  const settings = { max_slot_wal_keep_size: '64MB', max_wal_senders: '3' }
  source = await createBasebackupSource({ stream: true, settings })
  await sql('create role backup login replication; grant execute on function pg_switch_wal() to backup')
})
afterAll(() => source?.destroy())

it('names a slot that stands still, but not one with a receiver, nor its own, nor that of another tool', async () => {
  const receiver = await receive()
  await sql(
    `select pg_create_physical_replication_slot(name, true) from unnest('{holdfast_lost,standby_1}'::name[]) name`,
  )
  await sql('create table grown (); select pg_switch_wal(); checkpoint')
  expect(await probe({ ownSlots: [] })).toMatchObject([
    { kind: 'slot', next: expect.stringMatching(/another installation.*pg_drop_replication_slot\('holdfast_lost'\)/) },
  ])
  await receiver.stop()
  expect(await probe({ ownSlots: [SLOT, 'holdfast_lost'] })).toEqual([])
  expect(await sql('select pg_drop_replication_slot(slot_name) from pg_replication_slots')).toHaveLength(3)
})

it.each([
  ['replication', 'alter role backup noreplication', 'alter role backup replication'],
  ['login', 'alter role backup nologin', 'alter role backup login'],
  [
    'privilege on pg_switch_wal()',
    'revoke execute on function pg_switch_wal() from backup',
    'grant execute on function pg_switch_wal() to backup',
  ],
  [
    'sizes',
    'create database closed template postgres; revoke connect on database closed from public',
    'drop database closed',
  ],
])('reports the lost right: %s', async (name, change, undo) => {
  for (const statement of change.split(';')) await sql(statement)
  expect(await probe().finally(() => sql(undo))).toMatchObject([{ kind: 'backup', name }])
})

it('reports a tablespace, unless pgBackRest takes the backups', async () => {
  await sql(`create tablespace fast location '${await createPostgresDir(join(source.root, 'fast'))}'`)
  expect(await probe()).toMatchObject([{ kind: 'backup', name: 'tablespaces' }])
  expect(await probe({ engine: 'pgbackrest' })).toEqual([])
  await sql('drop tablespace fast')
})

it('reports a pg_hba.conf that refuses new replication connections', async () => {
  const file = join(source.cluster.dataDir, 'pg_hba.conf')
  const hba = await readFile(file, 'utf8')
  const load = (text: string) => writeFile(file, text).then(() => sql('select pg_reload_conf()'))
  await load(hba.replaceAll(/^\w+ +replication.*/gm, ''))
  await expect.poll(() => probe(), WAIT).toMatchObject([{ kind: 'backup', name: 'pg_hba.conf' }])
  await load(hba)
  await expect.poll(() => probe(), WAIT).toEqual([])
})

it('reports that no WAL sender is left for pg_basebackup', async () => {
  for (let count = 0; count < 3; count++) await receive()
  expect(await probe()).toMatchObject([{ kind: 'backup', name: 'free WAL sender' }])
})

it('reports a library with WAL records until the role, the worker and the base backup all know it', async () => {
  const prefix = join(source.root, 'worker')
  await mkdir(join(prefix, 'lib'), { recursive: true })
  await writeFile(join(prefix, 'lib/plpgsql.so'), '')
  await receive()
  const before = await source.take('full')
  const library = await buildWalLibrary(join(prefix, 'lib'), Number.parseInt(before.versions['postgresql'] ?? '', 10))
  await sql(`alter system set shared_preload_libraries = '${library}'`)
  await source.cluster.stop()
  await source.cluster.start()

  expect(await probe({ newest: before })).toMatchObject([{ kind: 'replay', next: expect.stringContaining('grant') }])
  await sql('grant pg_read_all_settings to backup')
  expect(await probe({ newest: before })).toMatchObject([
    { kind: 'replay', detail: expect.stringContaining('the worker lacks sample_wal') },
    { kind: 'baseOutdated', detail: expect.stringContaining('sample_records') },
  ])
  const installed = { binDir: join(prefix, 'bin') }
  expect(await probe({ ...installed, newest: before })).toMatchObject([{ kind: 'baseOutdated' }])
  expect(await probe({ ...installed, newest: await source.take('full') })).toEqual([])
})
