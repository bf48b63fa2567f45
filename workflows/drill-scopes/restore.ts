/**
 * The drill scope `restore`: restores a source or a set to scratch instances, checks the instances, and removes them.
 */
import { CancellationScope, isCancellation, workflowInfo } from '@temporalio/workflow'
import type { DrillChoice, RestoreDrillConfig } from '../../activities/drills/plan-restore-drill.ts'
import type { CheckOutcome, DrillFindings } from '../../src/contract/drills.ts'
import type { WorkflowResult } from '../../src/contract/results.ts'
import { formatList, plural } from '../../src/core/format.ts'
import { measureRecovery, type RecoveryMeasurement, type RecoveryObjectives } from '../../src/core/measurement.ts'
import type { RecoveryWindow } from '../../src/core/wal/pitr-plan.ts'
import { attributeWarnings, formatWarning } from '../../src/core/warnings.ts'
import { cleanupWorker, control, dataWorker, findRepositoryWorker } from '../lib/activity-options.ts'
import { runChild } from '../lib/define-workflow.ts'
import { rootFailure, workflowFailure } from '../lib/failure.ts'
import { measureSetRestore } from '../lib/measure-restore.ts'
import { isWorkerLost, withWorkerFallback } from '../lib/retry-on-worker.ts'
import type { Run } from '../lib/run-state.ts'
import { withLocks } from '../lib/with-locks.ts'

type RestoredSource = WorkflowResult<'restore' | 'pointInTimeRecovery'>

/** The request of a drill, and its findings so far. */
interface RestoreDrill {
  run: Run
  settings: RestoreDrillConfig
  request: { requestedBy: string; reason: string }
  checks: CheckOutcome[]
  skipped: string[]
  measurements: Map<string, RecoveryMeasurement>
  hosts: Set<string>
  removed: string[]
  /** The instances on lost data workers. */
  abandoned: string[]
  cleanupProblems: string[]
  interruptedBy?: string
}

/**
 * Tests the sources one after another, so that only one scratch instance needs disk space at a time. A failed source
 * does not stop the others, but a real restore of the source that is being tested ends the drill.
 *
 * @throws NOT_FOUND or TARGET_OUT_OF_RANGE if the drill has no state to restore.
 * @throws SOURCE_UNFIT if no source can be restored without its live server.
 */
export async function runRestoreDrill(
  run: Run,
  settings: RestoreDrillConfig,
  request: RestoreDrill['request'],
): Promise<DrillFindings> {
  const subject = settings.source ?? settings.set ?? ''
  run.phase('check')
  const { sources, objectives } = await control.listDrillSources(settings)
  const plan = await run.step('choosePoint', () => planDrill(settings, sources), {
    describe: (plan) => plan.description,
  })

  const findings = {
    checks: [],
    skipped: (plan.warnings ?? []).map(formatWarning),
    removed: [],
    abandoned: [],
    cleanupProblems: [],
  }
  const drill: RestoreDrill = { run, settings, request, ...findings, measurements: new Map(), hosts: new Set() }
  for (const choice of plan.choices) {
    if (run.isCancelled || drill.interruptedBy)
      drill.skipped.push(`${choice.source} was not restored: the drill was stopped`)
    else await testSource(drill, choice, plan.liveServerHints.get(choice.source))
  }

  const { checks, skipped, measurements, hosts, removed, abandoned, cleanupProblems, interruptedBy } = drill
  const isPassing = !run.isCancelled && !interruptedBy && checks.every(({ ok }) => ok)
  if (isPassing && measurements.size === 0)
    checks.push({ name: `${subject}: restored sources`, ok: false, expected: 'at least one', found: 'none' })
  const removals = [
    ...(removed.length > 0 ? [`Removed ${plural(removed.length, 'scratch instance')}: ${removed.join(', ')}`] : []),
    ...abandoned.map((instance) => `${instance} is removed when that worker returns`),
  ]
  const removal = removals.join('; ') || 'No instance remained'
  return {
    summary: `Tested the restore of ${subject} from ${plan.description}; ${measurements.size} of ${plural(sources.length, 'source')} restored.`,
    recoveries: listRecoveries(drill, sources, objectives),
    checks,
    skipped: [
      ...skipped,
      'No live data was replaced and no application was stopped or started: the drill uses scratch instances',
    ],
    host: hosts.size > 0 ? formatList([...hosts]) : undefined,
    cleanup: { ok: cleanupProblems.length === 0, detail: cleanupProblems.join('; ') || removal },
    interruptedBy,
  }
}

async function planDrill(drill: RestoreDrillConfig, sources: string[]) {
  const windows: Record<string, RecoveryWindow[]> = {}
  const liveServerHints = new Map<string, string>()
  for (const source of sources) {
    const { worker } = await findRepositoryWorker(source, 'verify')
    const found = await worker.inspectRestoreOptions({ source, withWindows: drill.from !== 'random' }, source)
    if (found.windows.length > 0) windows[source] = found.windows
    if (found.liveServerHint) liveServerHints.set(source, found.liveServerHint)
  }
  const subject = drill.source ?? drill.set
  if (liveServerHints.size === sources.length)
    throw workflowFailure('SOURCE_UNFIT', `Cannot test the restore of ${subject}: it would write to the live server`, {
      object: subject,
      next: `${[...liveServerHints.values()][0]}; then run: holdfast drill run --scope restore ${subject}`,
    })
  return { ...(await control.planRestoreDrill({ drill, sources, windows })), liveServerHints }
}

