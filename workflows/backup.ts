/** The backup workflow: preflight, dump and publish, followed by verification, replication and retention. */
import { CancellationScope, isCancellation, sleep, workflowInfo } from '@temporalio/workflow'
import type { ResolvedSource } from '../activities/backup/backup.ts'
import type { OperationKind } from '../src/contract/queues-and-roles.ts'
import type { ParsedInput } from '../src/contract/inputs.ts'
import type { BackupResult, PruneSummary } from '../src/contract/results.ts'
import type { StepId } from '../src/contract/steps.ts'
import { formatBytes } from '../src/core/format.ts'
import { FALLBACK_TAG, type PointKind } from '../src/core/points/ids.ts'
import { isDegrading } from '../src/core/points/omissions.ts'
import type { VerificationDepth } from '../src/core/records/schemas.ts'
import { shrinkWarning } from '../src/core/retention/shrink.ts'
import { formatWarning } from '../src/core/warnings.ts'
import { ERRORS } from '../src/core/errors.ts'
import { fillKnownNames } from '../src/core/shell.ts'
import { isRepositoryOutage } from '../src/core/outage-causes.ts'
import { backupWorkers, findRepositoryWorker, lookup } from './lib/activity-options.ts'
import { describeMissingRecord } from './lib/audit.ts'
import { runChild, startChildRun } from './lib/define-workflow.ts'
import { rootFailure, toErrorCode, tolerate, workflowFailure } from './lib/failure.ts'
import { defineRetriedWorkflow, noteOutage, probeSource, retryWaitingRuns } from './lib/outlast-outage.ts'
import { probeRepository } from './lib/retry-on-replica.ts'
import { isWorkerLost, type Placement, withWorkerFallback } from './lib/retry-on-worker.ts'
import { acceptUnappliedConfig, isScheduledRun } from './lib/run-context.ts'
import { withLocks } from './lib/with-locks.ts'
import { type Run, type StepOptions, unlessEmpty } from './lib/run-state.ts'
import { listPruned } from './retention.ts'

/**
 * Maps each urgent kind of backup to the operation whose queue priority it uses. Applications may be stopped while a
 * backup before a restore or migration runs. After a failover, the new PostgreSQL timeline has no base backup yet.
 */
const PRIORITY_BY_KIND: Partial<Record<PointKind, OperationKind>> = {
  pre_restore: 'restore',
  pre_migration: 'migrate',
  post_failover: 'restore',
}

/**
 * Errors after which a backup goes to the next repository. The last two result from a missing folder or an unmounted
 * disk.
 */
const UNAVAILABLE_REPOSITORY_CODES = [
  'STORE_UNREACHABLE',
  'STORE_DENIED',
  'SPACE_SHORT',
  'NOT_FOUND',
  'REPOSITORY_MISMATCH',
]

/**
 * Backs up a source as one recovery point, or as one for each pgBackRest repository. If the source's own repository is
 * unavailable, the backup goes to a replica repository. That fallback, and any failure after a recovery point is
 * published, make the run degraded instead of failed. A scheduled backup retries after an outage.
 *
 * @throws BUSY if another run holds the source. A scheduled backup waits instead.
 * @throws WINDOW_CLOSED if a scheduled backup does not finish within its backup window.
 */
