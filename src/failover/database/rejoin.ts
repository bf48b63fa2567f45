import { join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import { readSiteControlData } from './control-data.ts'
import { raiseEpoch } from './epoch.ts'
import { findDivergence } from './fork.ts'
import { exists } from './kept-copy.ts'
import { unblockStart } from './pin.ts'
import { listSitePids, type Site } from './site.ts'
import { isStandby, startStandby } from './standby.ts'
import { configureStandby } from './standby-config.ts'
import { parseLsn } from './wal-position.ts'

export interface RejoinRequest {
  site: Site
  primary: Site
  epoch: number
}

/**
 * Starts the old primary of a planned switchover as a standby, without a rewind. The configuration is written while starts are still
 * blocked. Idempotent.
 *
 * @throws STANDBY_UNHEALTHY if the site runs as a primary, or has writes that the new primary lacks and must be rewound.
 */
export async function rejoinAsStandby({ site, primary, epoch }: RejoinRequest): Promise<void> {
  await raiseEpoch(site, epoch)
  if ((await listSitePids(site)).length === 0) {
    if (!(await isStandby(site.dataDir))) await requireCleanStopBeforeDivergence(site, primary)
    await configureStandby({ site, primary, dir: site.dataDir, configFrom: site.dataDir })
    await unblockStart(site, epoch)
  } else if (!(await exists(join(site.dataDir, 'standby.signal')))) {
    throw new HoldfastError('STANDBY_UNHEALTHY', `Cannot start site ${site.name} as a standby: it runs as a primary`, {
      object: site.name,
      next: 'fence it first',
    })
  }
  await startStandby(site, epoch)
}

async function requireCleanStopBeforeDivergence(site: Site, primary: Site): Promise<void> {
  const [control, fork] = [await readSiteControlData(site), await findDivergence(site, primary)]
  if (control.state === 'shut down' && parseLsn(control.checkpointLsn) < parseLsn(fork.lsn)) return
  throw new HoldfastError(
    'STANDBY_UNHEALTHY',
    `site ${site.name} (${control.state}, checkpoint at ${control.checkpointLsn}) has writes after ${fork.lsn}, where ${primary.name} left timeline ${fork.timeline}`,
    {
      object: site.name,
      next: 'holdfast failback <group> --reason <text>: it exports the writes that only this site has, then rewinds it',
    },
  )
}
