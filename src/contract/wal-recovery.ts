/** The plan and the outcome of the recovery of one database from the WAL of its server. */
import { formatTimeSpan } from '../core/format.ts'
import { omittedNames } from '../core/points/omissions.ts'
import type { Omission } from '../core/records/schemas.ts'
import type { Warning } from '../core/warnings.ts'
import { formatRestoreCommand } from './restore-request.ts'

/** A replay of a server's WAL for one of its databases. All times are ISO 8601. */
export interface ReplayPlan {
  /** The source of the database's dumps. */
  source: string
  /** The name and the OID of the database, if its dumps have recorded them. */
  name?: string
  oid?: number
  base: { source: string; id: string; repository?: string }
  timeline: number
  /** The requested moment. */
  time: string
  /** The replay stops at the last commit before this time. */
  stopTime: string
  /** If true, the replay goes on to the end of the stored WAL, because the server's clock may be ahead. */
  replaysAll?: true
  /** The stored WAL is known to have every commit up to this time. */
  completeAt?: string
  /** True if the database is known to be gone at `time`. */
  isDropped?: boolean
  /** Says why the WAL ends, unless it ends with the last stored commit. */
  shortfall?: string
  /** The last regular dump before the moment. */
  dumpId?: string
}

/** The route of a restore. Without `replay`, it uses a dump. */
export interface RoutePlan {
  replay?: ReplayPlan
  /** With `replay`: true if a verification has replayed the WAL up to the moment. */
  isVerified?: boolean
  warnings: Warning[]
}

/** The state that a WAL replay has reached. */
export interface ReplayOutcome {
  /** The time (ISO 8601) up to which the data has every write. */
  dataTime: string
  /** True if the data has every commit before the database was dropped. */
  endsAtDrop?: boolean
  /** The warnings of the dump, such as that its unlogged rows are older. */
  warnings?: Warning[]
}

/**
 * Returns the note and the warnings that describe a recovered database.
 *
 * @param isLastCommit - True if the request was for the last stored commit, and not for a specific time.
 */
export function describeReplayOutcome(
  { source, base, time, shortfall, isDropped }: ReplayPlan,
  { dataTime, endsAtDrop, warnings = [] }: ReplayOutcome,
  isLastCommit: boolean,
): { note: string; warnings: Warning[] } {
  const state = endsAtDrop ? 'with its last commit before it was dropped' : `as of ${dataTime}`
  const origin = base.repository === undefined ? '' : `. The base backup ${base.id} was read from ${base.repository}`
  const note = `${source} was recovered from the WAL of ${base.source}, ${state}${origin}`

  const isExpected = isLastCommit && (endsAtDrop || (shortfall === undefined && !isDropped))
  if (isExpected || (!endsAtDrop && Date.parse(dataTime) >= Date.parse(time))) return { note, warnings }

  // The replay has its own warning if it stopped before commits that the WAL has.
  if (!endsAtDrop && !shortfall && warnings.some(({ id }) => id === 'wal-missing')) return { note, warnings }
  const period = Date.parse(time) - Date.parse(dataTime) < 1000 ? 'second' : formatTimeSpan(dataTime, time)
  const loss = `Any writes of the following ${period} are missing`
  const own: Warning = endsAtDrop
    ? { id: 'point-choice', message: `${source} had been dropped by ${time}` }
    : {
        id: 'wal-missing',
        message: `The WAL of ${base.source} leads only to ${dataTime}${shortfall ? `: ${shortfall}` : ''}. ${loss}`,
      }
  return { note, warnings: [own, ...warnings] }
}

/**
 * Returns the parts of a NOT_READY error if a restore in place would empty unlogged tables that the request does not
 * name in `acceptDifferences`. Returns undefined otherwise.
 *
 * @param formatCommand - Formats the command that repeats the restore with these accepted tables.
 */
