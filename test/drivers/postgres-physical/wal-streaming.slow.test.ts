/** Streams the WAL of a real server that archives nothing itself. The tests build on each other. */
import { join } from 'node:path'
import { afterAll, afterEach, beforeAll, expect, it, onTestFinished } from 'vitest'
import { createCluster } from '../../../scripts/toolbox/postgres.ts'
import { loadConfig } from '../../../src/config/load.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { ReplayStopTarget } from '../../../src/driver-kit/job.ts'
import { queryColumn, queryValue } from '../../../src/postgres/connection/client.ts'
import { createFolderStore } from '../../../src/repository/stores/folder/store.ts'
import { listWalFiles } from '../../../src/repository/wal/files.ts'
import { selectSupersededPieces } from '../../../src/repository/wal/pieces.ts'
import type { WritableWalArchive } from '../../../src/repository/wal/push.ts'
import { run } from '../../../src/util/process/run.ts'
import { contextFor } from '../../conformance/driver.ts'
import { type BasebackupSource, createBasebackupSource, listStored } from '../../support/basebackup.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { signer, verifier } from '../../support/catalog.ts'
import { WAIT } from '../../support/up.ts'
import { loseSlot, promoteInPlace, SLOT, startReceiver } from '../../support/wal-stream.ts'

let source: BasebackupSource
let archive: WritableWalArchive
let full: Manifest
const receivers: ReturnType<typeof startReceiver>[] = []

function receive(cluster = source.cluster, into = archive) {
  const receiver = startReceiver(cluster, into)
  receivers.push(receiver)
  return receiver
}
const sql = (text: string) => source.cluster.query(text)
const insert = (id: number) => sql(`insert into orders values (${id})`)
const readWindows = async (...manifests: Manifest[]) => source.driver.pointInTime?.window?.(listStored(...manifests))

async function recover(to: ReplayStopTarget): Promise<unknown[]> {
  const dir = source.scratch()
  const { target } = await source.driver.restore(contextFor(), full, source.artifacts, { dir, to })
  return queryColumn(target.connection, 'select id from public.orders order by id').finally(() =>
    source.driver.destroy({ dir }),
  )
}

beforeAll(async () => {
  source = await createBasebackupSource({
    stream: true,
    settings: { synchronous_standby_names: '*', synchronous_commit: 'local' },
  })
  const { recipients } = (await loadConfig(join(source.root, 'etc/holdfast.yaml'))).encryption
  const store = await createFolderStore(source.store)
  archive = { archive: 'shop', store, signer, verifier, recipients, compressionLevel: 1 }
  await sql('create table orders (id int)')
})
afterEach(() => Promise.all(receivers.splice(0).map(({ stop }) => stop())))
afterAll(() => source?.destroy())

it('creates no slot without a limit, and names the other slots in its advice', async () => {
  await sql(`select pg_create_physical_replication_slot('standby_1')`)
  const receiver = receive()
  await receiver.catchUp()
  expect(receiver.state.warning).toContain('has no limit')
  expect(await sql('select slot_name from pg_replication_slots')).toEqual([{ slot_name: 'standby_1' }])
  expect((await source.driver.preflight(contextFor())).checks.filter(({ ok }) => !ok)).toMatchObject([
    { name: 'max_slot_wal_keep_size', next: expect.stringMatching(/free disk.*every slot.*standby_1/) },
  ])
  await sql(`alter system set max_slot_wal_keep_size = '16MB'`)
  await sql(`select pg_reload_conf(), pg_drop_replication_slot('standby_1')`)
})

it('takes a backup beside two receivers, which never become synchronous, and deletes superseded pieces', async () => {
  const both = [receive(), receive()]
  for (const receiver of both) await receiver.catchUp()
  expect(await sql('select sync_state from pg_stat_replication')).toEqual(both.map(() => ({ sync_state: 'async' })))
  await sql(`alter system set synchronous_standby_names = ''`)
  await sql('select pg_reload_conf()')
  full = await source.take('full')
  expect(full.warnings).toEqual([])
  expect(await sql('select slot_name, active from pg_replication_slots')).toMatchObject([{ slot_name: SLOT }])
  await expect.poll(async () => selectSupersededPieces((await listWalFiles(archive)).files), WAIT).toEqual([])
})

