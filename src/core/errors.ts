/**
 * Error codes, exit codes and `HoldfastError`.
 *
 * Error codes are public API: operators search for them and scripts match on them. Never rename or remove one. A test
 * checks that the documentation lists exactly these codes.
 */

export interface ErrorEntry {
  /** True if the same call may succeed later without intervention. */
  readonly retryable: boolean
  /** Exit code of the CLI when it ends with this error. */
  readonly exitCode: number
  /** The default advice for the operator, used if the error has no more specific advice. */
  readonly next: string
}

/** Exit codes of the CLI, which its help lists. */
export const EXIT = {
  ok: 0,
  failed: 1,
  usage: 2,
  degraded: 3,
  refused: 4,
  busy: 5,
  notFound: 6,
  integrity: 7,
  unreachable: 8,
  unconfirmed: 9,
  cancelled: 130,
} as const

const entry = (retryable: boolean, exitCode: number, next: string): ErrorEntry => ({ retryable, exitCode, next })

/** The defaults of each error code: whether it is retryable, its exit code, and the advice for the operator. */
export const ERRORS = {
  CONFIG_INVALID: entry(false, EXIT.usage, 'correct the named keys in holdfast.yaml and run holdfast doctor'),
  CONFIG_DIFFERS: entry(false, EXIT.refused, 'give every worker the same holdfast.yaml, and run holdfast apply'),
  INPUT_INVALID: entry(false, EXIT.usage, 'correct the input and run the command again'),
  SECRET_MISSING: entry(false, EXIT.usage, 'provide the missing environment variable or file on the worker'),
  NOT_FOUND: entry(false, EXIT.notFound, 'check that the named item exists, and correct its name'),
  TOOL_MISSING: entry(false, EXIT.failed, 'install the named program on the worker'),
  PROCESS_FAILED: entry(true, EXIT.failed, 'fix the error that the program printed, then start the run again'),
  PROCESS_HIDDEN: entry(
    false,
    EXIT.refused,
    'run the worker as the user of that process, or as root with the capability SYS_PTRACE (Docker: --cap-add SYS_PTRACE)',
  ),
  PROCESS_TIMEOUT: entry(true, EXIT.failed, 'find out why the program did not finish, then start the run again'),
  STALLED: entry(
    false,
    EXIT.failed,
    'check the source, the repository and the network with holdfast doctor, then start the run again; if the step only needs more time, raise stallTimeout of the source',
  ),
  CANCELLED: entry(false, EXIT.cancelled, 'start the run again'),
  STORE_UNREACHABLE: entry(true, EXIT.unreachable, 'check that the repository can be reached from the worker'),
  STORE_DENIED: entry(false, EXIT.refused, 'give the worker permission to read and write the repository'),
  STORE_CONFLICT: entry(
    false,
    EXIT.refused,
    'the repository has a different object with this key: compare both objects before you delete one',
  ),
  STORE_UNSUPPORTED: entry(
    false,
    EXIT.failed,
    'use a store that supports this feature; holdfast doctor lists the missing features',
  ),
  OBJECT_LOCKED: entry(false, EXIT.refused, 'wait until the object lock expires'),
  INTEGRITY: entry(
    false,
    EXIT.integrity,
    'restore from another recovery point; check them all with: holdfast verify <source> --unverified',
  ),
  SIGNATURE_INVALID: entry(
    false,
    EXIT.integrity,
    'do not trust this record: compare it with the record in a replica repository',
  ),
  UPGRADE_REQUIRED: entry(
    false,
    EXIT.refused,
    'upgrade Holdfast on this machine; the repository is intact, and needs no repair',
  ),
  KEY_MISSING: entry(false, EXIT.refused, 'give the worker an age identity that matches a recipient in the manifest'),
  KEY_WRONG: entry(false, EXIT.refused, 'give the worker an age identity that matches a recipient in the manifest'),
  SPACE_SHORT: entry(false, EXIT.failed, 'free up disk space, or choose another folder'),
  MEMORY_SHORT: entry(
    true,
    EXIT.failed,
    "raise the memory limit of the worker's container or unit, or use a larger host",
  ),
  REPOSITORY_FULL: entry(
    false,
    EXIT.refused,
    'keep fewer recovery points, or raise the limit of the repository if its store has space',
  ),
  REPOSITORY_MISMATCH: entry(
    false,
    EXIT.refused,
    'mount the disk of the repository, or correct its location; then run: holdfast doctor',
  ),
  SOURCE_UNREACHABLE: entry(
    true,
    EXIT.unreachable,
    "check that the server is running and that the source's connection settings are correct",
  ),
  SOURCE_LOCKED: entry(
    true,
    EXIT.busy,
    "wait for the session that holds the lock, or end it: select pid, query from pg_stat_activity join pg_locks using (pid) where granted and mode like '%Exclusive%'",
  ),
  SOURCE_UNFIT: entry(false, EXIT.failed, 'fix the reported problem on the source, then start the run again'),
  VERSION_UNFIT: entry(false, EXIT.failed, 'install client programs of the same version as the server, or newer'),
  VERIFY_FAILED: entry(
    false,
    EXIT.integrity,
    'read which checks failed (holdfast point show <source> <id>), then take a new backup',
  ),
  NOT_VERIFIABLE: entry(false, EXIT.failed, 'fix the reported cause, then verify again'),
  ARCHIVE_UNHEALTHY: entry(false, EXIT.failed, 'repair archive_command, then run: holdfast doctor'),
  TARGET_OUT_OF_RANGE: entry(
    false,
    EXIT.refused,
    'choose a target inside the recovery window: holdfast status --window',
  ),
  TARGET_NOT_REACHED: entry(false, EXIT.integrity, 'choose an earlier target from holdfast status --window'),
  TARGET_AMBIGUOUS: entry(false, EXIT.usage, 'specify the timeline with --target timeline=NUMBER'),
  CONFIRM_MISMATCH: entry(false, EXIT.refused, 'repeat the command without --confirm, and review what it would change'),
  CONFIRM_EXPIRED: entry(false, EXIT.unconfirmed, 'start the request again, and confirm it before it expires'),
  UPDATE_EXPIRED: entry(false, EXIT.unreachable, 'start holdfast up or a control worker, and repeat the action'),
  SET_INCOMPLETE: entry(
    false,
    EXIT.failed,
    'fix the failed source, then back up the set again; during a recovery, restore only that source',
  ),
  WINDOW_CLOSED: entry(
    false,
    EXIT.failed,
    'widen the backup window of the source, or back up now: holdfast backup <source>',
  ),
  POINT_ARCHIVED: entry(
    false,
    EXIT.refused,
    'retrieve it from the archive storage class with holdfast verify --retrieve or holdfast restore, or choose a recovery point or replica that is not archived',
  ),
  DOWNLOAD_UNSUPPORTED: entry(false, EXIT.refused, 'restore the recovery point to a new instance instead'),
  POINT_PROTECTED: entry(
    false,
    EXIT.refused,
    'release the hold, or first delete the recovery points that depend on it',
  ),
  BUSY: entry(false, EXIT.busy, 'wait for the other run to finish, or cancel it'),
  PREEMPTED: entry(false, EXIT.busy, 'start the run again after the failover has finished'),
  APPROVAL_REFUSED: entry(false, EXIT.refused, 'see which actions the run accepts now: holdfast run show <run>'),
  REJECTED: entry(false, EXIT.refused, 'read the reason for the rejection, then start a new run'),
  ABORTED: entry(false, EXIT.refused, 'read the reason for the abort before you start a new run'),
  PAST_NO_RETURN: entry(
    false,
    EXIT.refused,
    'let the failover finish, because the new primary may already accept writes; you can fail back afterwards',
  ),
  WRONG_HOST: entry(false, EXIT.refused, 'run each worker with a role host:<name> only on the machine of that name'),
  NOT_READY: entry(false, EXIT.refused, 'fix the reported problem, then check again: holdfast status'),
  LAG_TOO_LARGE: entry(
    false,
    EXIT.refused,
    'if the primary runs, wait until the standby has caught up; otherwise accept the loss: holdfast failover <group> --accept-loss --reason <text>',
  ),
  FENCE_UNVERIFIED: entry(
    false,
    EXIT.refused,
    'stop the old primary manually and confirm that with two people (holdfast run attest-fenced), or make its host reachable again',
  ),
  EPOCH_STALE: entry(false, EXIT.refused, 'let the newer run finish; it has taken over this failover group'),
  TAKEN_OVER: entry(
    false,
    EXIT.refused,
    'use the other control plane. If it is gone, take over here: holdfast take-over --here',
  ),
  STANDBY_UNHEALTHY: entry(false, EXIT.failed, 'repair the standby, or rebuild it: holdfast standby rebuild <group>'),
  TRAFFIC_UNCONFIRMED: entry(true, EXIT.failed, 'check the DNS record on the authoritative name servers'),
  TRAFFIC_CONFLICT: entry(
    false,
    EXIT.refused,
    'check the DNS record, which was changed outside this run; then set it manually, or try again',
  ),
  TRAFFIC_DENIED: entry(false, EXIT.refused, 'give the worker the key or the permission to change the DNS record'),
  CHECK_FAILED: entry(true, EXIT.failed, 'fix the problem that the check reports'),
  REWIND_FAILED: entry(
    false,
    EXIT.failed,
    'no action is needed: the run copies the whole database from the primary instead',
  ),
  MIGRATION_FAILED: entry(false, EXIT.failed, "read the migration's output, and check whether the source was restored"),
  WORKER_UNREACHABLE: entry(
    true,
    EXIT.unreachable,
    'check the load of that host. If no worker runs there, start one: holdfast worker --roles host:<name>',
  ),
  UNAUTHENTICATED: entry(
    false,
    EXIT.refused,
    'send a token as "Authorization: Bearer <token>"; to create one: holdfast token create',
  ),
  PERMISSION_DENIED: entry(false, EXIT.refused, 'ask a user who has the required role'),
  PROVIDER_UNREACHABLE: entry(
    true,
    EXIT.unreachable,
    'check access.oidc.issuer, or get a one-time link: holdfast sign-in',
  ),
  RECEIVER_UNREACHABLE: entry(true, EXIT.unreachable, 'check the address of the channel: holdfast doctor --notify'),
  MESSAGE_REFUSED: entry(false, EXIT.refused, 'correct the channel in holdfast.yaml, then: holdfast doctor --notify'),
  TEMPORAL_UNREACHABLE: entry(
    true,
    EXIT.unreachable,
    'check that Temporal is running and that temporal.address is correct',
  ),
  TEMPORAL_DENIED: entry(
    false,
    EXIT.refused,
    'give these credentials the rights of a writer in the namespace (docs/cluster.md#rights)',
  ),
  UNEXPECTED: entry(
    true,
    EXIT.failed,
    'this looks like a bug: read the log of holdfast up or of the worker, then report it',
  ),
} as const satisfies Record<string, ErrorEntry>

