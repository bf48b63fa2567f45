/**
 * Wraps a driver for use with one configured source (a database or other system to back up). The wrapper does the work
 * that all drivers need: it manages scratch directories, handles cancellation, rejects unsupported options, checks free
 * disk space, and checks the operator's confirmation before live data is overwritten.
 */
import { dirname } from 'node:path'
import { errors, hasErrorCode, HoldfastError, messageOf } from '../core/errors.ts'
import { createSilentContext, type DriverContext } from '../core/progress.ts'
import type { Manifest } from '../core/records/schemas.ts'
import { requireResponsive } from '../util/filesystem/mounts.ts'
import { watchMemoryKills } from '../util/process/memory.ts'
import type { ArtifactSink } from '../repository/stream/artifact-sink.ts'
import type { ArtifactSource } from '../repository/stream/artifact-source.ts'
import type { ConfirmedJob, Driver, InPlace, LiveTarget, RestoreOption } from '../driver-kit/driver.ts'
import type {
  BackupRequest,
  DriverRestoreOptions,
  Job,
  ReplayStopTarget,
  RestoredInstance,
  RestoreJob,
  SourceContext,
  VerifyJob,
} from '../driver-kit/job.ts'
import { formatFailedCheck } from '../driver-kit/checks.ts'
import { requireConfirmed } from '../driver-kit/confirm-in-place.ts'
import { requireFreeSpace } from '../util/filesystem/free-space.ts'
import {
  createMarkedDir,
  ensureMarkedDir,
  removeMarkedDir,
  reportFailedRemoval,
  requireMarkedDir,
} from '../driver-kit/scratch-dir.ts'
import { removeServerDir } from '../driver-kit/scratch-server.ts'

/**
 * A configured source bound to its driver, for use by activities and commands. Its methods correspond to the `Driver`
 * methods, but take a `DriverContext` instead of a job.
 */
export type Source = ReturnType<typeof openSource>

/** The arguments that all steps of one restore in place share. */
export interface InPlaceRequest {
  context: DriverContext
  manifest: Manifest
  artifacts: ArtifactSource
  /** The scratch directory of the restore. Its contents are kept between steps and attempts. */
  dir: string
  options?: DriverRestoreOptions
}

/** The directory, options and point-in-time target of a restore to a new instance. */
interface NewInstanceRequest extends Pick<RestoreJob<unknown>, 'promote' | 'depth' | 'isSourceLost' | 'filterRows'> {
  dir: string
  options?: DriverRestoreOptions
  to?: ReplayStopTarget
  /** Called after the empty directory was created, before the driver runs. */
  onCreated?(): Promise<void>
}