export const backup = defineRetriedWorkflow('backup', {
  kind: ({ kind }) => kind,
  // Any of several repositories can take the backup, which only an attempt shows.
  probe: async ({ source, kind }, { code }) => isRepositoryOutage(code) || probeSource(source, kind),
  async execute(input, run) {
    const { source, kind } = input
    const wait = input.wait ?? isScheduledRun()
    // A repair often takes several steps. The next one must not wait for the closing backup of the last, and takes its
    // own.
    const isClosingBackup = kind === 'post_restore'
    const lock = {
      resources: [`source/${source}`],
      wait,
      description: `backup of ${source}`,
      yieldsToRestore: isClosingBackup || undefined,
    }
    const { first, others, resolved } = await withinBackupWindow(run, source, () =>
      withAppliedConfig(run, isScheduledRun() || (wait && kind === 'scheduled'), () =>
        withLocks(run, { ...lock, operation: 'backup' }, () => backUpToRepositories(run, input)),
      ),
    )
    const { isRetentionDue, isVerificationDue, isUnapplied, ...point } = first
    const points = [first, ...others]
    // A backup by hand, also as a member of a set, shows that an outage is over.
    if (!isScheduledRun() && (!workflowInfo().parent || kind === 'manual')) await retryWaitingRuns(run, source)
    // A restore is waiting for its safety backup, and holds the lock that retention needs.
    const isSafetyBackup = kind === 'pre_restore'
    // The standby reports its own failures, and neither they nor its duration may affect the backup.
    if (resolved.hasWarmStandby && !isSafetyBackup)
      await startChildRun(
        'updateWarmStandby',
        'warm-standby',
        { source },
        { parentClosePolicy: 'ABANDON', cancellationType: 'ABANDON' },
      ).catch(tolerate(({ message }) => run.notes.push(`the update of the warm standby was not started: ${message}`)))

    const depth = input.verify ?? ((resolved.autoVerify || isVerificationDue) && !isSafetyBackup ? 'full' : undefined)
    const verification = depth && (await verify(run, points, depth))
    // Replication reads the source's own repository.
    const { replicas, pruned } = await replicate(
      run,
      point,
      isAwaited(kind) || point.repository ? [] : resolved.replicas,
    )
    // A verification or a new replica can change the retention plan.
    const mayPrune = isRetentionDue !== false || verification !== undefined || replicas.length > 0
    // Copies in a replica repository are pruned only by the replication, which first brings their holds up to date.
    const prunable = points.filter(({ repository }) => !repository || resolved.isBackedUpSeparately)
    // The next step of a repair may need the same recovery point again.
    if (!isSafetyBackup && !isClosingBackup && !isUnapplied && mayPrune)
      for (const { repository } of prunable) pruned.push(...(await applyRetention(run, source, repository)))
    run.degradeIf(point.omissions?.some(isDegrading))
    const storedIn = [
      ...points.map(({ id, repository = resolved.repositories?.[0] ?? '' }) => ({ repository, id })),
      ...replicas.map((repository) => ({ repository, id: point.id })),
    ]
    const { seconds, warnings } = run
    const notes = [...new Set(run.notes)]
    return {
      ...point,
      storedIn,
      verification,
      replicas: unlessEmpty(replicas),
      pruned: unlessEmpty(pruned),
      seconds,
      warnings,
      notes,
    }
  },
})

type PublishedPoint = Omit<BackupResult, 'seconds' | 'warnings' | 'storedIn'> & {
  isRetentionDue?: boolean
  isVerificationDue?: boolean
  isUnapplied?: boolean
}

/**
 * Returns true if a restore or migration waits for a backup of this kind. Such a backup is stored in only one
 * repository.
 */
const isAwaited = (kind: PointKind): boolean => kind === 'pre_restore' || kind === 'pre_migration'

const nameChild = (child: string, repository: string | undefined): string =>
  repository ? `${repository}/${child}` : child

/**
 * Creates a recovery point in the first repository that is available, and in all further ones if each takes its own
 * backups.
 *
 * @throws The errors of all repositories, with the code of the first, if none has received a backup.
 */
async function backUpToRepositories(run: Run, input: ParsedInput<'backup'>) {
  run.phase('backup')
  const resolved = await lookup.resolveSource({ source: input.source })
  const { repositories: [own, ...replicas] = [], isBackedUpSeparately } = resolved
  const candidates = input.repository ? [input.repository] : [own, ...replicas]
  const points: PublishedPoint[] = []
  const failures: RepositoryFailure[] = []
  for (const name of candidates) {
    const repository = name === own ? undefined : name
    const tags = repository && points.length === 0 ? [...input.tags, FALLBACK_TAG] : input.tags
    const hasAlternative = points.length > 0 || name !== candidates.at(-1)
    try {
      points.push(await backUpOnLeader(run, { ...input, repository, tags }, resolved, hasAlternative))
      if (!isBackedUpSeparately || isAwaited(input.kind)) break
    } catch (error) {
      if (isCancellation(error)) throw error
      failures.push({ name, error })
      // pgBackRest also fails for one repository only if that repository lacks the stanza or receives no WAL.
      const { code } = rootFailure(error)
      if (isBackedUpSeparately ? code === 'WORKER_UNREACHABLE' : !UNAVAILABLE_REPOSITORY_CODES.includes(code)) break
    }
  }
  const [first, ...others] = points
  if (!first) throw combineFailures(failures)
  for (const { name, error } of failures) {
    const failure = rootFailure(error)
    run.warn('not-replicated', `The repository ${name} did not receive this backup: ${failure.message}`)
    if (name === own || isBackedUpSeparately)
      noteOutage({ failure, probe: () => probeRepository(input.source, name), repeatsWork: true })
  }
  return { first, others, resolved }
}

