/** The step of a restore that recovers a database from the WAL of its server, and turns it into a dump. */
import { CancellationScope, isCancellation, workflowInfo } from '@temporalio/workflow'
import {
  clusterChangeMessage,
  describeDefaultReplay,
  describeNewerWal,
  describeReplayOutcome,
  findLastIntactMoment,
  formatChoiceCommand,
  type ReplayPlan,
} from '../../src/contract/wal-recovery.ts'
import { cleanupWorker, control, controlCleanup, dataWorker, findRepositoryWorker } from '../lib/activity-options.ts'
import { rootFailure, toErrorCode, tolerate, workflowFailure } from '../lib/failure.ts'
import { resolvePoint } from '../lib/retry-on-replica.ts'
import { acceptUnappliedConfig } from '../lib/run-context.ts'
import type { Run } from '../lib/run-state.ts'
import { withLocks } from '../lib/with-locks.ts'
import { safetyBackupError } from './protect-source.ts'
import { getTargetEvent, type RestoreJob } from './request.ts'

/** A dump that this run has recovered from WAL. */
export interface RecoveredDump {
  id: string
  repository?: string
  /** Set if the dump is in a temporary repository: the worker that has it, and the name of its directory. */
  temporary?: { host: string | undefined; instance: string }
  endsAtDrop?: boolean
  /** True if the dump cannot be rewound to the requested event. */
  lacksEvent?: boolean
}

/** The moment to recover. `isLastCommit` is true if the request names no time. */
interface Moment {
  time: string
  isLastCommit: boolean
  /** Replaces the timeline of the request. */
  timeline?: number
  isDropped?: boolean
  switchWal?: boolean
}

/** A restore in place selects its recovery point twice, for the preview and under its locks, but replays once. */
const recoveredDumps = new WeakMap<Run, RecoveredDump>()

/**
 * Returns a dump of the database with the requested event, at the requested time or, if the database is gone, at its
 * last commit. Returns undefined if a stored backup is to be restored.
 *
 * @throws TARGET_AMBIGUOUS if the request names no moment, and the database exists in a new cluster.
 */
export async function dumpFromWal(job: RestoreJob): Promise<RecoveredDump | undefined> {
  const { run, request, walSource } = job
  const { source, notAfter: time, recoveryPoint, switchWal, destination, credentials } = request
  const known = recoveredDumps.get(run)
  if (known || recoveryPoint !== 'latest') return known
  if (time && job.mayHaveUnlinkedWal) run.addWarnings(await control.checkWalLink({ source }))
  if (!walSource) return undefined
  const sequence = getTargetEvent(job)
  if (sequence !== undefined && (await isEventDumped(job, sequence))) return undefined

  // A replay can take hours, and is of no use if its result cannot be loaded.
  if (destination.kind === 'in-place')
    await dataWorker(job.host, 'restore').requireLiveServer({ source, destination, credentials })

  const now = new Date().toISOString()
  const requested = time ?? (request.isLastCommit || sequence !== undefined ? now : undefined)
  const moment = requested ? { time: requested, isLastCommit: !time, switchWal } : await chooseDefault(job, now)
  if (!moment) return undefined

  // The lock keeps retention from pruning the base backup and its WAL.
  const lock = { operation: 'restore', wait: true, description: `recovery of ${source}` } as const
  const dump = await withLocks(run, { ...lock, resources: [`points/${walSource}`] }, () =>
    sequence === undefined ? recoverMoment(job, walSource, moment) : recoverEvent(job, walSource, moment, sequence),
  ).catch((error: unknown) => {
    const { code, reason, next = 'fix that, and restore again', details } = rootFailure(error)
    if (isCancellation(error) || code === 'PREEMPTED' || 'isSafetyBackup' in details) throw error
    const message = `Cannot recover ${source} from the WAL of ${walSource}: ${reason}`
    const intact = findLastIntactMoment({ details })
    const command = intact && formatChoiceCommand(request, { time: intact, timeline: request.timeline })
    if (!requested) {
      const offer = command ? `. For the last intact moment: ${command}` : ''
      return void run.warn('wal-missing', `${message}. A dump is restored, which lacks the later writes${offer}`)
    }
    const alternative =
      sequence === undefined
        ? `replace --time with the ID of an earlier dump: holdfast point list ${source}`
        : `take a backup, if the live database has the event: holdfast backup ${source}`
    throw workflowFailure(toErrorCode(code, 'PROCESS_FAILED'), message, {
      next: command ? `for the last intact moment: ${command}\nor ${alternative}` : `${next}. Or ${alternative}`,
    })
  })
  if (dump) recoveredDumps.set(run, dump)
  return dump
}