/** Binds a driver to a source. No connection is opened until a method of the result is called. */
export function openSource<C extends { driver: string }>(driver: Driver<C>, source: SourceContext<C>) {
  const runJob = createJobRunner(source)
  const runLiveJob = createJobRunner(source, { usesLiveData: true })
  const bindJobs = <T extends object>(capability: T | undefined) =>
    bind<T, DriverContext>(capability, (method, context: DriverContext, ...rest) =>
      runJob(context, (job) => method(job, ...rest)),
    )
  const destroy = async ({ dir }: { dir: string }) => {
    await requireMarkedDir(dir)
    await runJob(createSilentContext(), async (job) => driver.cleanup?.({ ...job, dir }))
    await removeScratchDir(driver, dir)
  }
  const requireOptions = (options: DriverRestoreOptions) => refuseUnsupportedOptions(source, driver, options, false)
  return {
    kind: source.config.driver,
    increments: driver.increments,
    /** The options that a restore to a new instance or a restore in place supports. */
    restoreOptions: [...new Set([...(driver.restoreOptions ?? []), ...(driver.inPlace?.restoreOptions ?? [])])],
    partsHint: driver.partsHint,
    isIntoName: driver.isIntoName,
    /** Throws INPUT_INVALID unless a restore to a new instance supports the options. */
    requireOptions,
    preflight: (context: DriverContext) => runLiveJob(context, driver.preflight),
    mark: async (context: DriverContext, label: string) => runJob(context, async (job) => driver.mark?.(job, label)),
    backup: (context: DriverContext, request: BackupRequest, sink: ArtifactSink) =>
      runLiveJob(context, (job) => explainMemoryKills(() => driver.backup({ ...job, request, sink }))),
    /**
     * Removes the leftovers of an earlier attempt, and restores to a new instance. A failed restore leaves nothing
     * behind.
     */
    async restore(context: DriverContext, manifest: Manifest, artifacts: ArtifactSource, request: NewInstanceRequest) {
      const { dir, options = {}, to, onCreated, ...flags } = request
      requireOptions(options)
      if (to && !to.endOfLog && !driver.pointInTime) throw noReplayError(manifest)
      await destroy({ dir })
      await createMarkedDir(dir)
      await onCreated?.()
      const restore = { manifest, artifacts: withSpaceCheck(artifacts), dir, options, stopAt: to, ...flags }
      return runJob(context, (job) => explainMemoryKills(() => driver.restore({ ...job, ...restore }))).catch(
        async (error: unknown) => {
          await destroy({ dir }).catch(reportFailedRemoval(error, dir))
          throw error
        },
      )
    },
    async verify(
      context: DriverContext,
      manifest: Manifest,
      instance: RestoredInstance,
      scope: Pick<VerifyJob<C>, 'depth' | 'checks' | 'artifacts'>,
    ) {
      const requireNoKill = await watchMemoryKills()
      const checks = await runJob(context, (job) =>
        explainMemoryKills(() => driver.verify({ ...job, ...scope, manifest, instance, dir: instance.dir })),
      )
      const failed = checks.find(({ ok }) => !ok)
      if (failed) await requireNoKill(formatFailedCheck(failed))
      return checks
    },
    /** Stops a restored instance and removes its directory. Idempotent, and also works after a partial restore. */
    destroy,
    inPlace: driver.inPlace && openInPlace(source, driver, driver.inPlace),
    inPlaceHint: driver.inPlaceHint,
    liveServerHint: driver.liveServerHint?.(source.config),
    snapshots: bindJobs(driver.snapshots),
    externalRepository: bindJobs(driver.externalRepository),
    importer: bindJobs(driver.importer),
    pointInTime: bind<NonNullable<Driver<C>['pointInTime']>, never>(driver.pointInTime, (method, ...args) =>
      method(source, ...args),
    ),
  }
}