/** Restores, checks and removes one source. Records a failure or a cancellation instead of throwing it. */
async function testSource(drill: RestoreDrill, choice: DrillChoice, liveServerHint?: string): Promise<void> {
  const { run, checks, skipped } = drill
  const { source, id, moment } = choice
  const restoreCheck = { name: `${source}: restore`, expected: 'a complete restore' }
  let attempted = restoreCheck
  if (id === undefined && !moment) {
    if (choice.isOptional)
      skipped.push(`${source} was not restored: the recovery set has no recovery point of this optional source`)
    else
      checks.push({
        ...attempted,
        ok: false,
        found: `no recovery point in the set. Next: holdfast backup --set ${drill.settings.set}`,
      })
    return
  }
  const test = async () => {
    if (liveServerHint) {
      skipped.push(`${source} was only read, because a restore would write to its live server: ${liveServerHint}`)
      attempted = { name: `${source}: stored objects`, expected: 'intact' }
      await run.step(['read', source], () =>
        runChild('verifyRestore', source, { source, recoveryPoint: id, depth: 'read' }),
      )
      return void checks.push({ ...attempted, ok: true, found: 'intact' })
    }
    run.phase('restore')
    attempted = restoreCheck
    if (await testOnServer(drill, choice, restoreCheck)) return
    const restored = await run.step(['restore', source], () => restoreSource(drill, choice), {
      describe: ({ instance }) => instance,
    })
    const checkCount = checks.length
    try {
      drill.measurements.set(source, restored.measurement)
      checks.push({ ...attempted, ok: true, found: attempted.expected })
      attempted = { name: `${source}: checks`, expected: 'all checks run' }
      await checkInstance(drill, choice, restored)
    } catch (error) {
      if (isWorkerLost(error)) {
        // The source is restored again, and only that restore counts.
        checks.length = checkCount
        drill.measurements.delete(source)
        drill.abandoned.push(`${restored.instance} on ${restored.host}`)
      } else await removeInstance(drill, restored)
      throw error
    }
    await removeInstance(drill, restored)
  }
  // The lock keeps retention from pruning the recovery point between the restore and its checks.
  const lock = {
    resources: [`points/${source}`],
    operation: 'drill' as const,
    wait: true,
    description: `restore drill of ${source}`,
  }
  await withLocks(run, lock, () => withWorkerFallback(run, undefined, test)).catch((error: unknown) => {
    const { code, message, details } = rootFailure(error)
    if (code === 'PREEMPTED') drill.interruptedBy = String(details.object)
    if (code === 'PREEMPTED' || isCancellation(error))
      skipped.push(`${source} was not tested completely: the drill was stopped`)
    else checks.push({ ...attempted, ok: false, found: message })
    if ('isRollbackFailed' in details)
      drill.cleanupProblems.push(`The failed restore of ${source} may have left files: holdfast instance list`)
  })
}

/**
 * Restores a dump into a new database on the drill's server, runs the source's SQL checks there, and drops the
 * database. Returns false, and does nothing, if the drill has no server or the source makes no dumps.
 */
async function testOnServer(
  drill: RestoreDrill,
  { source, id = '' }: DrillChoice,
  restoreCheck: { name: string; expected: string },
) {
  const { run, request, checks } = drill
  const { server, scenario } = drill.settings
  if (server === undefined) return false
  const { format, host } = await control.resolveSource({ source, repositoryOnly: true, server })
  if (format !== 'dump') {
    drill.skipped.push(`${source} was not restored to ${server}, because it is not a PostgreSQL dump`)
    return false
  }
  const copy = { source, server, database: `holdfast_drill_${workflowInfo().runId.slice(-12)}_${checks.length}` }
  const name = `${copy.database} on ${server}`
  try {
    const restore = () =>
      runChild('restore', source, { ...request, source, scenario, recoveryPoint: id, server, into: copy.database })
    const {
      measurement,
      warnings = [],
      notes = [],
    } = await run.step(['restore', source], restore, { describe: () => name })
    drill.measurements.set(source, measurement)
    drill.skipped.push(...attributeWarnings(source, warnings).map(formatWarning))
    checks.push({ ...restoreCheck, ok: true, found: notes.join('; ') })
    run.phase('verification')
    const results = await run.step(['check', source], () => dataWorker(host, 'restore').checkDrillCopy(copy, name))
    checks.push(...results.map((check) => ({ ...check, name: `${source}: ${check.name}` })))
    drill.hosts.add(server)
  } finally {
    await CancellationScope.nonCancellable(() =>
      run.step(['remove', source], () => cleanupWorker(host).dropDrillCopy(copy, name)),
    ).then(
      () => drill.removed.push(name),
      (error: unknown) =>
        drill.cleanupProblems.push(
          `${name} may remain: ${rootFailure(error).reason}. Run: drop database ${copy.database}`,
        ),
    )
  }
  return true
}