const MAX_LEADER_CHANGES = 2

/**
 * Creates a recovery point. If that fails and another node leads the cluster by then, starts again there, and updates
 * `resolved.host`.
 */
async function backUpOnLeader(
  run: Run,
  input: ParsedInput<'backup'>,
  resolved: ResolvedSource,
  hasAlternative: boolean,
) {
  for (let changes = 0; ; changes += 1) {
    try {
      return await run.withRollback(() => backUpOrDiscard(run, input, resolved, hasAlternative))
    } catch (error) {
      if (!resolved.hasNodes || changes === MAX_LEADER_CHANGES || isCancellation(error)) throw error
      const { host } = await lookup.resolveSource({ source: input.source }).catch(tolerate(() => resolved))
      if (host === resolved.host) throw error
      run.notes.push(`the leader changed from ${resolved.host} to ${host}, so the backup was started again there`)
      resolved.host = host
    }
  }
}

type RepositoryFailure = { name?: string; error: unknown }

/** Returns the first error, extended by the reasons of the other repositories if they differ. */
function combineFailures(failures: RepositoryFailure[]): unknown {
  const [first, ...rest] = failures.map(({ name, error }) => ({ name, ...rootFailure(error) }))
  const others = rest.filter(({ reason }) => reason !== first?.reason)
  if (!first || others.length === 0) return failures[0]?.error
  const reasons = [first, ...others].map(({ name, reason }) => `in ${name}: ${reason}`).join('; ')
  // One repository that returns is enough for a backup.
  const details = { ...first.details, isOutage: [first, ...others].some(({ isOutage }) => isOutage) }
  return workflowFailure(toErrorCode(first.code), `The backup failed ${reasons}`, { ...first, details })
}

const formatLocation = (repository: string | undefined): string => (repository ? ` in ${repository}` : '')

/**
 * Creates a recovery point, and discards its partial data if the backup fails. A failed cleanup does not change the
 * run's error, because later backups remove the leftovers.
 */
async function backUpOrDiscard(
  run: Run,
  input: ParsedInput<'backup'>,
  resolved: ResolvedSource,
  hasAlternative: boolean,
) {
  try {
    return await withWorkerFallback(run, resolved.host, (placement) =>
      createRecoveryPoint(run, input, resolved, placement, hasAlternative),
    )
  } catch (error) {
    const failures = (await run.rollBack()).map(({ name, message }) => `${name} failed: ${message}`)
    if (failures.length > 0)
      run.setStep(['backup', input.repository], 'failed', [rootFailure(error).message, ...failures].join('; '))
    throw error
  }
}

