/**
 * Translates pgBackRest failures to Holdfast errors. The exit code of pgBackRest is the number in brackets in its
 * message.
 */
import { errors, type ErrorCode, HoldfastError, hasErrorCode } from '../../../core/errors.ts'

/** A rule applies if the exit code is in `exits` and stderr matches `pattern`. An omitted condition is always true. */
interface ErrorRule {
  code: ErrorCode
  exits?: number[]
  pattern?: RegExp
  /**
   * The advice, in which `$1` stands for the first group of `pattern`. It must hold for every failure that the rule
   * matches.
   */
  next: string
  retryable?: boolean
  /** True if a file of the backup itself is damaged or missing. */
  isDamaged?: true
}

/** Matches the failure of `archive-get` to decode a segment that it has read, and captures the segment's name. */
const DAMAGED_WAL = /\[042\]: unable to get ([0-9A-F]{24}):\s+repo\d+: \S+ \[(?:Format|Checksum)Error\]/

/** The exit codes for a failed connection or query. */
const DATABASE_EXITS = [56, 57, 80]

/**
 * Rules that map pgBackRest failures to Holdfast error codes. The first match wins. The cause is often in a warning
 * before the error, so patterns apply to all of stderr.
 *
 * @see https://github.com/pgbackrest/pgbackrest/blob/main/src/build/error/error.yaml
 */
const ERROR_RULES: ErrorRule[] = [
  {
    code: 'STORE_UNSUPPORTED',
    pattern: /target-time/,
    next: '--as-of needs pgBackRest 2.54 or later and a repository with versioning. Otherwise use holdfast repository undelete: docs/ransomware.md',
  },

  // The database
  {
    code: 'SOURCE_UNREACHABLE',
    exits: DATABASE_EXITS,
    pattern:
      /(role|database) ".*" does not exist|not permitted to log in|authentication failed|no password supplied|pg_hba\.conf/,
    next: 'correct pg1-user or pg1-database in the pgBackRest configuration, or let that role log in to the server',
    retryable: false,
  },
  {
    code: 'SOURCE_UNFIT',
    exits: DATABASE_EXITS,
    pattern: /permission denied for|must be superuser|unable to select some rows from pg_settings/,
    next: 'grant the missing privilege to the role pg1-user of the pgBackRest configuration',
  },
  {
    code: 'SOURCE_UNFIT',
    exits: DATABASE_EXITS,
    pattern: /timed out after/,
    next: 'raise db-timeout in the pgBackRest configuration',
  },
  {
    code: 'SOURCE_UNREACHABLE',
    exits: DATABASE_EXITS,
    pattern: /No such file or directory|Connection refused/,
    next: 'check that PostgreSQL is running, and check pg1-socket-path and pg1-port in the pgBackRest configuration',
  },
  {
    code: 'SOURCE_UNREACHABLE',
    pattern: /NULL result required|terminating connection|server closed the connection/,
    next: "read in the PostgreSQL log why the server ended pgBackRest's session",
  },
  {
    code: 'SOURCE_UNREACHABLE',
    exits: DATABASE_EXITS,
    next: 'read the PostgreSQL log, and check that the server is the primary',
  },
  {
    code: 'VERSION_UNFIT',
    pattern: /unexpected control version|VersionNotSupportedError|\[046\]/,
    next: 'install a release of pgBackRest that supports this version of PostgreSQL',
  },
  {
    code: 'SOURCE_UNFIT',
    exits: [58],
    next: 'correct pg1-path or pg1-port in the pgBackRest configuration: they name different clusters',
  },
  {
    code: 'SOURCE_UNFIT',
    pattern: /\[0(44|51)\]|(Archive|Backup)MismatchError|system-id .*do(es)? not match/,
    next: 'the stanza belongs to another cluster: check pg1-path, or after an upgrade of PostgreSQL run pgbackrest stanza-upgrade',
  },
  {
    code: 'SOURCE_UNFIT',
    pattern: /missing file '([^']*)\/global\/pg_control'/,
    next: 'correct pg1-path in the pgBackRest configuration: $1 has no cluster',
  },
  {
    code: 'ARCHIVE_UNHEALTHY',
    exits: [82],
    next: 'check pg_stat_archiver and the PostgreSQL log: archive_command fails or is too slow',
  },
  {
    code: 'ARCHIVE_UNHEALTHY',
    exits: [68, 87],
    next: 'correct archive_mode and archive_command; holdfast doctor shows the values',
  },

  // Files and the repository. A write error without a reason is a short write: the disk became full during the call.
  {
    code: 'SPACE_SHORT',
    pattern: /No space left on device|unable to write '[^']*'$/m,
    next: 'free up space on the disk named in the message',
  },
  {
    code: 'STORE_DENIED',
    pattern: /'([^']*\/(?:archive|backup)(?:\/[^']*)?)'[^'\n]*Permission denied/,
    next: 'let the user that pgBackRest runs as read and write $1',
  },
  {
    code: 'SOURCE_UNFIT',
    pattern: /'(\/[^']*)'[^'\n]*Permission denied/,
    next: 'let the user that pgBackRest runs as access $1',
  },
  {
    code: 'STORE_DENIED',
    pattern:
      /\[105\]|AccessDenied|SignatureDoesNotMatch|CanonicalRequest|InvalidAccessKeyId|403 \(Forbidden\)|Permission denied \(/,
    next: 'check the credentials for the pgBackRest repository, and that they may read and write it',
  },
  {
    code: 'STORE_UNREACHABLE',
    pattern: /unable to verify certificate|unable to find hostname .* in certificate|CA certificate location/,
    next: 'check repo1-storage-ca-file, and use a host name in repo1-s3-endpoint: pgBackRest does not accept IP addresses in certificates',
    retryable: false,
  },
  {
    code: 'STORE_UNREACHABLE',
    pattern: /\[(049|101)\]|HostConnectError|ServiceError/,
    next: 'check that the pgBackRest repository can be reached from this host',
  },
  // The `local-N` processes read the files of a backup after the repository has been opened, so the passphrase and the
  // stanza are right.
  {
    code: 'INTEGRITY',
    pattern: /\[0(26|29|95)\]: raised from local-\d+|\[055\]: raised from local-\d+.*\/backup\//,
    next: 'do not restore from this backup; verify the other recovery points',
    isDamaged: true,
  },
  {
    code: 'KEY_WRONG',
    // With a wrong passphrase, the info file either fails to decrypt or decrypts to garbage. Both happen about equally
    // often.
    pattern: /\[095\]|CryptoError|unable to load info file[\s\S]*FormatError/,
    next: 'correct repo1-cipher-type and repo1-cipher-pass in the pgBackRest configuration; if the repository is not encrypted, its info file is damaged',
  },
  { code: 'INTEGRITY', pattern: DAMAGED_WAL, next: 'recover to a time before $1, or from a later backup' },
  { code: 'INTEGRITY', exits: [26, 29], next: 'check the pgBackRest repository: pgbackrest verify' },
  { code: 'POINT_PROTECTED', pattern: /cannot be expired until/, next: 'take another full backup first' },
  {
    code: 'NOT_FOUND',
    pattern: /backup set .* is not valid/,
    next: 'run holdfast point list to see the recovery points',
  },
  {
    code: 'NOT_FOUND',
    pattern: /missing file '[^']*\/(archive|backup)\.info/,
    next: 'check that repo1-path is correct and mounted; only for a new stanza, run: pgbackrest --stanza=… stanza-create',
  },
  { code: 'NOT_FOUND', exits: [55, 103], next: 'find out why the file or repository in the message is missing' },

  // pgBackRest itself
  {
    code: 'BUSY',
    exits: [50],
    next: 'wait until the other pgBackRest command has finished: pgbackrest info shows whether it is still running',
    retryable: true,
  },
  {
    code: 'SOURCE_UNFIT',
    exits: [62],
    next: 'pgBackRest was stopped on this host; to start it again: pgbackrest start',
  },
  {
    code: 'CONFIG_INVALID',
    exits: [27, 31, 32, 37, 72, 76, 78],
    next: 'correct the pgBackRest configuration of the source',
  },
  // For example a link that points into the data directory, a missing directory or user, or a feature that pgBackRest
  // lacks.
  {
    code: 'SOURCE_UNFIT',
    exits: [38, 40, 67, 69, 70, 73, 81, 88, 89],
    next: 'fix the problem that pgBackRest reports, then start the run again',
  },
]

