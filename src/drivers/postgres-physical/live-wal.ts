/**
 * Delivers WAL to the live server during a restore in place, through a folder inside its data directory.
 *
 * That directory is all that the worker and the server are known to share. In another container, the server has other
 * paths, and may have neither the backup engine nor its configuration.
 */
import { rename, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { giveToPostgres, makePostgresFolder, resolvePostgresUser } from '../../postgres/instance/isolated-instance.ts'
import { pathExists } from '../../util/filesystem/missing-files.ts'
import { run } from '../../util/process/run.ts'
import { installWalRequestScript, serveWal, walRequestCommand } from './basebackup/serve-wal.ts'
import type { WalArchive } from './engine.ts'
import { buildStrictRestoreCommand } from './in-place-recovery.ts'
import { runGuard } from './install-wal-guard.ts'
import { WAL_EXCHANGE_DIR } from './site-layout.ts'
import { DEFAULT_SEGMENT_BYTES } from '../../core/wal/lsns.ts'
import type { RestoreJob } from '../../driver-kit/job.ts'
import type { PhysicalSourceConfig } from './config.ts'
import { getPhysicalBackup } from './pitr-bases.ts'

/** The `restore_command` of the live server. PostgreSQL runs it in the data directory. */
export const LIVE_RESTORE_COMMAND = buildStrictRestoreCommand(walRequestCommand(WAL_EXCHANGE_DIR), undefined)

/** Creates the folder and the script that `LIVE_RESTORE_COMMAND` needs in a staged cluster. */
export async function installWalExchange(dataDir: string, osUser: string | undefined): Promise<void> {
  await makePostgresFolder(join(dataDir, WAL_EXCHANGE_DIR), osUser)
  await installWalRequestScript(join(dataDir, WAL_EXCHANGE_DIR), osUser)
}

/** Undoes `installWalExchange`. Idempotent. */
export const removeWalExchange = (dataDir: string): Promise<void> =>
  rm(join(dataDir, WAL_EXCHANGE_DIR), { recursive: true, force: true })

/**
 * Answers the requests of a server on `dataDir` while `use` runs. The signal passed to `use` aborts if the archive
 * cannot be read. Between two attempts of a restore, the server waits.
 */
export type LiveWalServer = <T>(dataDir: string, use: (signal: AbortSignal) => Promise<T>) => Promise<T>

/** Creates the `LiveWalServer` for a staging directory that `restoreAndReplay` has filled. */
export function createLiveWalServer(
  { config: { osUser }, manifest, signal }: RestoreJob<PhysicalSourceConfig>,
  archive: WalArchive,
  stagingDir: string,
): LiveWalServer {
  // The segment size serves only to fetch ahead. A retry must not need the archive after the recovery has ended.
  const listing = {
    segmentBytes: getPhysicalBackup(manifest).segmentBytes ?? DEFAULT_SEGMENT_BYTES,
    segments: [],
    histories: {},
  }
  const workDir = join(stagingDir, 'engine')
  const downloads = join(stagingDir, 'downloads')

  const archiveGet = async (wal: string, to: string): Promise<boolean> => {
    // The name is unique, because a stale attempt may be fetching the same file.
    const file = join(downloads, `${wal}.${crypto.randomUUID()}`)
    const bundled = join(workDir, 'wal', wal)
    if (await pathExists(bundled))
      await run({ program: 'cp', args: ['--', bundled, file], user: resolvePostgresUser(osUser), cwd: '/' })
    else if (await archive.archiveGet(wal, file, { dataDir: downloads, workDir: downloads }))
      await giveToPostgres(file, osUser)
    else return false
    await runGuard(workDir, [file], osUser)
    await rename(file, to)
    return true
  }
  const served = { archive: async () => listing, archiveGet, osUser, isResumable: true }
  return (dataDir, use) => serveWal(served, join(dataDir, WAL_EXCHANGE_DIR), signal, use)
}
