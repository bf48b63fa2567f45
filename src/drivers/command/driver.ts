/** The driver for custom data stores, whose backup, restore and verification are user-supplied commands. */
import type { Driver } from '../../driver-kit/driver.ts'
import { backup, preflight } from './backup.ts'
import type { CommandSourceConfig } from './config.ts'
import { cleanup, inPlace, restore } from './restore.ts'
import { verifyStore } from './verify.ts'

/**
 * Creates the driver for a source that is backed up and restored by user-defined commands. Restoring over live data
 * requires a `fingerprint` command, which identifies the data store to be overwritten.
 */
export const driver = ({ commands }: CommandSourceConfig): Driver<CommandSourceConfig> => ({
  increments: 'deltas',
  preflight,
  backup,
  restore,
  verify: (job) =>
    verifyStore(job, { target: 'scratch', dir: job.dir, point: job.manifest.id, depth: job.depth }, job.checks),
  startsServers: true,
  cleanup,
  inPlace: commands.fingerprint && inPlace,
})
