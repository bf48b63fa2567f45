/** Translates pgBackRest failures to Holdfast errors. The exit code of pgBackRest is the number in brackets in its message. */
import { errors, type ErrorCode, HoldfastError, hasErrorCode } from '../../../core/errors.ts'

interface ErrorRule {
  code: ErrorCode
  exits?: number[]
  pattern?: RegExp
  next: string
  retryable?: boolean
}

/**
 * Rules that map pgBackRest failures to Holdfast error codes. A match on the error message takes precedence over a match on the exit code.
 * If several rules match, the first wins, so list specific rules before general rules.
 */
const ERROR_RULES: ErrorRule[] = [
  {
    code: 'BUSY',
    exits: [50],
    next: 'wait until the other pgBackRest command has finished: pgbackrest info shows whether it is still running',
    retryable: true,
  },
  {
    code: 'STORE_UNREACHABLE',
    pattern: /certificate/,
    next: 'check repo1-storage-ca-file, and use a host name in repo1-s3-endpoint: pgBackRest does not accept IP addresses in certificates',
    retryable: false,
  },
  {
    code: 'KEY_WRONG',
    exits: [95],
    // With a wrong passphrase, the info file either fails to decrypt or decrypts to garbage. Both happen about equally often.
    pattern: /CryptoError|unable to load info file[\s\S]*FormatError/,
    next: 'correct repo1-cipher-type and repo1-cipher-pass in the pgBackRest configuration; if the repository is not encrypted, its info file is damaged',
  },
  // A write error without a reason is a short write: the disk became full during the call.
  {
    code: 'SPACE_SHORT',
    pattern: /No space left on device|unable to write '[^']*'$/m,
    next: 'free up space on the disk named in the message',
  },
  {
    code: 'STORE_DENIED',
    exits: [105],
    pattern: /AccessDenied|SignatureDoesNotMatch|CanonicalRequest|InvalidAccessKeyId|403 \(Forbidden\)|Permission denied/,
    next: 'let the user that pgBackRest runs as read and write the repository',
  },
  {
    code: 'STORE_UNREACHABLE',
    exits: [49, 101],
    pattern: /HostConnectError|ServiceError/,
    next: 'check that the pgBackRest repository can be reached from this host',
  },
  { code: 'POINT_PROTECTED', pattern: /cannot be expired until/, next: 'take another full backup first' },
  { code: 'NOT_FOUND', pattern: /backup set .* is not valid/, next: 'run holdfast point list to see the recovery points' },
  {
    code: 'ARCHIVE_UNHEALTHY',
    exits: [82, 68, 87],
    pattern: /was not archived before/,
    next: 'find out why archive_command fails: see pg_stat_archiver and the PostgreSQL log',
  },
  {
    code: 'SOURCE_UNFIT',
    exits: [44, 51, 58],
    pattern: /do not match|does not match/,
    next: 'the stanza belongs to another cluster: check pg1-path, or run pgbackrest stanza-upgrade',
  },
  { code: 'SOURCE_UNFIT', exits: [62], next: 'pgBackRest was stopped on this host; to start it again: pgbackrest start' },
  { code: 'NOT_FOUND', exits: [55, 103], next: 'create the stanza: pgbackrest --stanza=… stanza-create' },
  {
    code: 'SOURCE_UNREACHABLE',
    exits: [56, 80],
    next: 'check that PostgreSQL is running, and check pg1-socket-path, pg1-port and pg1-user in the pgBackRest configuration',
    retryable: true,
  },
  { code: 'INTEGRITY', exits: [26, 29], next: 'do not restore from this backup; verify the other recovery points' },
  { code: 'CONFIG_INVALID', exits: [27, 31, 32, 37], next: 'correct the pgBackRest configuration of the source' },
]

/** Translates a PROCESS_FAILED error of pgBackRest to a specific error code and keeps its message. Other errors are returned unchanged. */
export function translatePgbackrestError(error: unknown, object: string): unknown {
  return hasErrorCode(error, 'PROCESS_FAILED') ? applyErrorRules(error, object) : error
}

function applyErrorRules(error: HoldfastError, object: string): HoldfastError {
  const stderr = String(error.details.stderr ?? '')
  const exit = Number(error.details.exitCode ?? Number.NaN)
  const rule = ERROR_RULES.find(({ pattern }) => pattern?.test(stderr)) ?? ERROR_RULES.find(({ exits }) => exits?.includes(exit))
  if (!rule) return error
  // Keep only pgBackRest's own messages. Drop garbage from a wrong passphrase and XML responses of the object store.
  const messageLines = stderr
    .split('\n')
    .map((line) => line.replace(/^.*?(?=ERROR|WARN)/, '').trim())
    .filter((line) => /^[\x20-\x7e]+$/.test(line) && !line.includes('</'))
  return new HoldfastError(rule.code, `pgBackRest: ${messageLines.join(' ').slice(0, 600) || `exit code ${exit}: ${rule.next}`}`, {
    object,
    next: rule.next,
    cause: error,
    // pgBackRest's `local-N` processes read the backup files after the repository has been opened, so an error from them indicates damaged
    // data.
    details: { ...error.details, ...(rule.code === 'INTEGRITY' && { isDamaged: /raised from local-\d+/.test(stderr) }) },
    retryable: rule.retryable,
  })
}

/** Translates an error message in the output of `pgbackrest info` to a Holdfast error. That command exits with 0 even after a failure. */
export function translateReportedError(message: string, object: string): HoldfastError {
  const error = errors.processFailed(`pgBackRest: ${message.split('\n')[0]}`, { object, details: { stderr: message } })
  return applyErrorRules(error, object)
}