function openInPlace<C extends { driver: string }>(
  source: SourceContext<C>,
  driver: Driver<C>,
  inPlace: InPlace<C, unknown>,
) {
  const runJob = createJobRunner(source, { usesLiveData: true })
  const runStep = <T>(
    { context, options = {}, artifacts, ...rest }: InPlaceRequest,
    confirm: string,
    step: (job: ConfirmedJob<C>) => Promise<T>,
  ) =>
    runJob(context, (job) =>
      step({
        ...job,
        ...rest,
        options,
        artifacts: withSpaceCheck(artifacts),
        confirm,
        requireConfirmed: async (target) =>
          requireConfirmed(rest.manifest, confirm, target ?? (await inPlace.identify(job, options))),
      }),
    )
  const postChecks = inPlace.postChecks?.(source.config) ?? []
  const { diff } = inPlace
  return {
    /**
     * Returns the fingerprint of the live system that the restore would overwrite. The operator must repeat this value
     * to confirm the restore.
     */
    fingerprint: async (context: DriverContext, options: DriverRestoreOptions = {}) =>
      (await runJob(context, (job) => inPlace.identify(job, options))).fingerprint,
    /** Describes the live system that the restore would overwrite. */
    identify: (context: DriverContext, options: DriverRestoreOptions) =>
      runJob(context, (job) => inPlace.identify(job, options)),
    /**
     * Checks the options, the preconditions and the confirmation, without changing anything. Returns the limits of the
     * restore.
     */
    check: (request: Omit<InPlaceRequest, 'dir'>, confirm: string) =>
      runStep({ ...request, dir: '' }, confirm, async (job) => {
        refuseUnsupportedOptions(source, driver, job.options, true)
        const limits = await inPlace.check?.(job)
        if (!(await inPlace.isResuming?.(job))) await job.requireConfirmed()
        return limits ?? undefined
      }),
    /**
     * Checks the options and the preconditions, and returns the live target and the changes that the restore would
     * make. If the driver could compare the data but did not, `difference` is the reason.
     */
    preview: (request: Omit<InPlaceRequest, 'dir'>) =>
      runStep({ ...request, dir: '' }, '', async (job) => {
        refuseUnsupportedOptions(source, driver, job.options, true)
        // A driver that checks the confirmation itself describes the target in more detail than `identify`.
        const described: (LiveTarget | undefined)[] = []
        const limits =
          (await inPlace.check?.({ ...job, requireConfirmed: async (target) => void described.push(target) })) ??
          undefined
        const target = described[0] ?? (await inPlace.identify(job, job.options))
        const omissions = inPlace.selectOmissions?.(job)
        if (!inPlace.isDiffExpensive)
          return { target, limits, omissions, difference: await diff?.(job).catch(messageOf) }
        return {
          target,
          limits,
          omissions,
          difference: `comparing takes long. To list them, run holdfast point diff ${source.source} ${job.manifest.id}`,
        }
      }),
    diff: diff && ((request: Omit<InPlaceRequest, 'dir'>) => runStep({ ...request, dir: '' }, '', diff)),
    async stage(request: InPlaceRequest) {
      await ensureMarkedDir(request.dir)
      return runStep(request, '', (job) => explainMemoryKills(() => inPlace.stage(job)))
    },
    async commit(request: InPlaceRequest, confirm: string, staged: unknown) {
      await ensureMarkedDir(request.dir)
      const result = await runStep(request, confirm, (job) => inPlace.commit(job, staged))
      await removeScratchDir(driver, request.dir)
      return result
    },
    async rollback(request: InPlaceRequest) {
      await runStep(request, '', async (job) => inPlace.rollback?.(job))
      await removeScratchDir(driver, request.dir)
    },
    postChecks: postChecks.map(({ name, run }) => ({ name, run: (context: DriverContext) => runJob(context, run) })),
    restoresProjections: (options: DriverRestoreOptions) => inPlace.restoresProjections?.(options) ?? false,
  }
}

/**
 * Returns a function that builds a job for the source and runs an operation with that job. Any error after an abort
 * becomes CANCELLED.
 *
 * @param usesLiveData - If true, the operation fails with SOURCE_UNREACHABLE if the source's local path does not
 *   answer.
 */
function createJobRunner<C>(source: SourceContext<C>, { usesLiveData = false } = {}) {
  const path = usesLiveData && source.path
  return async <T>(
    { signal, onProgress, requireCurrent }: DriverContext,
    operation: (job: Job<C>) => Promise<T>,
  ): Promise<T> => {
    try {
      if (path) await requireResponsive(path, 'SOURCE_UNREACHABLE')
      return await operation({ ...source, signal, onProgress, requireCurrent })
    } catch (error) {
      if (!signal.aborted || hasErrorCode(error, 'CANCELLED')) throw error
      const reason = error instanceof HoldfastError ? `: ${error.message}` : ''
      throw errors.cancelled(`the operation on ${source.source} was cancelled${reason}`, {
        object: source.source,
        cause: error,
      })
    }
  }
}

/** Runs an operation that changes no live data. Its failure becomes MEMORY_SHORT if a killed program can explain it. */
async function explainMemoryKills<T>(operation: () => Promise<T>): Promise<T> {
  const requireNoKill = await watchMemoryKills()
  return operation().catch(async (error: unknown) => {
    if (hasErrorCode(error, 'PROCESS_FAILED', 'INTEGRITY', 'VERIFY_FAILED', 'SOURCE_UNREACHABLE'))
      await requireNoKill(error.message)
    throw error
  })
}

