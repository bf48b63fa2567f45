/** The RocksDB driver. It backs up the files of a checkpoint, and verifies a restored store by reading every key. */
import type { Driver } from '../../driver-kit/driver.ts'
import { backup } from './backup.ts'
import { snapshots } from './checkpoint.ts'
import type { RocksdbSourceConfig } from './config.ts'
import { importer } from './import.ts'
import { inPlace } from './in-place.ts'
import { preflight } from './preflight.ts'
import { removeStagingDir, restore } from './restore.ts'
import { verify } from './verify.ts'

export const driver: Driver<RocksdbSourceConfig> = {
  restoreOptions: ['into'],
  increments: 'requested-deltas',
  programs: ({ programs }) => [{ program: programs.ldb, purpose: 'takes checkpoints and reads restored stores' }],
  preflight,
  backup,
  restore,
  verify,
  cleanup: removeStagingDir,
  snapshots,
  importer,
  inPlace,
}
