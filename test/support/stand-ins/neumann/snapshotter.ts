/** Takes a node's snapshots, one at a time and in the background, and compacts the Raft log afterwards. */
import { setTimeout as pause } from 'node:timers/promises'
import type { Faults } from './faults.ts'
import { Refused } from './errors.ts'
import type { Raft } from './raft.ts'
import { keepSnapshot, nameOf, printSnapshot } from './snapshot.ts'

export class Snapshotter {
  running = false
  failures = 0
  lastOk = true
  lastAt = 0
  private readonly raft: Raft
  private readonly faults: Faults

  constructor(raft: Raft, faults: Faults) {
    this.raft = raft
    this.faults = faults
  }

  /** Starts a snapshot and returns its name. The outcome is reported through /metrics. */
  begin(): { name: string; index: number; term: number } {
    if (this.running) throw new Refused(409, 'a snapshot is in progress')
    const { log, store, state } = this.raft.folder
    const place = { index: store.applied, term: log.termAt(store.applied) ?? 0 }
    if (place.index === 0) throw new Refused(409, 'there is nothing to take a snapshot of')
    // Serialize now, so that concurrent writes are not included.
    const text = printSnapshot(
      { ...place, entries: store.entries, time: store.time, cluster: state.cluster ?? '', members: state.members },
      store.rows,
    )
    this.running = true
    void this.write(text, place)
    return { name: nameOf(place), ...place }
  }

  private async write(text: string, place: { index: number; term: number }): Promise<void> {
    const { folder } = this.raft
    try {
      const { snapshot, snapshotMs } = this.faults.current
      if (snapshot === 'held') await this.faults.nextOrder()
      else await pause(snapshotMs ?? folder.config.raft.snapshot_ms, undefined, { ref: false })
      if (snapshot === 'fails') throw new Error('snapshot failed: input/output error')
      this.faults.checkDisk()
      keepSnapshot(folder.dir, text, place)
      folder.snapshotIndex = place.index
      this.lastAt = Date.now()
      this.lastOk = true
      this.compact()
    } catch (error) {
      this.failures++
      this.lastOk = false
      process.stderr.write(`${(error as Error).message}\n`)
    } finally {
      this.running = false
    }
  }

  /** Starts a snapshot if `snapshot_entries` entries have been applied since the last snapshot. */
  whenDue(): void {
    const { folder } = this.raft
    const since = folder.store.applied - folder.snapshotIndex
    if (!this.running && since >= folder.config.raft.snapshot_entries) this.begin()
  }

  compact(): void {
    const { folder, heldByAll, archived } = this.raft
    const kept = folder.config.wal.archive_command ? archived : Number.POSITIVE_INFINITY
    folder.log.dropThrough(Math.min(folder.snapshotIndex, heldByAll), kept)
  }
}
