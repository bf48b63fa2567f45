/** Opens a node's data directory, at startup and for offline commands. */
import { randomUUID } from 'node:crypto'
import { join } from 'node:path'
import { type Config, readConfig } from './config.ts'
import { Log } from './log.ts'
import { newestSnapshot } from './snapshot.ts'
import { type State, readState, writeState } from './state.ts'
import { Store } from './store.ts'

export const logDir = (dir: string): string => join(dir, 'raft', 'log')

export interface Folder {
  dir: string
  config: Config
  state: State
  log: Log
  store: Store
  /** Index of the newest snapshot. */
  snapshotIndex: number
}

/** Throws if the newest snapshot is corrupt, or any line other than a torn last line. */
export function openFolder(dir: string): Folder {
  const config = readConfig(dir)
  const snapshot = newestSnapshot(dir)
  const { index, term, cluster, members } = snapshot?.header ?? { index: 0, term: 0, cluster: null, members: [] }
  const log = new Log(logDir(dir), { index, term }, config.wal.segment_bytes)
  const store = new Store(dir)
  // The Raft log and the snapshot are authoritative. Reload the store if it is ahead of the log or behind the snapshot.
  if (store.applied > log.last.index || store.applied < index) store.load(snapshot)
  // A directory with only a snapshot has been restored, so it belongs to the snapshot's cluster.
  const state = readState(dir) ?? { cluster, members, term: log.last.term, votedFor: null, paused: false, archived: 0 }
  return { dir, config, state, log, store, snapshotIndex: index }
}

/**
 * Returns whether the stored members match the configuration. If the addresses have changed, the node must be
 * initialized again.
 */
export function hasItsMembers({ config, state }: Folder): boolean {
  return JSON.stringify(state.members) === JSON.stringify(config.cluster.members)
}

/** Initializes a new cluster with this directory's data. */
export function initialize(folder: Folder): void {
  Object.assign(folder.state, { cluster: randomUUID(), members: folder.config.cluster.members })
  writeState(folder.dir, folder.state)
}
