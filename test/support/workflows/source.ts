/** Fake activities for a source, and a gate that blocks an activity until the test releases it. */
import { ApplicationFailure } from '@temporalio/common'
import { ActivityFailure, ChildWorkflowFailure, WorkflowFailedError, type WorkflowHandle } from '@temporalio/client'
import { withProgress } from '../../../activities/runtime/heartbeat-context.ts'
import type { PendingDecision } from '../../../src/contract/decisions.ts'
import { viewQuery } from '../../../src/contract/updates-and-signals.ts'
import { asFailure } from '../../../src/core/errors.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import type { Fakes } from './stage.ts'
import { sumCheckCounts } from '../../../src/contract/repository-check.ts'

export const POINT = '20260115_120000_manual'
export const FINGERPRINT = 'shop@127.0.0.2:5432/7301'
/** The correct restore command, as a driver suggests it after a wrong confirmation. */
const CONFIRMED = `holdfast restore orders ${POINT} --in-place --confirm ${FINGERPRINT}`

export function sourceFakes(own: Fakes = {}): Fakes {
  return {
    listSources: async () => ['orders', 'users'],
    resolveSource: async () => ({ driver: 'postgres-logical' }),
    reserveId: async () => ({ id: POINT }),
    preflight: async () => ({ estimateBytes: 1000, warnings: [] }),
    snapshot: async () => ({ snapshot: { name: 'left' } }),
    removeSnapshot: async () => undefined,
    upload: async () => ({
      attempt: 1,
      digest: 'd'.repeat(64),
      sizeBytes: 1000,
      storedBytes: 400,
      fileCount: 1,
      warnings: [],
    }),
    dump: async () => ({
      attempt: 1,
      digest: 'd'.repeat(64),
      sizeBytes: 1000,
      storedBytes: 400,
      fileCount: 200,
      warnings: [],
    }),
    publish: async () => ({ id: POINT }),
    wakeWaitingRuns: async () => undefined,
    discard: async () => undefined,
    discardBackup: async () => undefined,
    resolvePoint: async () => ({ id: POINT }),
    findNextReplica: async () => ({}),
    listReplicaTargets: async () => ({ targets: [{ to: 'dr', verify: 'read' }] }),
    planReplication: async () => ({ points: [{ id: POINT }], unverified: [], skipped: [], remaining: 0 }),
    replicatePoint: async ({ id }) => ({ id, objects: 1, bytes: 400, problems: [] }),
    replicateAnnotations: async () => ({ problems: [] }),
    removeIncompleteReplicas: async () => ({ removed: 0 }),
    verifyPoint: async ({ source, id, depth }) => ({
      ok: true,
      source,
      id,
      depth,
      seconds: 1,
      checks: 3,
      passed: 3,
      failures: [],
    }),
    planRetention: async ({ source }) => ({
      source,
      keep: [{ id: POINT, reasons: ['newest'] }],
      delete: [],
      locked: [],
      held: [],
    }),
    deletePoints: async (report) => report,
    checkDeletable: async () => ({}),
    holdPoint: async () => undefined,
    rotateKeys: async ({ source }) => ({
      source,
      recipients: ['age1new'],
      points: 3,
      rotated: 2,
      ids: [POINT],
      formerRecipients: {},
      problems: [],
    }),
    ...CHECK_FAKES,
    checkKeys: async ({ source }) => ({ source, point: POINT, part: 'database', extent: 'whole' }),
    switchWal: async () => ({ segment: '000000010000000000000003' }),
    checkRestore: async ({ destination, confirm }) => {
      if (destination.kind === 'in-place' && confirm !== FINGERPRINT)
        throw nonRetryableFailure(
          'CONFIRM_MISMATCH',
          `confirm is "${confirm ?? ''}", the live target is ${FINGERPRINT}`,
          `if so: ${CONFIRMED}`,
          { fingerprint: FINGERPRINT },
        )
      return {}
    },
    previewRestore: async ({ id }) => ({ action: `Restore ${id}`, loss: ['All changes.'], fingerprint: FINGERPRINT }),
    previewDeletion: async ({ id }) => ({ action: `Delete ${id}`, loss: ['This backup.'], fingerprint: id }),
    previewCopyBack: async () => ({ action: 'Copy back', loss: ['Nothing.'] }),
    stageRestore: async ({ source, id, destination, instance, replay }) => ({
      ...{ source, id, target: destination.kind, instance, database: 'shop', bytes: 1000 },
      ...(replay && {
        stoppedAt: { time: '2026-01-15T12:00:00Z', paused: false },
        connection: 'host=/tmp',
        tables: [],
      }),
    }),
    commitRestore: async () => ({ database: 'shop', keptAs: 'shop_pre_restore' }),
    rollBackRestore: async () => undefined,
    planMigration: async () => ({ checked: true }),
    runMigration: async () => ({ output: 'migrated' }),
    checkMigration: async () => ({ output: '' }),
    endMigration: async () => undefined,
    liveFingerprint: async () => ({ fingerprint: FINGERPRINT }),
    planRecovery: async () => ({ id: POINT, timeline: 1, walSwitched: true, warnings: [] }),
    copyBack: async ({ source, instance }) => ({ source, instance, tables: [], warnings: [] }),
    listInstanceHosts: async () => ({ hosts: [] }),
    findInstance: async () => ({ found: true }),
    discardInstance: async () => undefined,
    previewDatabaseDrop: async ({ database }) => ({
      action: `Drop ${database}`,
      loss: ['The old data.'],
      fingerprint: `${database}/1`,
    }),
    dropKeptDatabase: async () => undefined,
    keepInstance: async () => undefined,
    removeUnusedInstance: async () => true,
    listHostInstances: async () => [],
    writeAuditRecord: async () => ({ writer: 'test', number: 1 }),
    ...own,
  }
}

