/** The activities of the workflow `streamWal`. The receiver outlives reloads, and reports its state by heartbeats. */
import { hash } from 'node:crypto'
import { hostname } from 'node:os'
import { setTimeout as delay } from 'node:timers/promises'
import { Context } from '@temporalio/activity'
import { WorkflowExecutionAlreadyStartedError } from '@temporalio/client'
import { ApplicationFailure } from '@temporalio/common'
import { getConfigEntry } from '../../src/config/lookup.ts'
import type { WorkflowInput } from '../../src/contract/inputs.ts'
import { CONTROL_QUEUE } from '../../src/contract/queues-and-roles.ts'
import type { ServerProblem } from '../../src/contract/server-problems.ts'
import type { StreamedPosition, WalStream, WalStreamState } from '../../src/contract/wal-stream.ts'
import { errors, HoldfastError, messageOf } from '../../src/core/errors.ts'
import { findOutageCause, isOutageError } from '../../src/core/outage-causes.ts'
import { parseLsn } from '../../src/core/wal/lsns.ts'
import { getTraits } from '../../src/drivers/registry.ts'
import { createStoredPointLister } from '../../src/history/recovery-windows.ts'
import { readServerProblems } from '../../src/monitoring/status/server-problems.ts'
import { withClient } from '../../src/postgres/connection/client.ts'
import { dropSlot } from '../../src/postgres/replication/stream-slot.ts'
import { createVerifier } from '../../src/repository/catalog/signing.ts'
import { listRecipients, openSigner } from '../../src/repository/key-files.ts'
import { SAME_CONFIG_ADVICE } from '../../src/temporal/applied-config.ts'
import { sendSparseHeartbeats } from '../runtime/sparse-heartbeats.ts'
import { findWalStream } from '../../src/temporal/wal-streams.ts'
import { redact } from '../../src/util/logging/redaction.ts'
import { waitAtMost } from '../../src/util/process/output.ts'
import { recordTimeline } from '../restore/record-timeline.ts'
import { reportProgress } from '../runtime/heartbeat-context.ts'
import { getSourceConfig, type Services } from '../runtime/services.ts'
import type { WalStreamRequest } from '../../src/driver-kit/capabilities.ts'

/** A connection without progress is replaced. The limit then doubles, so that a slow upload can finish. */
const STALL_MS = { first: 40_000, last: 640_000 }
/** A transfer gets extra time for its size, at 0.5 Mbit/s. Restarting it would send the same bytes again. */
const MIN_BYTES_PER_MS = 64
/** A transfer that has delayed the stream for this long is reported as slow, before the status takes it for stopped. */
const SLOW_MS = 30_000
const SERVER_PROBE_MS = 30_000
const CONFIG_CHECK_MS = 3_000
const RETRY_MS = { transient: 2_000, permanent: 15_000, record: 120_000, backup: 3_600_000 }

/**
 * Creates the activities.
 *
 * @param getServices - Returns the services of the current configuration.
 * @param stopping - Ends the attempt, so that it does not delay the shutdown of the worker.
 */
