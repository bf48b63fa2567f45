/** Restore engine for backups whose files are stored in the recovery point. */
import { rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { Manifest } from '../../../core/records.ts'
import { run } from '../../../process/run.ts'
import type { ArtifactSource } from '../../../repository/stream/artifact-source.ts'
import { changeOwner, makePostgresFolder, resolvePostgresUser } from '../../../postgres/instance.ts'
import { getPhysicalBackup } from '../pitr-plan.ts'
import type { EngineRestoreOptions, RestoreEngine } from '../engine.ts'
import { requireSpace } from '../restore.ts'
import type { PushedWalArchive } from './wal-archive.ts'
import { walRequestCommand, installWalRequestScript, serveWal } from './serve-wal.ts'
import { listBackupArchives } from './pg-basebackup.ts'

interface StoredBackup {
  manifest: Manifest
  artifacts: ArtifactSource
  binDir: string
}

/** Returns the part of the restore engine that needs only the WAL archive and no recovery point. */
export function createArchiveEngine(log: PushedWalArchive, osUser: string | undefined) {
  return {
    ...log,
    // pg_basebackup cannot write a cluster with tablespaces to stdout, so these backups never have any.
    tablespaces: async () => [],
    serveWal: <T>(options: { workDir: string; signal: AbortSignal }, use: (signal: AbortSignal) => Promise<T>) =>
      serveWal(log, { ...options, osUser }, use),
  }
}

export function createRestoreEngine(log: PushedWalArchive, osUser: string | undefined, point: StoredBackup): RestoreEngine {
  return {
    ...createArchiveEngine(log, osUser),
    manifestDigest: async () => getPhysicalBackup(point.manifest).manifestDigest,
    restoreCommand: ({ workDir }) => walRequestCommand(workDir),
    async restore(options) {
      await unpackBackup(point, osUser, options)
      await installWalRequestScript(options.workDir, osUser)
      const signal = join(options.dataDir, 'recovery.signal')
      await writeFile(signal, '')
      const user = resolvePostgresUser(osUser)
      if (user) await changeOwner(user, signal)
    },
  }
}

async function unpackBackup(
  { manifest, artifacts, binDir }: StoredBackup,
  osUser: string | undefined,
  restore: EngineRestoreOptions,
): Promise<void> {
  const { dataDir, workDir, signal, onProgress } = restore
  const user = resolvePostgresUser(osUser)
  const archives = listBackupArchives(manifest)
  const folders = archives.map((_, index) => (archives.length === 1 ? dataDir : join(workDir, `backup-${index}`)))
  // The extracted backups and the combined result are on disk at the same time.
  if (archives.length > 1) await requireSpace(workDir, 2 * manifest.sizeBytes)
  for (const [index, archive] of archives.entries()) {
    const folder = folders[index] as string
    onProgress({ phase: `restore ${archive.part}`, parts: index })
    await makePostgresFolder(folder, osUser)
    await artifacts.feed(archive, { program: 'tar', args: ['-x', '-p', '-f', '-', '-C', folder], user, cwd: '/' })
  }
  if (archives.length === 1) return
  onProgress({ phase: 'combine' })
  const args = ['--no-sync', '--output', dataDir, ...folders]
  await run({ program: join(binDir, 'pg_combinebackup'), args, user, cwd: '/', env: { LC_ALL: 'C' } }, { signal })
  for (const folder of folders) await rm(folder, { recursive: true, force: true })
}
