/**
 * Remembers in the recovered folder what a later run of `recover` must know. The repository may be read-only, and in a
 * rehearsal it belongs to the original installation.
 */
import { readFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { ignoreErrno } from '../../core/errors.ts'
import type { InventoryEntry } from '../../repository/catalog/database-inventory.ts'
import { writeDurably } from '../../util/filesystem/durable-files.ts'
import type { RecoveredConfig } from './unpack.ts'

/** The state of all runs of `recover` in one folder. */
export interface RecoveryState {
  /** The time (ISO 8601) at which a run first began to restore. A cluster without an earlier backup is the new server. */
  startedAt?: string
  /** The databases that a replay has found beyond the inventory, for each server source that was searched. */
  found: Record<string, InventoryEntry[]>
}

const getPath = ({ file }: RecoveredConfig): string => join(dirname(file), '.recovery.json')

/** Returns the saved state, or the state of a first run. */
export async function readRecoveryState(recovered: RecoveredConfig): Promise<RecoveryState> {
  const text = await readFile(getPath(recovered), 'utf8').catch(ignoreErrno('ENOENT'))
  return text === undefined ? { found: {} } : JSON.parse(text)
}

/** Replaces the saved state atomically. */
export const saveRecoveryState = (recovered: RecoveredConfig, state: RecoveryState): Promise<void> =>
  writeDurably(getPath(recovered), JSON.stringify({ startedAt: new Date().toISOString(), ...state }))
