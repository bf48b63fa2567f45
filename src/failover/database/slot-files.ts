import { readdir, readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { ifMissing } from '../../storage/missing.ts'

export interface SlotFile {
  name: string
  kind: 'logical' | 'physical'
  /** True for a slot on a standby that is synchronized from the primary and takes over after a promotion. Available from PostgreSQL 17. */
  synced: boolean
}

const SLOT_DIR = 'pg_replslot'
/**
 * Byte offset of the database OID in a slot's state file, after four 4-byte fields and the 64-byte name. The OID is 0 for a physical slot.
 */
const DATABASE_OFFSET = 80
const PERSISTENCY_OFFSET = 84
const PERSISTENT = 0
/** Byte offset of the `synced` flag, after the plugin name. The byte is 0 before PostgreSQL 17. */
const SYNCED_OFFSET = 193

/** Reads the persistent slots from `pg_replslot`, sorted by name. Works while the server is stopped or fenced. */
export async function readSlotFiles(dataDir: string): Promise<SlotFile[]> {
  const found: SlotFile[] = []
  for (const name of (await readdir(join(dataDir, SLOT_DIR)).catch(ifMissing<string[]>([]))).sort()) {
    const state = await readFile(join(dataDir, SLOT_DIR, name, 'state')).catch(ifMissing(undefined))
    if (!state || state.length < PERSISTENCY_OFFSET + 4 || state.readUInt32LE(PERSISTENCY_OFFSET) !== PERSISTENT) continue
    const kind = state.readUInt32LE(DATABASE_OFFSET) === 0 ? 'physical' : 'logical'
    found.push({ name, kind, synced: (state[SYNCED_OFFSET] ?? 0) !== 0 })
  }
  return found
}

/**
 * Deletes the group's slot and all logical slots of a demoted site. The server must be stopped.
 *
 * Their consumers follow the new primary, so the slots would retain WAL forever. PostgreSQL 17 also does not synchronize a slot if an old
 * slot has the same name.
 */
export async function removeObsoleteSlots(dataDir: string, groupSlot: string): Promise<void> {
  const slots = await readSlotFiles(dataDir)
  const useless = slots.filter(({ name, kind }) => kind === 'logical' || name === groupSlot)
  for (const { name } of useless) await rm(join(dataDir, SLOT_DIR, name), { recursive: true, force: true })
}