async function createRecoveryPoint(
  run: Run,
  input: ParsedInput<'backup'>,
  { host, driver, staged }: ResolvedSource,
  placement: Placement,
  hasAlternative: boolean,
): Promise<PublishedPoint> {
  const { source, kind, repository } = input
  const { workflowId, runId } = workflowInfo()
  const workersOn = (name: string | undefined) =>
    backupWorkers(name, PRIORITY_BY_KIND[kind] ?? 'backup', hasAlternative)
  const { control, worker: sourceWorker, cleanup, controlCleanup } = workersOn(host)
  const step = <T>(id: StepId, ...args: [() => Promise<T>, StepOptions<T>?]) => run.step([id, repository], ...args)

  const { id } = await control.reserveId(
    { source, repository, kind, at: new Date().toISOString() },
    `${source} ${kind}`,
  )
  const point = { source, id, repository }
  // Rollback runs in reverse order: `discard` first prevents publishing, and then the engine's backup is removed.
  if (host !== undefined) run.onRollback('discardBackup', () => cleanup.discardBackup(point, id))
  run.onRollback('discard', () => controlCleanup.discard(point, `remove the unfinished ${id}`))

  const preflight = await step('preflight', () => sourceWorker.preflight({ source, kind, repository }, source))

  const summary = `${driver} ${id}`
  if (staged)
    run.onRollback('removeSnapshot', () => workersOn(placement.host).cleanup.removeSnapshot({ source, id }, id))
  const { snapshot, host: snapshotHost = host } = staged
    ? await step('snapshot', () => sourceWorker.snapshot({ source, id, kind }, summary))
    : {}
  placement.host = snapshotHost
  const { worker } = workersOn(snapshotHost)

  const transfer = staged ? 'upload' : 'dump'
  const stored = await step(
    transfer,
    () =>
      worker[transfer](
        { ...point, kind, versions: preflight.versions, estimateBytes: preflight.estimateBytes, snapshot },
        summary,
      ),
    {
      describe: ({ storedBytes }) => `${formatBytes(storedBytes)} stored`,
    },
  )

  const { attempt, digest, sizeBytes, storedBytes, omissions } = stored
  const manifest = { ...input, id, attempt, digest, preflightWarnings: preflight.warnings, workflowId, runId }
  const {
    parents = [],
    shrink,
    shrinkNotes = [],
    hasWal,
    isRetentionDue,
    isVerificationDue,
    lockWarning,
    forkWarning,
    configWarning,
  } = await step('publish', () => control.publish(manifest, id))

  run.notes.push(...(preflight.notes ?? []), ...(stored.note ? [stored.note] : []), ...shrinkNotes)
  run.warn('quota', preflight.quotaWarning)
  run.addWarnings([...preflight.warnings, ...stored.warnings])
  run.warn('object-lock', lockWarning)
  run.warn('forked-history', forkWarning)
  run.warn('unapplied-config', configWarning)
  if (shrink && kind !== 'pre_restore') run.warn('source-shrank', shrinkWarning(source, shrink, hasWal))
  if (staged)
    await step('removeSnapshot', () =>
      worker.removeSnapshot({ source, id }, id).catch((error: unknown) => {
        // Another worker can remove a snapshot from the source's server. The lost worker removes its own files when it
        // returns.
        if (!isWorkerLost(error)) throw error
        return sourceWorker.removeSnapshot({ source, id }, id)
      }),
    ).catch(tolerate(({ message }) => run.warn('leftover', `Cannot remove the temporary files of ${id}: ${message}`)))
  return {
    ...point,
    driver,
    kind,
    sizeBytes,
    storedBytes,
    omissions,
    parents: unlessEmpty(parents),
    isRetentionDue,
    isVerificationDue,
    isUnapplied: configWarning !== undefined || undefined,
  }
}

/** Returns undefined if no verification failed, but the worker was unable to check a recovery point. */
async function verify(
  run: Run,
  points: PublishedPoint[],
  depth: VerificationDepth,
): Promise<BackupResult['verification']> {
  run.phase('verification')
  let ok = true
  let isComplete = true
  for (const { source, id, repository } of points) {
    const result = await run
      .step(['verification', repository], () =>
        runChild('verifyRestore', nameChild('verification', repository), {
          source,
          recoveryPoint: id,
          depth,
          repository,
        }),
      )
      .catch(
        tolerate(({ code, message, details }) => {
          // The replay of the earlier WAL has failed, which this backup does not need.
          if (details.isPointVerified) return void run.warn('wal-missing', message)
          const isUnverifiable = code === 'NOT_VERIFIABLE'
          isComplete = false
          ok &&= isUnverifiable
          if (isUnverifiable) run.warn('not-checked', `${id} is stored, but not verified: ${message}`)
          else run.warn('verification-failed', `the verification${formatLocation(repository)} failed: ${message}`)
        }),
      )
    if (result) run.warn('not-recorded', describeMissingRecord(result))
    run.notes.push(...(result?.notes ?? []))
  }
  return ok && !isComplete ? undefined : { ok, depth }
}

/**
 * Replicates a source to each of the given repositories after a backup. A failure becomes a warning, and the next
 * replication catches up. After an outage, a scheduled backup starts that replication itself.
 */
