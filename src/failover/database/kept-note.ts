import { access, readdir } from 'node:fs/promises'
import { join } from 'node:path'
import { readJson, writeDurably } from '../../storage/durable.ts'
import { ifMissing } from '../../storage/missing.ts'
import type { DivergencePoint } from './fork.ts'
import { type RebuildPaths, readRebuildProgress } from './rebuild-folders.ts'

/** The record that is stored next to the copy. It survives an interrupted failback. */
export interface OldDataRecord extends DivergencePoint {
  /** True if all lost writes were exported, so that the copy can be deleted once the site is streaming. */
  exported?: boolean
}

/** Placeholder for a copy whose divergence point is unknown. */
const UNKNOWN_DIVERGENCE: DivergencePoint = { timeline: 0, lsn: 'unknown' }

export const isDivergenceKnown = (fork: DivergencePoint): boolean => fork.timeline !== UNKNOWN_DIVERGENCE.timeline

export async function readOldDataRecord(folders: RebuildPaths): Promise<OldDataRecord | undefined> {
  return readJson<OldDataRecord>(folders.keptNote)
}

export async function writeOldDataRecord(
  folders: RebuildPaths,
  fork: DivergencePoint = UNKNOWN_DIVERGENCE,
  exported = false,
): Promise<void> {
  const note: OldDataRecord = { timeline: fork.timeline, lsn: fork.lsn, ...(exported && { exported }) }
  await writeDurably(folders.keptNote, JSON.stringify(note))
}

/**
 * Returns true if a rebuild has emptied the data directory or put a standby there. The divergence point must then be read from the record.
 * Before that, the record may belong to an earlier failback.
 */
export async function isDataDirReplaced(folders: RebuildPaths): Promise<boolean> {
  const placed = await access(join(folders.data, 'standby.signal')).then(() => true, ifMissing(false))
  if (placed) return true
  const content = await readdir(folders.data).catch(ifMissing<string[]>([]))
  return content.length === 0 && (await readRebuildProgress(folders)) !== undefined
}
