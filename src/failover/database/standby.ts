/** Configures a data directory as a standby, starts it, and verifies that it streams from the primary. */
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { giveTo } from '../../drivers/postgres-common/folder.ts'
import { controlFile, isPinned } from './control-data.ts'
import { supervise } from './fence.ts'
import { isApart } from './fork.ts'
import { exists, signalOf, unexported } from './kept-copy.ts'
import { removeIntents } from './promote.ts'
import { foldersOf } from './rebuild-folders.ts'
import { type Site, siteUser } from './site.ts'

/** Unmasks and starts a site that is already configured as a standby. Idempotent. */
export async function release(site: Site, epoch: number): Promise<void> {
  // Remove the intents of earlier promotions, so that a later abort does not mistake them for a pending promotion.
  await removeIntents(site, epoch)
  for (const verb of ['unmask', 'start'] as const) {
    await supervise(site, epoch, verb).catch((cause: unknown) => {
      if (!(cause instanceof HoldfastError) || cause.code !== 'PROCESS_FAILED') throw cause
      throw new HoldfastError('STANDBY_UNHEALTHY', `site ${site.name}: ${verb} failed: ${messageOf(cause)}`, {
        object: site.name,
        cause,
        retryable: true,
        next: `read the log of PostgreSQL on ${site.host}`,
      })
    })
  }
}

/**
 * The data on a site: `nothing`, a `standby` on the primary's timeline, or its `own` data, which may include writes that exist nowhere
 * else.
 */
export type Had = 'nothing' | 'standby' | 'own'

/**
 * Classifies the data of a stopped site. Also compares the timelines, because standby.signal may have been added to a former primary by
 * hand.
 *
 * @throws SOURCE_UNREACHABLE if the primary does not answer.
 */
export async function hadOf(site: Site, primary: Site): Promise<Had> {
  const folders = foldersOf(site.dataDir)
  if (await hasCluster(site)) return (await exists(signalOf(site.dataDir))) && !(await isApart(site, primary)) ? 'standby' : 'own'
  return (await unexported(folders)) ? 'own' : 'nothing'
}

/** Returns true if the data directory has a control file, including a file that fencing has renamed. */
export async function hasCluster(site: Pick<Site, 'dataDir'>): Promise<boolean> {
  return (await exists(controlFile(site))) || isPinned(site)
}

/** Creates an empty data directory for a site on a new host, owned by the PostgreSQL user. */
export async function makePlace(site: Site): Promise<void> {
  await mkdir(site.dataDir, { recursive: true, mode: 0o700 })
  const user = siteUser(site)
  if (user) await giveTo(user, site.dataDir)
}

/** Returns true if the data directory holds a standby that is ready to start. */
export async function isStandby(dataDir: string): Promise<boolean> {
  return (await exists(signalOf(dataDir))) && (await exists(join(dataDir, 'global', 'pg_control')))
}
