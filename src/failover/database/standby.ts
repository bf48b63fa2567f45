/** Configures a data directory as a standby, starts it, and verifies that it streams from the primary. */
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { changeOwner } from '../../drivers/postgres-common/folder.ts'
import { controlFile, isStartBlocked } from './control-data.ts'
import { runSupervisorCommand } from './fence.ts'
import { hasDiverged } from './fork.ts'
import { exists, standbySignalPath, findUnexportedCopy } from './kept-copy.ts'
import { removePromotionIntents } from './promote.ts'
import { getRebuildPaths } from './rebuild-folders.ts'
import { type Site, siteUser } from './site.ts'

/** Unmasks and starts a site that is already configured as a standby. Idempotent. */
export async function startStandby(site: Site, epoch: number): Promise<void> {
  // Remove the intents of earlier promotions, so that a later abort does not mistake them for a pending promotion.
  await removePromotionIntents(site, epoch)
  for (const verb of ['unmask', 'start'] as const) {
    await runSupervisorCommand(site, epoch, verb).catch((cause: unknown) => {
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
export type SiteDataKind = 'nothing' | 'standby' | 'own'

/**
 * Classifies the data of a stopped site. Also compares the timelines, because standby.signal may have been added to a former primary by
 * hand.
 *
 * @throws SOURCE_UNREACHABLE if the primary does not answer.
 */
export async function classifySiteData(site: Site, primary: Site): Promise<SiteDataKind> {
  const folders = getRebuildPaths(site.dataDir)
  if (await hasCluster(site))
    return (await exists(standbySignalPath(site.dataDir))) && !(await hasDiverged(site, primary)) ? 'standby' : 'own'
  return (await findUnexportedCopy(folders)) ? 'own' : 'nothing'
}

/** Returns true if the data directory has a control file, including a file that fencing has renamed. */
export async function hasCluster(site: Pick<Site, 'dataDir'>): Promise<boolean> {
  return (await exists(controlFile(site))) || isStartBlocked(site)
}

/** Creates an empty data directory for a site on a new host, owned by the PostgreSQL user. */
export async function createDataDirectory(site: Site): Promise<void> {
  await mkdir(site.dataDir, { recursive: true, mode: 0o700 })
  const user = siteUser(site)
  if (user) await changeOwner(user, site.dataDir)
}

/** Returns true if the data directory holds a standby that is ready to start. */
export async function isStandby(dataDir: string): Promise<boolean> {
  return (await exists(standbySignalPath(dataDir))) && (await exists(join(dataDir, 'global', 'pg_control')))
}
