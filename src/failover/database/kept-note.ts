import { access, readdir } from 'node:fs/promises'
import { join } from 'node:path'
import { readJson, writeDurably } from '../../storage/durable.ts'
import { ifMissing } from '../../storage/missing.ts'
import type { Fork } from './fork.ts'
import { type Folders, readMark } from './rebuild-folders.ts'

/** The record that is stored next to the copy. It survives an interrupted failback. */
export interface Note extends Fork {
  /** True if all lost writes were exported, so that the copy can be deleted once the site is streaming. */
  exported?: boolean
}

/** Placeholder for a copy whose divergence point is unknown. */
const UNKNOWN: Fork = { timeline: 0, lsn: 'unknown' }

export const isKnown = (fork: Fork): boolean => fork.timeline !== UNKNOWN.timeline

export async function readNote(folders: Folders): Promise<Note | undefined> {
  return readJson<Note>(folders.keptNote)
}

export async function writeNote(folders: Folders, fork: Fork = UNKNOWN, exported = false): Promise<void> {
  const note: Note = { timeline: fork.timeline, lsn: fork.lsn, ...(exported && { exported }) }
  await writeDurably(folders.keptNote, JSON.stringify(note))
}

/**
 * Returns true if a rebuild has emptied the data directory or put a standby there. The divergence point must then be read from the record.
 * Before that, the record may belong to an earlier failback.
 */
export async function isReplaced(folders: Folders): Promise<boolean> {
  const placed = await access(join(folders.data, 'standby.signal')).then(() => true, ifMissing(false))
  if (placed) return true
  const content = await readdir(folders.data).catch(ifMissing<string[]>([]))
  return content.length === 0 && (await readMark(folders)) !== undefined
}
