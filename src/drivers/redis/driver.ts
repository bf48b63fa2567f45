/** Driver for Redis and FalkorDB, which backs up an RDB file, the ACL users and a Cypher export of each graph. */
import type { Driver } from '../../driver-kit/driver.ts'
import { backup, snapshots } from './backup.ts'
import { checkProgramVersion } from './client.ts'
import type { RedisSourceConfig } from './config.ts'
import { inPlace } from './in-place.ts'
import { preflight } from './preflight.ts'
import { restore } from './restore.ts'
import { verify } from './verify.ts'

export const driver: Driver<RedisSourceConfig> = {
  increments: 'deltas',
  preflight,
  backup,
  restore,
  verify,
  snapshots,
  inPlace,
  restoreOptions: ['parts', 'into'],
  isIntoName: true,
  partsHint: 'graphs',
  startsServers: true,
  programs: ({ programs }) =>
    Object.values(programs).map((program) => ({
      program,
      purpose: 'checks, loads and inspects RDB files',
      readVersion:
        program === programs.checkRdb
          ? async (signal) => Object.values(await checkProgramVersion(program, signal))[0]
          : undefined,
    })),
}