async function replicate(run: Run, { source, id }: PublishedPoint, repositories: string[] = []) {
  const replicas: string[] = []
  const pruned: PruneSummary[] = []
  for (const to of repositories) {
    run.phase('replicas')
    const step = ['replicate', to] as const
    const replicateNow = () => run.step(step, () => runChild('replicate', `replicas/${to}`, { source, to }))
    const replicateIfReachable = async () => {
      const { worker } = await findRepositoryWorker(source, 'replicate')
      await worker.planReplication({ source, to, retrieve: false }, to)
      await replicateNow()
    }
    const report = await replicateNow().catch(
      tolerate((failure) => {
        const { code, message } = failure
        noteOutage({ failure, probe: replicateIfReachable, isRepairedByProbe: true })
        if (code === 'BUSY') run.setStep(step, 'skipped', `another run is already replicating: ${message}`)
        else run.warn('not-replicated', `replication to ${to}: ${message}`)
      }),
    )
    if (!report) continue
    if (report.replicas.some(({ replicated }) => replicated.includes(id))) replicas.push(to)
    pruned.push(...report.replicas.flatMap((replica) => replica.pruned ?? []))
    for (const warning of report.warnings) run.warn(warning.id, `replication to ${formatWarning(warning)}`)
  }
  return { replicas, pruned }
}

async function applyRetention(run: Run, source: string, repository: string | undefined): Promise<PruneSummary[]> {
  const step = ['retention', repository] as const
  run.phase('retention')
  try {
    const prune = () =>
      CancellationScope.nonCancellable(() =>
        runChild('retention', nameChild('retention', repository), { source, repository }),
      )
    const reports = await run.step(step, prune)
    run.notes.push(...reports.flatMap(({ suspended }) => suspended ?? []))
    return listPruned(reports)
  } catch (error) {
    const { code, message } = rootFailure(error)
    if (code === 'BUSY') run.setStep(step, 'skipped', `postponed to the next run: ${message}`)
    else run.warn('step-failed', `retention${formatLocation(repository)}: ${message}`)
    return []
  }
}

/** How long a scheduled backup waits for a worker with the applied configuration, as during a rolling restart. */
const CONFIG_WAIT_MS = 30 * 60_000
/** Longer than a worker keeps the configuration of an idle run, so that the next attempt gets a reloaded one. */
const CONFIG_RETRY_MS = 40_000

/**
 * Runs `body` on workers that have the applied configuration. If there are none, lets another worker take a marked
 * backup. With `isPatient`, it first waits for such a worker, and holds no lock meanwhile.
 */
async function withAppliedConfig<T>(run: Run, isPatient: boolean, body: () => Promise<T>): Promise<T> {
  let deadline: number | undefined
  while (true) {
    try {
      return await body()
    } catch (error) {
      const { code, reason } = rootFailure(error)
      if (code !== 'CONFIG_DIFFERS') throw error
      deadline ??= Date.now() + (isPatient ? CONFIG_WAIT_MS : 0)
      if (Date.now() >= deadline) break
      await run.step('awaitConfig', () => sleep(CONFIG_RETRY_MS), { detail: reason })
    }
  }
  acceptUnappliedConfig()
  return body()
}

/**
 * Runs `body` within the source's backup window if a schedule started the run, and immediately otherwise.
 *
 * @throws WINDOW_CLOSED if `body` was cancelled because the window closed.
 */
async function withinBackupWindow<T>(run: Run, source: string, body: () => Promise<T>): Promise<T> {
  const closesAt = isScheduledRun() ? await waitForBackupWindow(run, source) : undefined
  if (closesAt === undefined) return body()
  try {
    return await CancellationScope.withTimeout(Math.max(1, Date.parse(closesAt) - Date.now()), body)
  } catch (error) {
    if (!isCancellation(error) || Date.now() < Date.parse(closesAt)) throw error
    const message = `the backup of ${source} did not finish before its backup window closed at ${closesAt}`
    throw workflowFailure('WINDOW_CLOSED', message, {
      object: source,
      next: fillKnownNames(ERRORS.WINDOW_CLOSED.next, { source }),
    })
  }
}

/**
 * Waits until a backup window is open. Returns the ISO time by which the backup must finish, or undefined if it has no
 * deadline.
 */
async function waitForBackupWindow(run: Run, source: string): Promise<string | undefined> {
  while (true) {
    const { opensAt, closesAt } = await lookup.checkBackupWindow({ source, at: new Date().toISOString() })
    if (opensAt === undefined) return closesAt
    run.phase('window')
    await run.step('window', () => sleep(Math.max(1, Date.parse(opensAt) - Date.now())), {
      detail: `opens at ${opensAt}`,
    })
  }
}