/** Builds a non-retryable activity failure in the form that the worker's interceptor produces. */
export function nonRetryableFailure(
  code: string,
  message: string,
  next = 'look',
  more: object = {},
): ApplicationFailure {
  const { details } = asFailure(message, { object: 'shop', next, ...more })
  return ApplicationFailure.create({ type: code, nonRetryable: true, message, details })
}

/** Waits until a run asks a person, with a preview whose number is at least `preview`. */
export const awaitDecision = (run: WorkflowHandle, preview = 1): Promise<PendingDecision> =>
  until(
    async () => {
      const { decision } = await run.query(viewQuery)
      return decision !== undefined && decision.preview.number >= preview && decision
    },
    { timeoutMs: 120_000, everyMs: 100, label: 'the request' },
  )

export interface Gate {
  /** Resolves when an activity has reached the gate. */
  reached(): Promise<void>
  open(): void
  /** The number of activities that are blocked now. `cancelled` counts those that ended by cancellation. */
  readonly waiting: number
  readonly cancelled: number
  /**
   * Returns an activity that waits for the gate to open and then calls `answer`. It ignores cancellation if `deaf` is
   * set.
   */
  wait<I, T>(answer: (input: I) => Promise<T>, options?: { deaf?: boolean }): (input: I) => Promise<T>
}

export function createGate(): Gate {
  const opened = Promise.withResolvers<void>()
  let waiting = 0
  let cancelled = 0
  let seen = 0
  return {
    get waiting() {
      return waiting
    },
    get cancelled() {
      return cancelled
    },
    reached: async () =>
      void (await until(() => seen > 0, { timeoutMs: 60_000, label: 'an activity before the gate' })),
    open: () => opened.resolve(),
    wait:
      (answer, { deaf = false } = {}) =>
      (input) =>
        withProgress(async ({ signal }) => {
          seen += 1
          waiting += 1
          try {
            const stopped = new Promise<never>((_, reject) =>
              signal.addEventListener('abort', () => reject(signal.reason), { once: true }),
            )
            await Promise.race(deaf ? [opened.promise] : [opened.promise, stopped])
          } catch (error) {
            cancelled += 1
            throw error
          } finally {
            waiting -= 1
          }
          return answer(input)
        }),
  }
}

export interface Failed {
  code: string
  message: string
  object?: string
  next?: string
}

/** Awaits a run that must fail, and returns the code, message, object and next step of its failure. */
export async function awaitFailureDetails(result: Promise<unknown>): Promise<Failed> {
  const error: unknown = await result.then(
    () => {
      throw new Error('the run succeeded')
    },
    (caught: unknown) => caught,
  )
  let at: unknown = error instanceof WorkflowFailedError ? error.cause : error
  while ((at instanceof ActivityFailure || at instanceof ChildWorkflowFailure) && at.cause) at = at.cause
  if (!(at instanceof ApplicationFailure)) return { code: (at as Error).name, message: (at as Error).message }
  const details = at.details?.[0] as { object?: string; next?: string } | undefined
  return { code: at.type ?? '', message: at.message, object: details?.object, next: details?.next }
}

/** A repository with a damaged chunk index, which a repair replaces. */
const CHECK_FAKES: Fakes = {
  listRepositories: async () => [{ repository: 'hot' }],
  planCheck: async () => ({
    lastPart: 0,
    scopes: [{ scope: { kind: 'source', name: 'orders' }, sources: ['orders'] }],
  }),
  checkScope: async ({ scope }) => {
    const damage = [
      { key: 'chunk-index', problem: 'chunk-index is missing', points: [], pointCount: 0, isNeeded: false },
    ]
    return { scope: { ...scope, damage, damageCount: 1 }, counts: sumCheckCounts([]) }
  },
  repairScope: async ({ scope }) => ({
    scope: { ...scope, damage: [], damageCount: 0 },
    repaired: [{ key: 'chunk-index', from: 'dr' }],
    repairedCount: 1,
  }),
  recordCheck: async () => ({}),
}
