/** Defines the health states, and the problems that cause them. */
import type { IncidentKind } from '../../contract/notify.ts'

/**
 * The health states, from worst to best. Only `recoverable` is healthy. `missed` means that recovery is possible but
 * misses the recovery objectives. `degraded` means that recovery is possible now, but future backups or redundancy are
 * at risk.
 */
export const HEALTHS = [
  'failing',
  'never',
  'unverified',
  'stale',
  'missed',
  'unknown',
  'degraded',
  'recoverable',
] as const
/** The health state of a source or of the whole installation. {@link HEALTHS} explains the values. */
export type Health = (typeof HEALTHS)[number]

interface ReasonRule {
  health: Exclude<Health, 'recoverable'>
  /** The kind of incident, which determines the severity of the notification. */
  kind: IncidentKind
  /** A label for grouping notifications. Problems with the same topic and subject are reported as one incident. */
  topic: string
}

/**
 * Maps each problem code to the health state that the problem causes, and to the kind and topic of its notification.
 */
export const REASONS = {
  twoPrimaries: { health: 'failing', kind: 'primary', topic: 'primaries' },
  noPrimary: { health: 'failing', kind: 'primary', topic: 'primary' },
  primaryUnreachable: { health: 'failing', kind: 'primary', topic: 'primary' },
  fenceUnverified: { health: 'failing', kind: 'primary', topic: 'fence' },
  recordsMissing: { health: 'failing', kind: 'loss', topic: 'loss' },
  pagesViolated: { health: 'failing', kind: 'loss', topic: 'pages' },
  sourceShrank: { health: 'failing', kind: 'failing', topic: 'source' },
  databaseDropped: { health: 'failing', kind: 'failing', topic: 'source' },
  backupFailed: { health: 'failing', kind: 'failing', topic: 'source' },
  verificationFailed: { health: 'failing', kind: 'failing', topic: 'source' },
  baseMissing: { health: 'failing', kind: 'failing', topic: 'source' },
  neverBackedUp: { health: 'never', kind: 'never', topic: 'source' },
  neverVerified: { health: 'unverified', kind: 'unverified', topic: 'source' },
  backupStale: { health: 'stale', kind: 'stale', topic: 'source' },
  verificationStale: { health: 'stale', kind: 'stale', topic: 'source' },
  objectiveMissed: { health: 'missed', kind: 'missed', topic: 'source' },
  backupUnscheduled: { health: 'degraded', kind: 'schedule', topic: 'unscheduled' },
  databasesUnlisted: { health: 'degraded', kind: 'schedule', topic: 'databases' },
  databasesPartial: { health: 'degraded', kind: 'schedule', topic: 'databases' },
  databasesUnknown: { health: 'unknown', kind: 'schedule', topic: 'inventory' },
  discoveryFailed: { health: 'degraded', kind: 'schedule', topic: 'discovery' },
  sourcesUnknown: { health: 'degraded', kind: 'schedule', topic: 'references' },
  programMissing: { health: 'degraded', kind: 'run', topic: 'programs' },
  backupIncomplete: { health: 'degraded', kind: 'run', topic: 'omissions' },
  clockWrong: { health: 'unknown', kind: 'records', topic: 'clock' },
  walUnreadable: { health: 'unknown', kind: 'wal', topic: 'log' },
  archiverFailing: { health: 'failing', kind: 'wal', topic: 'archiver' },
  walReplayFailed: { health: 'failing', kind: 'wal', topic: 'replay' },
  streamingBehind: { health: 'failing', kind: 'wal', topic: 'archiver' },
  replayBlocked: { health: 'failing', kind: 'wal', topic: 'replay' },
  baseBackupBlocked: { health: 'degraded', kind: 'run', topic: 'server' },
  slotIdle: { health: 'degraded', kind: 'run', topic: 'slots' },
  clusterWithoutBackup: { health: 'stale', kind: 'stale', topic: 'source' },
  walSourceMismatch: { health: 'failing', kind: 'wal', topic: 'link' },
  walGap: { health: 'degraded', kind: 'wal', topic: 'log' },
  primaryMissing: { health: 'degraded', kind: 'failing', topic: 'replica' },
  chainIncomplete: { health: 'degraded', kind: 'failing', topic: 'replica' },
  replicaMissing: { health: 'degraded', kind: 'run', topic: 'replica' },
  replicaStale: { health: 'degraded', kind: 'stale', topic: 'replica' },
  replicaFailed: { health: 'degraded', kind: 'failing', topic: 'replica' },
  warmStandbyFailed: { health: 'degraded', kind: 'run', topic: 'warm-standby' },
  warmStandbyBehind: { health: 'degraded', kind: 'lag', topic: 'warm-standby' },
  warmStandbyDiffers: { health: 'degraded', kind: 'run', topic: 'warm-standby-differences' },
  warmStandbyPromoted: { health: 'degraded', kind: 'run', topic: 'warm-standby' },
  lostWithSite: { health: 'degraded', kind: 'run', topic: 'site' },
  objectiveMissedWithoutSite: { health: 'degraded', kind: 'run', topic: 'site' },
  repositoryUnreachable: { health: 'unknown', kind: 'repository', topic: 'repository' },
  repositoryMismatch: { health: 'failing', kind: 'repository', topic: 'repository' },
  repositoryFull: { health: 'failing', kind: 'repository', topic: 'repository' },
  repositoryNearlyFull: { health: 'degraded', kind: 'repository', topic: 'repository' },
  repositoryDamaged: { health: 'degraded', kind: 'repository', topic: 'damage' },
  recordsUntrusted: { health: 'degraded', kind: 'records', topic: 'records' },
  upgradeRequired: { health: 'degraded', kind: 'records', topic: 'upgrade' },
  keyCheckFailed: { health: 'failing', kind: 'failing', topic: 'keys' },
  temporalUnreachable: { health: 'unknown', kind: 'schedule', topic: 'temporal' },
  temporalStalled: { health: 'failing', kind: 'schedule', topic: 'temporal' },
  diskLow: { health: 'degraded', kind: 'repository', topic: 'disk' },
  temporalNotChecked: { health: 'unknown', kind: 'schedule', topic: 'temporal' },
  workerMissing: { health: 'degraded', kind: 'schedule', topic: 'worker' },
  workerDiffers: { health: 'degraded', kind: 'schedule', topic: 'worker-configuration' },
  scheduleMissing: { health: 'degraded', kind: 'schedule', topic: 'schedules' },
  schedulePaused: { health: 'degraded', kind: 'schedule', topic: 'schedule' },
  scheduleBlocked: { health: 'degraded', kind: 'schedule', topic: 'schedule' },
  scheduleMissed: { health: 'degraded', kind: 'schedule', topic: 'schedule' },
  takenOver: { health: 'degraded', kind: 'schedule', topic: 'takeover' },
  standbyUnreachable: { health: 'degraded', kind: 'schedule', topic: 'standby-temporal' },
  stateLost: { health: 'degraded', kind: 'schedule', topic: 'state' },
  configRejected: { health: 'degraded', kind: 'schedule', topic: 'reload' },
  variablesIgnored: { health: 'degraded', kind: 'schedule', topic: 'variables' },
  runFailed: { health: 'degraded', kind: 'run', topic: 'run' },
  primaryUnprotected: { health: 'failing', kind: 'switch', topic: 'protection' },
  standbyLagging: { health: 'degraded', kind: 'lag', topic: 'lag' },
  groupNotReady: { health: 'degraded', kind: 'notReady', topic: 'ready' },
  groupNotChecked: { health: 'unknown', kind: 'unverified', topic: 'checked' },
  drillFailed: { health: 'degraded', kind: 'drill', topic: 'drill' },
  drillOverdue: { health: 'degraded', kind: 'drill', topic: 'drill' },
  drillPlanChanged: { health: 'degraded', kind: 'drill', topic: 'drill' },
  noSources: { health: 'unknown', kind: 'never', topic: 'config' },
  dataOutdated: { health: 'unknown', kind: 'run', topic: 'data' },
} as const satisfies Record<string, ReasonRule>