/** A public error code, such as `NOT_FOUND`. */
export type ErrorCode = keyof typeof ERRORS

interface ErrorOptions {
  /** The subject of the error, such as an object key, a source name or a path. */
  object?: string
  /** The next step or command for the operator. Overrides the default of the error code. */
  next?: string
  details?: Record<string, unknown>
  cause?: unknown
  /** True if a retry may succeed. Overrides the default of the error code. */
  retryable?: boolean
}

/**
 * The error class for every expected failure. It has a public `code`, the `object` concerned, and the `next` step for
 * the operator. Drivers must not throw other errors on purpose.
 */
export class HoldfastError extends Error {
  readonly code: ErrorCode
  readonly object: string | undefined
  readonly next: string
  readonly details: Record<string, unknown>
  readonly retryable: boolean

  constructor(code: ErrorCode, message: string, options: ErrorOptions = {}) {
    super(message, options.cause === undefined ? undefined : { cause: options.cause })
    this.name = 'HoldfastError'
    this.code = code
    this.object = options.object
    this.next = options.next ?? ERRORS[code].next
    this.details = options.details ?? {}
    this.retryable = options.retryable ?? ERRORS[code].retryable
  }
}

type CamelCase<Name> = Name extends `${infer Head}_${infer Tail}` ? `${Head}${Capitalize<CamelCase<Tail>>}` : Name
type ErrorConstructors = {
  [Code in ErrorCode as CamelCase<Lowercase<Code>>]: (message: string, options?: ErrorOptions) => HoldfastError
}

