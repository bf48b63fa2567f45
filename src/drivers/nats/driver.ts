/**
 * Driver for NATS JetStream, which uses native snapshots to back up streams, consumers, key-value buckets and object
 * buckets.
 */
import type { Driver } from '../../driver-kit/driver.ts'
import { backup } from './backup.ts'
import type { NatsSourceConfig } from './config.ts'
import { inPlace } from './in-place.ts'
import { preflight } from './preflight.ts'
import { restore } from './restore.ts'
import { verify } from './verify.ts'

export const driver: Driver<NatsSourceConfig> = {
  increments: 'deltas',
  preflight,
  backup,
  restore,
  verify,
  inPlace,
  restoreOptions: ['parts'],
  partsHint: 'streams',
  startsServers: true,
  programs: ({ programs }) => [
    { program: programs.server, purpose: 'runs scratch servers for verification' },
    { program: 'setsid', purpose: 'starts scratch servers that outlive the worker' },
  ],
}
