/** Replication slots as their files say: also those of a server that is down, or that somebody has just fenced. */
import { readdir, readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { ifMissing } from '../../storage/missing.ts'

export interface SlotFile {
  name: string
  kind: 'logical' | 'physical'
  /** On a standby: it follows the primary's slot of that name, and takes its place after a promotion. From PostgreSQL 17 on. */
  synced: boolean
}

const SLOTS = 'pg_replslot'
/** Behind four numbers of 4 bytes and the name of 64: the database, 0 for a physical slot, and how long the slot lives. */
const DATABASE = 80
const PERSISTENCY = 84
const PERSISTENT = 0
/** Behind the name of the plugin; 0 before PostgreSQL 17. */
const SYNCED = 193

/** Without those that end with their session. */
export async function readSlotFiles(dataDir: string): Promise<SlotFile[]> {
  const found: SlotFile[] = []
  for (const name of (await readdir(join(dataDir, SLOTS)).catch(ifMissing<string[]>([]))).sort()) {
    const state = await readFile(join(dataDir, SLOTS, name, 'state')).catch(ifMissing(undefined))
    if (!state || state.length < PERSISTENCY + 4 || state.readUInt32LE(PERSISTENCY) !== PERSISTENT) continue
    const kind = state.readUInt32LE(DATABASE) === 0 ? 'physical' : 'logical'
    found.push({ name, kind, synced: (state[SYNCED] ?? 0) !== 0 })
  }
  return found
}

/**
 * A demoted side keeps no WAL for the standby that it had, nor for consumers of changes, which follow the primary: nobody
 * would ever read it. PostgreSQL 17 also synchronises no slot whose name an old one has. Only while the server is down.
 */
export async function forgetSlots(dataDir: string, own: string): Promise<void> {
  const slots = await readSlotFiles(dataDir)
  const useless = slots.filter(({ name, kind }) => kind === 'logical' || name === own)
  for (const { name } of useless) await rm(join(dataDir, SLOTS, name), { recursive: true, force: true })
}