export function findUnacceptedLoss(
  emptied: Omission | undefined,
  { acceptDifferences = [] }: { acceptDifferences?: readonly string[] },
  formatCommand: (accepted: string[]) => string,
): { message: string; next: string } | undefined {
  const unaccepted = emptied?.names.filter((name) => !acceptDifferences.includes(name)) ?? []
  if (!emptied || unaccepted.length === 0) return undefined
  return {
    message: `Nothing was replaced: the restore would empty ${omittedNames(emptied)}, because ${emptied.reason}`,
    next: [`to accept that: ${formatCommand([...acceptDifferences, ...unaccepted])}`, emptied.next ?? []]
      .flat()
      .join('\n'),
  }
}

/** The two histories of a database that exists in a new cluster. Each `time` is the last moment of its history. */
export interface ClusterChange {
  earlier: { systemId?: string; time: string }
  /** `id` is the newest recovery point in the new cluster, if it has one. */
  current: { systemId: string; id?: string; time?: string }
}

/**
 * Returns the parts of the TARGET_AMBIGUOUS error that shows both histories.
 *
 * @param format - Formats the command or the option that restores a time or a recovery point.
 */
export function clusterChangeMessage(
  source: string,
  { earlier, current }: ClusterChange,
  format: (choice: { time: string } | { id: string }) => string,
): { message: string; next: string } {
  const forCurrent = current.id
    ? `for the new cluster, as of ${current.time}: ${format({ id: current.id })}`
    : `the new cluster has no backup yet. To take one: holdfast backup ${source}`
  return {
    message: `${source} has two histories, because it now exists in a new cluster, ${current.systemId}. That of the earlier cluster, ${earlier.systemId}, ends at ${earlier.time}`,
    next: `for the earlier cluster: ${format({ time: earlier.time })}\n${forCurrent}`,
  }
}

/** Formats the command of a restore request again, with a time or a recovery point. */
export const formatChoiceCommand = (
  request: Omit<Parameters<typeof formatRestoreCommand>[0], 'recoveryPoint'>,
  choice: { time: string; timeline?: number } | { id: string },
): string =>
  formatRestoreCommand({
    ...request,
    // Another choice needs another preview.
    confirm: undefined,
    safetyBackup: request.inPlace ? request.safetyBackup : undefined,
    ...('id' in choice ? { recoveryPoint: choice.id, target: undefined } : { recoveryPoint: 'latest', target: choice }),
  })

/** Returns the last time (ISO 8601) that can be restored, if a replay has failed at damaged WAL. */
export const findLastIntactMoment = ({ details }: { details: { lastIntactAt?: unknown } }): string | undefined =>
  typeof details.lastIntactAt === 'string' ? details.lastIntactAt : undefined

/** Returns the note that the WAL has commits after the newest dump. `command` restores the last one. */
export const describeNewerWal = (
  source: string,
  { dumpTime, lastCommit }: { dumpTime: string; lastCommit: string },
  command: string,
) =>
  `The WAL is ${formatTimeSpan(dumpTime, lastCommit)} newer than the newest dump. To use it, choose a time before the mistake: holdfast point history ${source} lists its drops and deletions. Its last commit includes them, and is: ${command}`

/** The reason why a restore takes the last commit by default. */
export type ReplayCause = 'dropped' | 'discarded' | 'server-lost'

/** Returns the note that says why a restore takes the last commit by default. */
export const describeDefaultReplay = (source: string, route: { cause: ReplayCause; timeline?: number }): string =>
  ({
    dropped: `${source} no longer exists on its server, so its last commit is restored, and not a dump`,
    discarded: `${source} is not on its server, and all its dumps are from writes that a failover discarded, so its last commit on timeline ${route.timeline} is restored`,
    'server-lost': `The server of ${source} does not answer or was replaced, so its last stored commit is restored, and not a dump`,
  })[route.cause]

/** The prefix of the name of a temporary repository on one worker. The name of its directory follows. */
export const TEMPORARY_REPOSITORY = 'temporary:'

/** Returns true if a recovered dump is stored only on a worker, for the duration of one restore. */
export const isTemporaryRepository = (repository: string | undefined): repository is string =>
  repository?.startsWith(TEMPORARY_REPOSITORY) === true