/**
 * Runs the restore workflow that an operator would run. It neither connects to the live server nor makes it archive its
 * current WAL.
 */
async function restoreSource(
  drill: RestoreDrill,
  { source, id = '', replaysWal, moment }: DrillChoice,
): Promise<RestoredSource> {
  const { request, settings, skipped } = drill
  const { scenario } = settings
  if (!moment)
    return runChild('restore', source, {
      ...request,
      source,
      scenario,
      recoveryPoint: id,
      target: replaysWal ? { endOfLog: true } : undefined,
    })
  const input = { ...request, source, scenario, switchWal: false }
  try {
    return await runChild('pointInTimeRecovery', source, { ...input, target: moment })
  } catch (error) {
    // PostgreSQL recognizes a target time only by a later commit, which the archive of a quiet database may not have.
    if (rootFailure(error).code !== 'TARGET_NOT_REACHED') throw error
    skipped.push(
      `${source} was restored to the end of its WAL archive, because replay found no commit after ${moment.time}`,
    )
    return runChild('pointInTimeRecovery', `${source}-latest`, {
      ...input,
      target: { endOfLog: true, timeline: moment.timeline },
    })
  }
}

/** Runs the checks of a full verification on the restored instance. */
async function checkInstance(
  { run, checks, skipped, hosts }: RestoreDrill,
  choice: DrillChoice,
  restored: RestoredSource,
): Promise<void> {
  const { source, instance, host, repository, connection = '', database } = restored
  const isReplayed = choice.replaysWal === true || choice.moment !== undefined
  const id = 'base' in restored ? restored.base : restored.id
  if (isReplayed)
    skipped.push(`${source}: the contents were not compared with ${id}, because the replayed WAL has changed them`)
  if ('base' in restored && restored.target.time && restored.stoppedAt.time) {
    const time = restored.target.time
    const last = restored.stoppedAt.time
    const ok = Date.parse(last) <= Date.parse(time)
    checks.push({ name: `${source}: last restored write`, ok, expected: `at or before ${time}`, found: last })
  }
  run.phase('verification')
  const verify = () =>
    dataWorker(host, 'verify').verifyInstance(
      { source, id, repository, instance, connection, database, isReplayed },
      instance,
    )
  const result = await run.step(['check', source], verify, {
    describe: ({ passed, total }) => `${passed} of ${total} checks passed`,
  })
  checks.push(...result.checks.map((check) => ({ ...check, name: `${source}: ${check.name}` })))
  hosts.add(result.location)
}

async function removeInstance(
  { run, removed, abandoned, cleanupProblems }: RestoreDrill,
  { source, instance, host }: RestoredSource,
): Promise<void> {
  const remove = async () => {
    await cleanupWorker(host).discardInstance({ source, instance }, instance)
    const { found } = await cleanupWorker(host).findInstance({ source, instance }, instance)
    if (found) throw workflowFailure('PROCESS_FAILED', 'its directory still exists', { object: instance })
  }
  try {
    await CancellationScope.nonCancellable(() => run.step(['remove', source], remove))
    removed.push(instance)
  } catch (error) {
    if (isWorkerLost(error)) return void abandoned.push(`${instance} on ${host}`)
    cleanupProblems.push(
      `${instance} was not removed: ${rootFailure(error).reason}. Run: holdfast instance discard ${source} ${instance}`,
    )
  }
}

/** Returns the measurement of each restored source and, for a set, of the whole set. */
function listRecoveries(
  { run, settings, measurements }: RestoreDrill,
  sources: string[],
  objectives: RecoveryObjectives,
) {
  const members = sources.map((source) => ({ source, measurement: measurements.get(source) }))
  const recoveries = members.flatMap(({ source, measurement }) =>
    measurement ? [{ kind: 'restore' as const, name: `restore of ${source}`, measurement }] : [],
  )
  const isComplete = measurements.size === sources.length
  if (settings.set !== undefined || !isComplete) {
    const seconds = isComplete
      ? recoveries.reduce((sum, { measurement }) => sum + (measurement.rto.seconds ?? 0), 0)
      : undefined
    const basis = isComplete ? 'the sum of the restores, which run one after another' : 'a source was not restored'
    const { rpo } = measureSetRestore(run, objectives, members)
    const measurement = { ...measureRecovery(objectives, { seconds, waitingSeconds: 0, basis }, rpo), rpo }
    recoveries.unshift({ kind: 'restore', name: `restore of ${settings.set ?? settings.source}`, measurement })
  }
  if (settings.from === 'newest') return recoveries
  const basis = 'the drill restored an earlier state on purpose'
  return recoveries.map(({ measurement, ...recovery }) => ({
    ...recovery,
    measurement: { ...measurement, rpo: { basis, objectiveSeconds: measurement.rpo.objectiveSeconds } },
  }))
}