/**
 * One constructor per error code, named in camel case.
 *
 * @example throw errors.notFound(`${source} has no recovery point`, { object: source, next: `holdfast backup ${source}`
 *   })
 */
export const errors = Object.fromEntries(
  (Object.keys(ERRORS) as ErrorCode[]).map((code) => [
    code.toLowerCase().replace(/_(.)/g, (_, letter: string) => letter.toUpperCase()),
    (message: string, options?: ErrorOptions) => new HoldfastError(code, message, options),
  ]),
) as ErrorConstructors

/**
 * Returns a copy of an error with some fields replaced, for a caller that can describe the failure better. The original
 * error becomes the cause.
 */
export function amendError(error: HoldfastError, changes: ErrorOptions & { message?: string }): HoldfastError {
  const { code, object, next, details, retryable } = error
  return new HoldfastError(code, changes.message ?? error.message, {
    object,
    next,
    details,
    retryable,
    cause: error,
    ...changes,
  })
}

/** True for a `HoldfastError` with one of these codes. */
export const hasErrorCode = <Code extends ErrorCode>(
  error: unknown,
  ...codes: Code[]
): error is HoldfastError & { code: Code } => error instanceof HoldfastError && codes.includes(error.code as Code)

/**
 * Returns a rejection handler that yields undefined for a `HoldfastError` with one of these codes, and rethrows every
 * other error.
 *
 * @example const bytes = await readObject(store, key).catch(ignoreErrorCodes('NOT_FOUND'))
 */
export function ignoreErrorCodes(...codes: ErrorCode[]): (error: unknown) => undefined {
  return (error) => {
    if (!hasErrorCode(error, ...codes)) throw error
  }
}