/** Returns true if a stored dump of an event store can be rewound to the event. */
async function isEventDumped(job: RestoreJob, sequence: number): Promise<boolean> {
  const { source, repository } = job.request
  try {
    await resolvePoint(job, { source, recoveryPoint: 'latest', usable: true, repository, sequence })
    return true
  } catch (error) {
    if (rootFailure(error).code !== 'TARGET_OUT_OF_RANGE') throw error
    return false
  }
}

/**
 * Recovers a state of an event store that has the event: its last commit, or else the moment before a transaction that
 * removed events.
 *
 * @throws TARGET_OUT_OF_RANGE if none of these states has the event.
 */
async function recoverEvent(job: RestoreJob, walSource: string, lastCommit: Moment, sequence: number) {
  const { source, repository } = job.request
  const last = await recoverMoment(job, walSource, lastCommit)
  if (!last?.lacksEvent) return last

  const { worker } = await findRepositoryWorker(walSource, 'restore')
  for (const time of await worker.findEventRemovals({ source, repository })) {
    const earlier = await recoverMoment(job, walSource, { time, isLastCommit: false, switchWal: false })
    if (earlier && !earlier.lacksEvent) return earlier
  }
  throw workflowFailure('TARGET_OUT_OF_RANGE', `neither a dump nor the stored WAL leads to the event ${sequence}`, {
    object: 'sequence',
    next: `check the number. If the event was deleted, restore a moment before that with --time, and then repeat this command. If a restore has removed it, name a recovery point from before that restore`,
  })
}

/** Runs a restore, and then removes the temporary repository of its recovered dump, if it has one. */
export async function withRecoveredDump<T>(run: Run, source: string, restore: () => Promise<T>): Promise<T> {
  try {
    return await restore()
  } finally {
    const { host, instance } = recoveredDumps.get(run)?.temporary ?? {}
    if (instance)
      await CancellationScope.nonCancellable(() =>
        cleanupWorker(host, { scheduleToCloseTimeout: '1m' }).discardInstance({ source, instance }),
      ).catch(tolerate(({ message }) => run.warn('leftover', `${instance} was not removed from ${host}: ${message}`)))
  }
}

/** Returns the last commit as the moment if the database is gone. Otherwise notes how much newer the WAL is. */
async function chooseDefault({ run, request, host }: RestoreJob, now: string): Promise<Moment | undefined> {
  const { source, repository, where, revert } = request
  const route = await dataWorker(host, 'restore').chooseDefaultRoute({ source, repository })
  const format = (choice: Parameters<typeof formatChoiceCommand>[1]) => formatChoiceCommand(request, choice)
  if (route.kind === 'ambiguous') {
    const { message, next } = clusterChangeMessage(source, route.change, format)
    throw workflowFailure('TARGET_AMBIGUOUS', message, { object: source, next })
  }
  if (route.kind === 'fallback') return void run.warn('wal-missing', route.warning)
  if (route.kind === 'dump') {
    const { newerWal } = route
    // A table restore has searched that WAL already.
    const note =
      newerWal && !request.tables && describeNewerWal(source, newerWal, format({ time: newerWal.lastCommit }))
    if (note && !run.notes.includes(note)) run.notes.push(note)
    return undefined
  }

  // The last commit has the mistake that such a request searches the dumps for.
  if (where || revert) return undefined
  run.notes.push(describeDefaultReplay(source, route))
  const isDropped = route.cause === 'dropped'
  const switchWal = isDropped && route.live === 'missing'
  return { time: now, timeline: route.timeline, isLastCommit: true, isDropped, switchWal }
}

