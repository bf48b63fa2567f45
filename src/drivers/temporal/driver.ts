/**
 * The driver for a Temporal namespace. It recreates settings and schedules, and restores workflow histories as files to
 * read or replay.
 */
import type { Driver } from '../../driver-kit/driver.ts'
import { backup, preflight } from './backup.ts'
import type { TemporalSourceConfig } from './config.ts'
import { inPlace } from './in-place.ts'
import { restore } from './restore.ts'
import { verify } from './verify.ts'

export const driver: Driver<TemporalSourceConfig> = {
  preflight,
  backup,
  restore,
  verify,
  inPlace,
  restoreOptions: ['parts'],
  partsHint: 'parts of the namespace, like schedules or histories',
  increments: 'native',
  startsServers: true,
  programs: ({ programs }) => [{ program: programs.temporal, purpose: 'starts a temporary server for verification' }],
}
