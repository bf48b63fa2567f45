/** Removes what killed commands and workers have left: temporary directories, and the servers that run in them. */
import { lstat, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { messageOf } from '../core/errors.ts'
import { listOrphanedTempDirs } from '../util/filesystem/process-temp-dir.ts'
import { logger } from '../util/logging/logger.ts'
import { resolveRunAsUser, SCRATCH_USER } from '../util/process/launch.ts'
import { isMarkedDir } from './scratch-dir.ts'
import { removeServerDir } from './scratch-server.ts'

const log = logger('scratch')

/**
 * Removes the directories of `nameProcessTempDir` whose process has ended, in the system's temporary folder and in the
 * `scratchDir` of each source. Logs a failure, and never throws.
 */
export async function removeOrphanedDirs(sources: readonly { scratchDir?: string }[] = []): Promise<void> {
  const roots = new Set([tmpdir(), ...sources.flatMap(({ scratchDir }) => scratchDir ?? [])])
  for (const root of roots)
    for (const dir of await listOrphanedTempDirs(root))
      await removeOrphanedDir(dir).catch((error: unknown) =>
        log.warn({ dir, error: messageOf(error) }, 'cannot remove the directory of a killed process'),
      )
}

async function removeOrphanedDir(dir: string): Promise<void> {
  const stats = await lstat(dir).catch(() => undefined)
  if (!stats?.isDirectory()) return

  // Another user could replace their directory with a link to a live server, which would then be stopped.
  const isOwn = [process.getuid?.(), resolveRunAsUser(SCRATCH_USER)?.uid].includes(stats.uid)
  if (isOwn && (await isMarkedDir(dir))) return removeServerDir(dir)

  // Root gives some directories to the user of PostgreSQL.
  if (isOwn || process.getuid?.() === 0) await rm(dir, { recursive: true, force: true })
}