export function createWalStreamActivities(getServices: () => Services, stopping: AbortSignal) {
  /** By slot. The server of a removed source is known only to the last configuration that streamed from it. */
  const lastServices = new Map<string, Services>()
  return {
    /** Streams until it is cancelled, and connects again after every failure. */
    async receiveWal(stream: WalStream): Promise<void> {
      const activity = Context.current()
      const { activeAt, position, failure, outageCause, serverProblems } = (activity.info.heartbeatDetails ??
        {}) as WalStreamState
      const state: WalStreamState = { activeAt, position, failure, outageCause, serverProblems }
      const publish = (change: WalStreamState) => {
        for (const key of ['failure', 'slotWarning'] as const)
          if (change[key] && !state[key]) activity.log.warn(`WAL streaming of ${stream.source}: ${change[key]}`)
        reportProgress(activity, { phase: 'stream WAL', ...Object.assign(state, change) })
      }
      publish({})
      // While the server is idle, only the times advance.
      sendSparseHeartbeats(activity, () => {
        const { activeAt: _, position: { completeAt, ...stored } = {}, ...rest } = state
        return JSON.stringify([rest, stored, completeAt === undefined])
      })

      const patience = { stallMs: STALL_MS.first }
      const ensureBaseBackup = createGapCheck(getServices, stream.source)
      const recordNewTimeline = createTimelineRecorder(getServices, stream.source)
      const onStored = (stored: StreamedPosition) => {
        // Each connection first compares the last stored WAL, which succeeds even if the store refuses writes.
        if (stored.lsn === state.position?.lsn && !stored.completeAt) return
        if (stored.completeAt) patience.stallMs = STALL_MS.first
        const { completeAt = state.position?.completeAt } = stored
        publish({
          activeAt: new Date().toISOString(),
          position: { ...stored, completeAt },
          failure: undefined,
          outageCause: undefined,
        })
        ensureBaseBackup(stored)
        recordNewTimeline(stored)
      }
      const onSlotChecked = (warning: string | undefined) => publish({ slotWarning: warning && redact(warning) })
      const onSlow = () => publish({ slowAt: new Date().toISOString() })
      const ended = new AbortController()
      const signal = AbortSignal.any([stopping, activity.cancellationSignal, ended.signal])
      const leaveIfOtherServer = async (services: Services) => {
        if (!(await hasUnappliedServer(services, stream.source))) return
        const failure = `the worker on ${hostname()} has another server for ${stream.source} than the applied configuration (${SAME_CONFIG_ADVICE})`
        publish({ failure, outageCause: undefined })
        ended.abort()
      }
      void watchServer(getServices, stream, signal, leaveIfOtherServer, (found) => publish({ serverProblems: found }))

      while (!signal.aborted) {
        const services = getServices()
        const isObsolete = () => signal.aborted || getServices() !== services
        let pauseMs = RETRY_MS.transient
        try {
          requireStream(services, stream)
          await leaveIfOtherServer(services)
          if (signal.aborted) break
          lastServices.set(stream.slot, services)
          await superviseConnection({ services, stream, onStored, onSlotChecked, onSlow, isObsolete, patience })
        } catch (error) {
          const isPermanent = error instanceof HoldfastError && !error.retryable
          if (isPermanent) pauseMs = RETRY_MS.permanent
          const failure = redact(messageOf(error) + (isPermanent ? ` (${error.next})` : ''))
          const outageCause =
            error instanceof HoldfastError ? findOutageCause(error.code, isOutageError(error)) : undefined
          if (!isObsolete()) publish({ failure, outageCause })
        }
        if (!isObsolete()) await delay(pauseMs, undefined, { signal }).catch(() => {})
      }

      // The next attempt may get a worker with the right server. Until then, a heartbeat carries the reason.
      if (ended.signal.aborted) await delay(RETRY_MS.transient)
      if (!stopping.aborted) activity.cancellationSignal.throwIfAborted()
      throw ApplicationFailure.create({ message: 'The worker stops streaming', category: 'BENIGN' })
    },

    /** Drops the slot of a removed stream. Throws NOT_FOUND, with the statement, if its server is no longer known. */
    async dropWalSlot({ source, slot }: WalStream): Promise<void> {
      const services = lastServices.get(slot) ?? getServices()
      if (!Object.hasOwn(services.config.sources, source))
        throw errors.notFound(
          `Cannot drop the replication slot of ${source}, which is no longer configured. Run on its server: select pg_drop_replication_slot('${slot}')`,
          // Another data worker may know the server.
          { object: slot, retryable: true, next: 'drop the slot, which keeps WAL up to max_slot_wal_keep_size' },
        )
      // In a rehearsal with the recovery kit, the slot belongs to the original installation.
      if (getSourceConfig(services.config, source).awaitingRecovery) return
      const signal = AbortSignal.timeout(STALL_MS.first)
      await withClient(await services.liveConnection(source), { signal }, (client) => dropSlot(client, slot))
      lastServices.delete(slot)
    },
  }
}

/** The activities of the `streamWal` workflow. */
export type WalStreamActivities = ReturnType<typeof createWalStreamActivities>

