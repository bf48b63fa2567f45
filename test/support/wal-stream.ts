/** Runs a WAL receiver without Temporal. */
import { readdir, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import type { Cluster } from '../../scripts/toolbox/postgres.ts'
import { parseLsn } from '../../src/core/wal/lsns.ts'
import type { StreamedPosition } from '../../src/contract/wal-stream.ts'
import { streamWal } from '../../src/drivers/postgres-physical/basebackup/stream-wal.ts'
import type { WritableWalArchive } from '../../src/repository/wal/push.ts'
import { until } from '../../src/util/concurrency/wait.ts'

export const SLOT = 'holdfast_test'

/** Streams until `stop` is called, and connects again after each failure. */
export function startReceiver(cluster: Cluster, archive: WritableWalArchive) {
  const stopping = new AbortController()
  const { signal } = stopping
  const state: { position?: StreamedPosition; warning?: string; error?: unknown } = {}
  const onStored = (position: StreamedPosition) => Object.assign(state, { position })
  const onSlotChecked = (warning?: string) => Object.assign(state, { warning })
  const running = (async () => {
    do
      await streamWal(
        { connection: cluster.connection() },
        { archive, slot: SLOT, signal, onStored, onSlotChecked },
      ).catch((error: unknown) => Object.assign(state, { error }))
    while (await delay(300, true, { signal }).catch(() => false))
  })()
  return {
    state,
    /** Waits until the archive has all WAL that the server has now. */
    async catchUp() {
      const [row] = await cluster.query('select pg_current_wal_flush_lsn() as lsn')
      const hasAll = () => parseLsn(state.position?.lsn ?? '0/0') >= parseLsn(String(row?.['lsn']))
      await until(hasAll, { timeoutMs: 90_000, label: 'the WAL' }).catch((error) =>
        Promise.reject(state.error ?? error),
      )
    },
    async stop() {
      stopping.abort()
      await running
    },
  }
}

/** Restarts a server on a new timeline, and without its slots, like a promoted standby. */
export async function promoteInPlace(cluster: Cluster): Promise<void> {
  await cluster.stop('immediate')
  const slots = join(cluster.dataDir, 'pg_replslot')
  for (const slot of await readdir(slots)) await rm(join(slots, slot), { recursive: true })
  await writeFile(join(cluster.dataDir, 'standby.signal'), '')
  await cluster.start()
  await cluster.query('select pg_promote()')
}

/** Fills segments and runs checkpoints until the server has invalidated its slot. No receiver may run. */
export async function loseSlot(cluster: Cluster): Promise<void> {
  while ((await cluster.query(`select from pg_replication_slots where wal_status <> 'lost'`)).length > 0) {
    await cluster.query(`select pg_logical_emit_message(false, 'test', ''), pg_switch_wal() from generate_series(1, 8)`)
    await cluster.query('checkpoint')
  }
}