type Method = (...args: unknown[]) => Promise<unknown>
type BoundMethod<M, First> = M extends (first: never, ...rest: infer Rest) => infer Result
  ? (...args: [First] extends [never] ? Rest : [First, ...Rest]) => Result
  : undefined
/**
 * Maps the driver methods in `T` to the signatures that callers use. Each method's first parameter, the job, is
 * replaced with a parameter of type `First`, or removed if `First` is `never`.
 */
type Bound<T, First> = { [K in keyof T]: BoundMethod<T[K], First> }

function bind<T extends object, First>(capability: T | undefined, call: (method: Method, ...args: never[]) => unknown) {
  const methods = Object.entries(capability ?? {}).filter(([, method]) => method !== undefined)
  const bound = methods.map(([name, method]) => [name, (...args: never[]) => call(method as Method, ...args)])
  return capability && (Object.fromEntries(bound) as Bound<T, First>)
}

const removeScratchDir = ({ startsServers }: { startsServers?: boolean }, dir: string): Promise<void> =>
  startsServers ? removeServerDir(dir) : removeMarkedDir(dir)

const withSpaceCheck = (artifacts: ArtifactSource): ArtifactSource => ({
  ...artifacts,
  async toFile(artifact, path) {
    await requireFreeSpace(dirname(path), artifact.plainBytes ?? 0, `download ${artifact.part}`)
    return artifacts.toFile(artifact, path)
  },
})

const noReplayError = ({ source, id, driver }: Manifest) =>
  errors.targetOutOfRange(
    `Cannot replay to a point in time: the ${driver} driver does not support point-in-time recovery`,
    {
      object: `${source}/${id}`,
      next: 'choose the recovery point by its id',
    },
  )

/**
 * Throws INPUT_INVALID for a restore option that the driver does not support, so that no option is silently ignored.
 * The option `tables` is skipped, because the restore activity checks it.
 */
export function refuseUnsupportedOptions<C extends { driver: string }>(
  { source, config }: Pick<SourceContext<C>, 'source' | 'config'>,
  driver: Driver<C>,
  options: DriverRestoreOptions,
  isInPlace: boolean,
): void {
  const inPlace = driver.inPlace?.restoreOptions ?? []
  const newInstance = driver.restoreOptions ?? []
  const [supported, other] = isInPlace ? [inPlace, newInstance] : [newInstance, inPlace]
  const given = Object.keys(options) as RestoreOption[]
  const option = given.find((name) => name !== 'tables' && options[name] !== undefined && !supported.includes(name))
  if (option === undefined) return
  if (option === 'into' && inPlace.includes('server'))
    throw errors.inputInvalid(
      `Cannot restore ${source} into ${options.into}: --into needs to know the kind of destination`,
      {
        object: option,
        next: 'add --server NAME for a database on an entry of servers, --table NAME for a new table, or --offline for a folder',
      },
    )
  if (other.includes(option))
    throw errors.inputInvalid(
      `Cannot restore ${source} with "${option}": this option ${isInPlace ? 'conflicts with' : 'needs'} --in-place`,
      {
        object: option,
        next: `remove the option, or ${isInPlace ? 'remove' : 'add'} --in-place`,
      },
    )
  throw errors.inputInvalid(
    `Cannot restore ${source} with "${option}": the ${config.driver} driver does not support this option`,
    {
      object: option,
      next: `remove the option${supported.length > 0 ? `; supported options: ${supported.join(', ')}` : ' to restore the whole recovery point'}`,
    },
  )
}

/** Throws INPUT_INVALID unless the backups of a source have rows that can be compared without a restore. */
export function requireRevertSupport(
  source: string,
  { canRevertColumns }: { canRevertColumns?: boolean },
  replays = false,
): void {
  if (canRevertColumns && !replays) return
  throw errors.inputInvalid(`Cannot revert values of ${source}: a revert compares two dumps, and replays no log`, {
    object: source,
    next: 'name a source with dumps, or get the old rows in a new table: replace --revert with --into NAME',
  })
}
