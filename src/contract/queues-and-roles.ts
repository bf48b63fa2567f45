/** Constants that clients, workers and workflows share: task queues, priorities and roles. */
export { POINT_KINDS } from '../core/points/ids.ts'
export { VERIFICATION_DEPTHS } from '../core/points/verification-depths.ts'

/** The task queue for workflows and lightweight activities. */
export const CONTROL_QUEUE = 'holdfast'
/** The task queue for activities that transfer or process backup data. */
export const DATA_QUEUE = 'holdfast-data'
/**
 * The task queue for the long activities of backups, verifications and replications that any data worker can run. Each
 * data worker accepts only a few of them. The others wait in Temporal, where they need no heartbeats and go to the
 * first worker that has room.
 */
export const BULK_QUEUE = 'holdfast-data-bulk'
const HOST_QUEUE = 'holdfast-host-'
/** Returns the task queue for activities that must run on this host. */
export const hostQueue = (host: string): string => `${HOST_QUEUE}${host}`
/** Returns the host of a host task queue, or undefined for any other queue. */
export const hostOfQueue = (queue: string): string | undefined =>
  queue.startsWith(HOST_QUEUE) ? queue.slice(HOST_QUEUE.length) : undefined
/**
 * Returns true for the name of a data worker, such as `data-3fa9c1d2@node1`. Workflows use such a name like a host, to
 * reach the worker that has their files. The name of a configured host never contains `@`.
 */
export const isDataWorker = (host: string | undefined): host is string => host?.includes('@') === true

const LONG_ACTIVITIES = [
  'importBackup',
  'replicateWalArchives',
  'replicatePoint',
  'checkScope',
  'repairScope',
  'cloneGroup',
  'dump',
  'dumpFromWal',
  'findBackups',
  'movePoints',
  'verifyPoint',
  'replayWal',
  'verifyInstance',
  'searchBackups',
  'undoTransaction',
  'findEarlierMistake',
  'stageRestore',
  'rotateKeys',
  'snapshot',
  'upload',
] as const

/**
 * The name of an activity that is subject to the concurrency limit. workers/worker.ts checks at compile time that each
 * name is registered.
 */
export type LongActivityName = (typeof LONG_ACTIVITIES)[number]

/** Returns true if the activity type counts against the concurrency limit of a worker. */
export const isLongActivity = (step: string): boolean => (LONG_ACTIVITIES as readonly string[]).includes(step)

/**
 * The priority of each kind of operation in the queue for a lock or a worker. A higher number runs first. A failover
 * takes a lock away from its holder, and a restore takes it from a drill.
 */
export const PRIORITY = {
  failover: 6,
  rebuild: 6,
  restore: 5,
  migrate: 4,
  drill: 4,
  backup: 3,
  verify: 2,
  replicate: 1,
  retention: 1,
} as const
/** A kind of operation, which determines its priority. */
export type OperationKind = keyof typeof PRIORITY

/** Roles for the web UI, the API and agents. Each role includes the permissions of the roles before it. */
export const ROLES = ['viewer', 'operator', 'approver', 'admin'] as const
export type Role = (typeof ROLES)[number]

/** The type and the ID of the workflow whose timers show that Temporal runs workflows. */
export const LIVENESS_PROBE = 'livenessProbe'

/** The type of the workflows that keep one value each. Their IDs are `storedValue/<name>`. */
export const STORED_VALUE = 'storedValue'
