/** Driver that backs up and restores Raft snapshots of Vault and OpenBao. */
import type { Driver } from '../../driver-kit/driver.ts'
import { backup } from './backup.ts'
import type { VaultSourceConfig } from './config.ts'
import { inPlace } from './in-place.ts'
import { preflight } from './preflight.ts'
import { cleanup, restore } from './restore.ts'
import { verify } from './verify.ts'

export const driver: Driver<VaultSourceConfig> = { preflight, backup, restore, verify, cleanup, inPlace }