/** True for a system error with one of these codes, such as `ENOENT`. */
export const hasErrnoCode = (error: unknown, ...codes: string[]): boolean =>
  codes.includes((error as NodeJS.ErrnoException | undefined)?.code ?? '')

/** True if the error or its cause is EIO. A bad sector, and a wrong checksum in ZFS or Btrfs, fail a read that way. */
export const isDiskError = (error: unknown): boolean =>
  error instanceof Error && (hasErrnoCode(error, 'EIO') || isDiskError(error.cause))

/** Like `ignoreErrorCodes`, for system errors such as `EEXIST`. */
export function ignoreErrno(...codes: string[]): (error: unknown) => undefined {
  return (error) => {
    if (!hasErrnoCode(error, ...codes)) throw error
  }
}

/**
 * Converts the error of a system call, a program or a database to SPACE_SHORT if a disk was full. Returns any other
 * error unchanged.
 */
export function explainFullDisk(error: unknown): unknown {
  if (error instanceof HoldfastError && error.code !== 'PROCESS_FAILED') return error
  const message = messageOf(error)
  if (!hasErrnoCode(error, 'EDQUOT') && !/no space left on device|disk quota exceeded|disk is full/i.test(message))
    return error
  return errors.spaceShort(`A disk is full: ${message}`, {
    cause: error,
    next: 'free up space; holdfast doctor --only disks shows where',
  })
}

/** Returns the message of an `Error`, or any other thrown value as a string. */
export function messageOf(error: unknown): string {
  return error instanceof Error ? error.message : String(error)
}

/** The structured fields that a Temporal failure carries in its details. */
export interface FailureParts {
  /** The error message, without the advice for the operator. */
  reason?: string
  object?: string
  next?: string
  /** True if a parked step must not be retried automatically after this failure. */
  needsOperator?: boolean
  /** True if a name in the request is unknown, and probably misspelled. */
  isUnknownName?: boolean
  /** Set if the WAL has a mistake that could not be replayed: the command that repairs from a dump instead. */
  dumpCommand?: string
  /** Set if a replay has failed at damaged WAL: the last time (ISO 8601) that can be restored. */
  lastIntactAt?: string
  /** True if a standby needs WAL that neither its primary nor its archive has. */
  isWalGone?: boolean
  /** True if a more privileged login would avoid this failure. */
  needsLogin?: boolean
  /** Whether a server or repository cannot be reached. Set only if the code and `retryable` suggest otherwise. */
  isOutage?: boolean
  /** True if a repository accepts connections, or drops them, without any answer. */
  isSilent?: boolean
  /** The run that holds a lock which was refused. */
  holder?: string
  /** True if a verification has failed only in its replay of the WAL. */
  isPointVerified?: boolean
  /** True if a worker has refused the first attempt of an activity, which may then be scheduled again. */
  canReschedule?: boolean
  /** The `TargetChange` objects for which a worker has refused an activity. */
  targetChanges?: unknown[]
  /** The time of the Temporal server (ISO 8601) at which an update was found to have expired. */
  serverTime?: string
}

/**
 * Returns the message and details for a Temporal failure. The message includes the next step, because the Temporal UI
 * shows only the message.
 */
export function asFailure(
  reason: string,
  parts: Omit<FailureParts, 'reason'>,
): { message: string; details: [FailureParts] } {
  const { next } = parts
  return { message: next === undefined ? reason : `${reason}. Next: ${next}`, details: [{ ...parts, reason }] }
}

/**
 * Returns the structured fields of a Temporal failure. If it was not built with `asFailure`, `reason` is its message.
 */
export function readFailureParts({
  message,
  details,
}: {
  message: string
  details?: unknown[] | null
}): FailureParts & { reason: string } {
  const [parts = {}] = (details ?? []) as FailureParts[]
  return { ...parts, reason: parts.reason ?? message }
}

/**
 * True if stored data is corrupt or has an invalid signature, as opposed to a store that is unreachable or denies
 * access.
 */
export const isIntegrityError = (error: unknown): error is HoldfastError =>
  hasErrorCode(error, 'SIGNATURE_INVALID', 'INTEGRITY')

/**
 * True if a record cannot be used, because it is corrupt, has an invalid signature, or needs a newer version of
 * Holdfast.
 */
export const isUnusableRecordError = (error: unknown): error is HoldfastError =>
  hasErrorCode(error, 'SIGNATURE_INVALID', 'INTEGRITY', 'UPGRADE_REQUIRED')

/**
 * The error codes after which a read falls back to a replica repository. Each indicates a problem that may affect only
 * one repository.
 */
export const FALLBACK_ERROR_CODES: readonly string[] = [
  'STORE_UNREACHABLE',
  'STALLED',
  'STORE_DENIED',
  'NOT_FOUND',
  'INTEGRITY',
  'SIGNATURE_INVALID',
]