function requireStream({ config }: Services, { source, slot }: WalStream): void {
  if (findWalStream(config, source)?.slot !== slot)
    throw errors.configInvalid(`the configuration of this worker does not stream the WAL of ${source}`, {
      next: 'give all workers the same holdfast.yaml, and run holdfast apply',
    })
  // The WAL of an empty replacement server would hide the end of the lost server's WAL.
  if (getSourceConfig(config, source).awaitingRecovery)
    throw errors.configInvalid(`${source} awaits its recovery`, { next: 'afterwards, remove awaitingRecovery' })
}

/**
 * Returns true if the applied configuration names another server, whose archive must not get this one's WAL. Other
 * differences do not justify losing WAL, and neither does a Temporal server that does not answer.
 */
async function hasUnappliedServer({ client, listUnappliedParts }: Services, source: string): Promise<boolean> {
  if (!listUnappliedParts) return false
  const parts = client.withDeadline(Date.now() + CONFIG_CHECK_MS, () => listUnappliedParts(source))
  return (await parts.catch((): string[] => [])).includes('server')
}

interface SupervisedStream extends Pick<WalStreamRequest, 'onStored' | 'onSlotChecked'> {
  services: Services
  stream: WalStream
  /** Called repeatedly while a large transfer is slow, but not yet overdue. */
  onSlow(): void
  isObsolete(): boolean
  patience: { stallMs: number }
}

/** Streams over one connection until it ends or is obsolete. Throws if it fails or makes no progress. */
async function superviseConnection({ services, stream, isObsolete, patience, onSlow, ...callbacks }: SupervisedStream) {
  const { source, slot } = stream
  const ended = new AbortController()
  let activeAt = performance.now()
  let transferDueAt = 0

  const onTransfer = (bytes: number) => {
    transferDueAt = performance.now() + bytes / MIN_BYTES_PER_MS
  }
  const onStored = (position: StreamedPosition) => {
    if (ended.signal.aborted) return
    activeAt = performance.now()
    transferDueAt = 0
    callbacks.onStored(position)
  }
  const streaming = (async () => {
    const archive = await openStreamedArchive(services, source)
    const { pointInTime } = await services.driver(source)
    await pointInTime?.streamWal?.({ ...callbacks, archive, slot, signal: ended.signal, onStored, onTransfer })
  })()

  // A request to a silent disk cannot be cancelled, so the connection is abandoned if it does not end.
  const interrupted = Promise.withResolvers<void>()
  const timer = setInterval(() => {
    if (isObsolete()) return interrupted.resolve()
    const now = performance.now()
    if (now < transferDueAt && now - activeAt > SLOW_MS) onSlow()
    if (now - Math.max(activeAt, transferDueAt) < patience.stallMs) return
    interrupted.reject(new Error(`the receiver made no progress for ${patience.stallMs / 1000} s, and was restarted`))
    patience.stallMs = Math.min(2 * patience.stallMs, STALL_MS.last)
  }, 500)
  try {
    await Promise.race([streaming, interrupted.promise])
  } finally {
    clearInterval(timer)
    ended.abort()
    await waitAtMost(RETRY_MS.transient, Promise.allSettled([streaming]))
  }
}

/** Opens the archive of a source that streams its WAL, for writing. */
export async function openStreamedArchive({ config, store }: Pick<Services, 'config' | 'store'>, source: string) {
  const archive = getTraits(getSourceConfig(config, source)).streamedArchive ?? ''
  const { repository, compressionLevel } = getConfigEntry('archive', config.archives, archive)
  return {
    archive,
    compressionLevel,
    store: await store(repository),
    verifier: createVerifier(config.signing.publicKeys),
    signer: await openSigner(config.signing),
    recipients: listRecipients(config.encryption),
    identityFile: config.encryption.identityFile,
  }
}

/**
 * Probes the server until `signal` aborts, and starts a base backup if a replay needs one. It runs independently of the
 * connection, so that it also works while the server is idle or refuses the receiver. Never throws.
 */