/**
 * Translates a PROCESS_FAILED error of pgBackRest to a specific error code and keeps its message. Other errors are
 * returned unchanged.
 */
export function translatePgbackrestError(error: unknown, object: string): unknown {
  return hasErrorCode(error, 'PROCESS_FAILED') ? applyErrorRules(error, object) : error
}

function applyErrorRules(error: HoldfastError, object: string): HoldfastError {
  const stderr = String(error.details.stderr ?? '')
  const exit = Number(error.details.exitCode ?? Number.NaN)
  const rule = ERROR_RULES.find(
    ({ exits, pattern }) => (exits?.includes(exit) ?? true) && (pattern?.test(stderr) ?? true),
  )
  if (!rule) return error
  const next = rule.next.replace('$1', () => rule.pattern?.exec(stderr)?.[1] ?? '')
  // Keep only pgBackRest's own messages. Drop garbage from a wrong passphrase and XML responses of the object store.
  const messageLines = stderr
    .split('\n')
    .map((line) => line.replace(/^.*?(?=ERROR|WARN)/, '').trim())
    .filter((line) => /^[^\p{Cc}\uFFFD]+$/u.test(line) && !line.includes('</'))
  return new HoldfastError(rule.code, `pgBackRest: ${messageLines.join(' ') || `exit code ${exit}`}`, {
    object,
    next,
    cause: error,
    details: { ...error.details, isDamaged: rule.isDamaged, damagedWal: DAMAGED_WAL.exec(stderr)?.[1] },
    retryable: rule.retryable,
  })
}

/**
 * Translates an error message in the output of `pgbackrest info` to a Holdfast error. That command exits with 0 even
 * after a failure.
 */
export function translateReportedError(message: string, object: string): HoldfastError {
  const error = errors.processFailed(`pgBackRest: ${message.split('\n')[0]}`, { object, details: { stderr: message } })
  return applyErrorRules(error, object)
}