it('recovers to a time and to the end inside a segment that has only pieces, which a shutdown completes', async () => {
  await insert(1)
  await receive().catchUp()
  await insert(2)
  const now = `select to_json(clock_timestamp()) #>> '{}'`
  const time = await queryValue(source.cluster.connection(), now)
  await insert(3)
  await source.cluster.stop()
  await receivers[0]?.stop()
  await source.cluster.start()
  expect(await recover({ time })).toEqual([1, 2])
  expect(await recover({ endOfLog: true })).toEqual([1, 2, 3])
})

it('follows a promotion that happened without a receiver, with no gap and no second history', async () => {
  await insert(4)
  await promoteInPlace(source.cluster)
  await insert(5)
  await receive().catchUp()
  expect((await readWindows(full))?.gaps).toEqual([])
  expect(await recover({ endOfLog: true })).toEqual([1, 2, 3, 4, 5])
})

it('warns if the slot has used half of its limit, also while the store fails', async () => {
  await sql(`select pg_logical_emit_message(false, 'test', ''), pg_switch_wal() from generate_series(1, 10)`)
  const store = { ...archive.store, checkId: () => Promise.reject(new Error('the store is down')) }
  const { state } = receive(source.cluster, { ...archive, store })
  await expect.poll(() => state.warning, WAIT).toContain('reaches max_slot_wal_keep_size')
})

it('splits the window at a gap after the slot was lost, and goes on with a new slot', async () => {
  await loseSlot(source.cluster)
  await insert(6)
  await receive().catchUp()
  await expect(recover({ endOfLog: true, timeline: 2 })).rejects.toMatchObject({ code: 'TARGET_OUT_OF_RANGE' })
  const before = full
  full = await source.take('full')
  const found = await readWindows(before, full)
  expect([found?.gaps.length, found?.windows.filter(({ timeline }) => timeline === 2).length]).toEqual([1, 2])
  expect(await sql('select wal_status from pg_replication_slots')).toEqual([{ wal_status: 'reserved' }])
})

it('keeps the last commits of the old server in a restore in place, and streams the new timeline', async () => {
  const receiver = receive()
  // The trial start reads the open segment, which then grows.
  await sql('create table other ()')
  await receiver.catchUp()
  const live = bindInPlace(source.driver, source.artifacts, source.scratch())
  const confirm = await live.fingerprint()
  const { staged } = await live.stage(full, { endOfLog: true })
  await insert(7)
  expect((await live.commit(full, confirm, staged)).warnings).toBeUndefined()
  expect(await sql('select from orders where id = 7')).toHaveLength(1)
  await insert(8)
  await receiver.catchUp()
  expect(await recover({ endOfLog: true })).toEqual([1, 2, 3, 4, 5, 6, 7, 8])
})

it('refuses the WAL of a data directory that was rolled back, even after it has passed the archive', async () => {
  const cluster = await createCluster()
  onTestFinished(() => cluster.destroy())
  const other = { ...archive, archive: 'other' }
  const whileStopped = async (script: string) => {
    await cluster.stop()
    await run({ program: 'sh', args: ['-ec', script], cwd: cluster.dir })
    await cluster.start()
  }
  await whileStopped('cp -a data snapshot')
  await cluster.query('create table lost as select generate_series(1, 1000)')
  await receive(cluster, other).catchUp()
  await receivers[0]?.stop()
  const stored = await listWalFiles(other)

  await whileStopped('rm -r data; mv snapshot data')
  const { state } = receive(cluster, other)
  await expect.poll(() => String(state.error), WAIT).toContain('but the server is only at')
  await cluster.query('create table other as select generate_series(1, 20000)')
  await expect.poll(() => String(state.error), WAIT).toContain('already has a different file')
  expect(await listWalFiles(other)).toEqual(stored)
})