async function watchServer(
  getServices: () => Services,
  stream: WalStream,
  signal: AbortSignal,
  checkConfig: (services: Services) => Promise<void>,
  report: (problems: ServerProblem[]) => void,
): Promise<void> {
  const { source } = stream
  let lastBackup = { id: '', at: 0 }
  const probe = async (services: Services) => {
    requireStream(services, stream)
    await checkConfig(services)
    signal.throwIfAborted()
    const problems = await readServerProblems(services.config, services, source)
    if (signal.aborted) return
    report(problems)

    const outdated = problems.find(({ kind }) => kind === 'baseOutdated')
    if (!outdated || problems.some(({ kind }) => kind === 'backup')) return
    // The detail names the libraries and the newest base backup.
    const id = `libraries-${hash('sha256', outdated.detail).slice(0, 12)}`
    if (id === lastBackup.id && performance.now() - lastBackup.at < RETRY_MS.backup) return
    await startBaseBackup(services, source, id, outdated.detail)
    lastBackup = { id, at: performance.now() }
  }
  // A server that does not answer keeps its last problems. The receiver reports that it is down.
  do await probe(getServices()).catch(() => {})
  while (await delay(SERVER_PROBE_MS, true, { signal, ref: false }).catch(() => false))
}

/**
 * Returns a function that records each new timeline in the background, whoever has promoted the server. That marks the
 * backups which were taken during the writes that the promotion has discarded.
 */
function createTimelineRecorder(getServices: () => Services, source: string) {
  let last = { timeline: 1, dueAt: Number.POSITIVE_INFINITY }
  return ({ timeline }: StreamedPosition): void => {
    if (timeline === last.timeline && performance.now() < last.dueAt) return
    const attempt = { timeline, dueAt: Number.POSITIVE_INFINITY }
    last = attempt
    void recordTimeline(getServices(), source, AbortSignal.timeout(STALL_MS.first), 'promotion').then((warnings) => {
      if (warnings.length > 0) attempt.dueAt = performance.now() + RETRY_MS.record
    })
  }
}

/** Returns a function that runs `backUpAfterGap` in the background for each new range of WAL, until that has a backup. */
function createGapCheck(getServices: () => Services, source: string) {
  let last = { range: '', dueAt: 0 }
  return (position: StreamedPosition): void => {
    const range = `${position.systemId}-${position.firstWal}`
    if (range === last.range && performance.now() < last.dueAt) return
    const check = { range, dueAt: Number.POSITIVE_INFINITY }
    last = check
    const repeatAfter = (ms: number) => Object.assign(check, { dueAt: performance.now() + ms })
    backUpAfterGap(getServices(), source, position).then(
      (isCovered) => isCovered || repeatAfter(RETRY_MS.backup),
      () => repeatAfter(RETRY_MS.permanent),
    )
  }
}

/**
 * Returns true if a recovery window reaches the streamed WAL. Otherwise starts a base backup, unless the source has none
 * yet or one is running for this range.
 */
async function backUpAfterGap(services: Services, source: string, position: StreamedPosition): Promise<boolean> {
  const listPoints = createStoredPointLister(services, source, [getSourceConfig(services.config, source).repository])
  if ((await listPoints()).length === 0) return false
  const found = await (await services.repositoryDriver(source)).pointInTime?.window?.(listPoints)
  const isCovered = found?.windows.some(
    ({ systemId, timeline, to }) =>
      systemId === position.systemId && timeline === position.timeline && parseLsn(to.lsn) >= parseLsn(position.lsn),
  )
  if (isCovered) return true

  const description = `no earlier backup leads to the WAL from ${position.firstWal} on`
  await startBaseBackup(services, source, `gap-${position.systemId}-${position.firstWal}`, description)
  return false
}

/** Starts a verified base backup, unless one with this `id` is running or has succeeded. */
async function startBaseBackup(services: Services, source: string, id: string, description: string): Promise<void> {
  const input: WorkflowInput<'backup'> = { source, kind: 'full', verify: 'full', wait: true, description }
  await services.client.workflow
    .start('backup', {
      taskQueue: CONTROL_QUEUE,
      workflowId: `backup/${source}/${id}`,
      workflowIdReusePolicy: 'ALLOW_DUPLICATE_FAILED_ONLY',
      args: [input],
      memo: { startedBy: 'WAL streaming' },
    })
    .catch((error: unknown) => {
      if (!(error instanceof WorkflowExecutionAlreadyStartedError)) throw error
    })
}