async function recoverMoment(job: RestoreJob, walSource: string, moment: Moment): Promise<RecoveredDump | undefined> {
  const { run, request } = job
  const { source, repository } = request
  const { time, timeline = request.timeline, isDropped, switchWal, isLastCommit } = moment
  const { host: walHost, worker } = await findRepositoryWorker(walSource, 'restore')
  const { replay, warnings } = await worker.planDumpFromWal({
    source,
    time,
    timeline,
    repository,
    isDropped,
    isLastCommit,
    switchWal,
  })
  run.addWarnings(warnings)
  if (!replay) return undefined

  // A temporary repository must be on the worker that loads the dump.
  const point = await reservePoint(job, replay)
  const host = walHost ?? (point ? undefined : job.host)
  if (!point && (job.host ?? host) !== host)
    throw workflowFailure('STORE_DENIED', `no repository can carry the database from ${host} to ${job.host}`, {
      next: `restore it on ${host} with --offline`,
    })

  // A data worker removes the instances of a failed run by itself.
  const { workflowId, runId } = workflowInfo()
  const instance = `pitr-${runId.slice(-12)}w`
  const discard = (name: string, of: string) => () =>
    cleanupWorker(host).discardInstance({ source: of, instance: name })
  if (point) run.onRollback('discard', () => controlCleanup.discard(point))
  if (host) run.onRollback('discardInstance', discard(instance, walSource))
  if (host && !point) run.onRollback('discardInstance', discard(`${instance}d`, source))
  const input = { source, replay, point, instance, fillsUnlogged: isLastCommit, sequence: getTargetEvent(job) }
  const dump = () => dataWorker(host, 'restore').dumpFromWal(input, time)
  const { staged, id, endsAtDrop, lacksEvent, ...dumped } = await run.step('dumpFromWal', () =>
    dump().catch((error: unknown) => {
      // A recovery must not wait for `holdfast apply`. If no worker has the applied configuration, the dump is marked.
      if (rootFailure(error).code !== 'CONFIG_DIFFERS') throw error
      acceptUnappliedConfig()
      return dump()
    }),
  )

  const description = `recovered from the WAL of ${walSource}`
  if (point && staged) {
    const published = await control.publish({
      ...staged,
      ...point,
      kind: 'recovered',
      tags: [],
      description,
      workflowId,
      runId,
    })
    run.warn('unapplied-config', published.configWarning)
  }
  const described = describeReplayOutcome(replay, { ...dumped, endsAtDrop }, isLastCommit)
  if (!lacksEvent) {
    run.notes.push(described.note)
    run.addWarnings(described.warnings)
  }
  const temporary = point ? undefined : { host: host ?? dumped.host, instance: `${instance}d` }
  return { id, repository: dumped.repository, temporary, endsAtDrop, lacksEvent }
}

/** Reserves the dump's ID in the first repository that accepts writes. Returns undefined if none does. */
async function reservePoint({ request, repositories = [] }: RestoreJob, { isDropped }: ReplayPlan) {
  const { source, asOf, safetyBackup, destination } = request
  if (asOf) return undefined

  const failures: { code: string; reason: string }[] = []
  for (const repository of [undefined, ...repositories.slice(1)]) {
    const reserved = await control
      .reserveId({ source, repository, kind: 'recovered', at: new Date().toISOString() })
      .catch(tolerate((failure) => void failures.push(failure)))
    if (reserved) return { source, repository, id: reserved.id }
  }

  // The safety backup would fail too, but only after the replay, and while the applications are stopped.
  if (failures[0] && safetyBackup && destination.kind === 'in-place' && !isDropped)
    throw safetyBackupError(request, 'latest', failures[0])
  return undefined
}
