/** The driver for custom data stores, whose backup, restore and verification are user-supplied commands. */
import type { Driver } from '../driver.ts'
import { backup, preflight } from './backup.ts'
import type { CommandSourceConfig } from './config.ts'
import { cleanup, inPlace, restore } from './restore.ts'
import { verifyStore } from './verify.ts'

/**
 * Creates the driver for a `command` source. A restore in place is available only if the source defines a `fingerprint` command, which
 * identifies the live store.
 */
export const driver = ({ commands }: CommandSourceConfig): Driver<CommandSourceConfig> => ({
  preflight,
  backup,
  restore,
  verify: (job) => verifyStore(job, { target: 'scratch', dir: job.dir, point: job.manifest.id, depth: job.depth }, job.checks),
  startsServers: true,
  cleanup,
  inPlace: commands.fingerprint && inPlace,
})
