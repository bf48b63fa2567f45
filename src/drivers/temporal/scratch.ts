/**
 * Manages the scratch instance of a restore: a namespace on a private Temporal dev server that keeps its state in the restore's directory.
 */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import { createMarkedDir, removeMarkedDir, requireMarkedDir } from '../common/own-folder.ts'
import { stopProcessesIn } from '../../process/in-folder.ts'
import type { TemporalSourceConfig } from './config.ts'
import { type NamespaceSession, withNamespaceSession } from '../../temporal/namespace-session.ts'
import { ensureDevServer } from './server.ts'

const namespaceFile = (dir: string): string => join(dir, 'namespace')

/** Removes any earlier instance in `dir`, creates the folder, and records the name of the scratch namespace in it. */
export async function createScratch(config: TemporalSourceConfig, dir: string): Promise<void> {
  await destroyScratch(dir)
  await createMarkedDir(dir)
  await writeFile(namespaceFile(dir), `${config.namespace}-restored`)
}

/** Runs `work` on the scratch namespace, and starts its server first if necessary. Throws NOT_FOUND if `dir` has no instance. */
export async function withScratch<T>(
  config: TemporalSourceConfig,
  dir: string,
  signal: AbortSignal | undefined,
  work: (session: NamespaceSession) => Promise<T>,
): Promise<T> {
  const namespace = await readFile(namespaceFile(dir), 'utf8').catch((error: NodeJS.ErrnoException) => {
    if (error.code !== 'ENOENT' && error.code !== 'ENOTDIR') throw error
    throw new HoldfastError('NOT_FOUND', `Cannot find the restored namespace in ${dir}`, { object: dir, next: 'start the restore again' })
  })
  const address = await ensureDevServer(config.programs.temporal, dir, signal)
  return withNamespaceSession({ address, namespace, options: async () => ({ address }) }, signal, work)
}

/** Stops the server and removes the folder. Idempotent, and may be called from another process. */
export async function destroyScratch(dir: string): Promise<void> {
  await requireMarkedDir(dir)
  await stopProcessesIn(dir)
  await removeMarkedDir(dir)
}
