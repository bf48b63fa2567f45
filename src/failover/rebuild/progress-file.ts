/** The directories and the progress file that exist next to a data directory while its site is rebuilt as a standby. */
import { randomUUID } from 'node:crypto'
import { rm } from 'node:fs/promises'
import { join, resolve } from 'node:path'
import { errors } from '../../core/errors.ts'
import { readJson, removeDurably, renameDurably, writeDurably } from '../../util/filesystem/durable-files.ts'
import { blockedControlFile, controlFile, isStartBlocked } from '../control-data.ts'

export interface RebuildPaths {
  data: string
  /**
   * Path of a safety copy of the site's old data directory. The copy is kept at least until the rebuilt standby is
   * streaming.
   */
  kept: string
  /**
   * Path of a JSON file with metadata about the safety copy of the old data directory. The file records the WAL
   * position at which the site diverged from the primary, and whether the site's later writes have been exported.
   */
  keptNote: string
  /**
   * Temporary path for an incomplete copy of the old data directory, used while the copy is created or deleted. Never
   * read this copy.
   */
  partial: string
  /**
   * The directory in which the new data is prepared. The PostgreSQL service does not use this path, so it cannot start
   * on partial data.
   */
  rebuild: string
  /** The file that records the progress of the rebuild, so that a retry can resume. */
  mark: string
  /** Password file of the replication user, for `primary_conninfo`. */
  passfile: string
}

/** Returns the absolute paths that a rebuild of `dataDir` uses. */
export function getRebuildPaths(dataDir: string): RebuildPaths {
  const data = resolve(dataDir)
  return {
    data,
    kept: `${data}.before-rewind`,
    keptNote: `${data}.before-rewind.json`,
    partial: `${data}.before-rewind.partial`,
    rebuild: `${data}.rebuild`,
    mark: `${data}.rebuild.json`,
    passfile: `${data}.pgpass`,
  }
}

/**
 * The saved progress of a standby rebuild. At stage `begun`, the new data directory is still being written. At stage
 * `copied`, it is complete but may not have been moved into place. `token` is a random ID per attempt, by which an old
 * attempt detects that a retry has taken over.
 */
export interface RebuildProgress {
  method: 'rewind' | 'reclone'
  stage: 'begun' | 'copied'
  token: string
}

export const readRebuildProgress = (paths: RebuildPaths) => readJson<RebuildProgress>(paths.mark)

export async function markRebuildBegun(
  paths: RebuildPaths,
  method: RebuildProgress['method'],
): Promise<RebuildProgress> {
  const progress: RebuildProgress = { method, stage: 'begun', token: randomUUID() }
  await writeDurably(paths.mark, JSON.stringify(progress))
  return progress
}

/**
 * Records that the rebuild directory is complete.
 * @throws EPOCH_STALE if another attempt has started in the meantime.
 */
export async function markRebuildCopied(paths: RebuildPaths, begun: RebuildProgress): Promise<RebuildProgress> {
  const now = await readRebuildProgress(paths)
  if (now?.token !== begun.token) {
    throw errors.epochStale(`this attempt is stale: a retry rebuilds ${paths.data}`, {
      object: paths.mark,
      details: { now, begun },
    })
  }
  const progress: RebuildProgress = { ...begun, stage: 'copied' }
  await writeDurably(paths.mark, JSON.stringify(progress))
  return progress
}

export const clearRebuildProgress = (paths: RebuildPaths) => removeDurably(paths.mark)

/**
 * Prepares a stopped data directory so that PostgreSQL can start in it as a primary. Restores `pg_control`, which a
 * failover renames to prevent starts, and removes `postmaster.pid`, `standby.signal` and `recovery.signal`.
 */
export async function makeStartableAsPrimary(site: { dataDir: string }): Promise<void> {
  if (await isStartBlocked(site)) await renameDurably(blockedControlFile(site), controlFile(site))
  for (const name of ['postmaster.pid', 'standby.signal', 'recovery.signal'])
    await rm(join(site.dataDir, name), { force: true })
}
