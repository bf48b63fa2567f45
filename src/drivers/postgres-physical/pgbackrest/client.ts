/**
 * Runs pgBackRest commands and parses their output. Commands run as the cluster's operating system user and have no
 * secrets in their arguments.
 */
import type { Readable } from 'node:stream'
import { errors, hasErrorCode } from '../../../core/errors.ts'
import type { PitrBase } from '../../../core/wal/pitr-plan.ts'
import type { DriverContext } from '../../../core/progress.ts'
import { parseSegmentTimeline } from '../../../core/wal/lsns.ts'
import { UNSET_LIBPQ_VARIABLES } from '../../../postgres/connection/connection-parameters.ts'
import { resolvePostgresUser } from '../../../postgres/instance/isolated-instance.ts'
import { callPeer, type Peer } from '../../../util/network/circuit-breaker.ts'
import { startChain } from '../../../util/process/pipeline.ts'
import type { Command } from '../../../util/process/command.ts'
import { readLines } from '../../../util/process/output.ts'
import { type RunOptions, run } from '../../../util/process/run.ts'
import type { PgbackrestConfig } from '../config.ts'
import { translatePgbackrestError, translateReportedError } from './errors.ts'

/** With `asOf` (ISO 8601), pgBackRest reads its repository as it was at that time, and refuses commands that write. */
export type StanzaLocation = Pick<PgbackrestConfig, 'pgbackrestConfig' | 'stanza' | 'osUser'> & { asOf?: string }
export type PgbackrestClient = ReturnType<typeof createPgbackrestClient>

interface CommandOptions {
  cwd?: string
  /** The value of `PGOPTIONS` for pgBackRest's database session. */
  sessionOptions?: string
}

const LOG_OPTIONS = ['--log-level-file=off', '--log-level-stderr=warn', '--no-log-timestamp']
const NO_CONSOLE_LOG = '--log-level-console=off'
const MAX_OUTPUT_BYTES = 512 * 1024 * 1024

/**
 * Creates a client that runs pgBackRest commands for one stanza. The methods `call`, `watch` and `stream` take a
 * command name and its arguments. They throw STORE_UNREACHABLE if the repository is silent, which pgBackRest itself
 * would retry for a quarter of an hour.
 */
export function createPgbackrestClient({ pgbackrestConfig, stanza, osUser, asOf }: StanzaLocation) {
  const user = resolvePostgresUser(osUser)
  const baseOptions = [`--config=${pgbackrestConfig}`, `--stanza=${stanza}`, ...LOG_OPTIONS]
  if (asOf)
    baseOptions.push('--repo=1', `--repo-target-time=${new Date(asOf).toISOString().slice(0, 19).replace('T', ' ')}+00`)
  const command = (name: string, args: string[], { cwd = '/', sessionOptions }: CommandOptions = {}): Command => {
    const options = args.filter((arg) => arg.startsWith('--'))
    const operands = args.filter((arg) => !arg.startsWith('--'))
    const env = { ...UNSET_LIBPQ_VARIABLES, PGOPTIONS: sessionOptions, LC_ALL: 'C' }
    return { program: 'pgbackrest', args: [...baseOptions, ...options, name, ...operands], cwd, user, env }
  }
  const translate = (error: unknown): never => {
    throw translatePgbackrestError(error, stanza)
  }
  const execute = (name: string, args: string[], options: RunOptions) =>
    run(command(name, [NO_CONSOLE_LOG, ...args]), {
      maxOutputBytes: MAX_OUTPUT_BYTES,
      needsAllOutput: true,
      ...options,
    }).catch(translate)
  const peer: Peer = {
    key: `pgbackrest ${pgbackrestConfig}`,
    probe: (signal) =>
      execute('repo-ls', [`archive/${stanza}`], { signal }).catch((error: unknown) => !isConnectionFailure(error)),
    createError: () =>
      errors.storeUnreachable(`The pgBackRest repository of ${pgbackrestConfig} does not answer`, {
        object: pgbackrestConfig,
        details: { isSilent: true },
        next: `check the network, then run: pgbackrest --config=${pgbackrestConfig} repo-ls`,
      }),
  }
  const call = (name: string, args: string[], options?: RunOptions) =>
    callPeer(peer, (signal) => execute(name, args, { ...options, signal }), options?.signal)
  const pipe = (started: Command, read: (stdout: Readable) => Promise<void>, signal?: AbortSignal) => {
    const consume = async (guarded: AbortSignal) => {
      const chain = startChain([started], { signal: guarded })
      await read(chain.stdout)
      await chain.done
    }
    return callPeer(peer, consume, signal)
  }
  return {
    stanza,
    configFile: pgbackrestConfig,
    /**
     * Runs `use`, whose programs read the repository through a `restore_command`, and aborts it if the repository is
     * silent. Settles only after `use` has ended.
     */
    async supervise<T>(signal: AbortSignal | undefined, use: (signal: AbortSignal) => Promise<T>): Promise<T> {
      let work: Promise<T> | undefined
      const start = (guarded: AbortSignal) => {
        work = use(guarded)
        return work
      }
      return callPeer(peer, start, signal).finally(() => Promise.allSettled([work]))
    },
    baseOptions,
    call,
    info: async () => parseInfo((await call('info', ['--output=json'])).stdout, stanza),
    /** Lists the files below a path of the repository. */
    list: async (path: string, option: string) =>
      parseListing((await call('repo-ls', ['--output=json', option, path])).stdout),
    /** Runs a command to completion and reports progress from its per-file log lines. */
    watch(name: 'backup' | 'restore', args: string[], context: DriverContext, options: CommandOptions) {
      const logging = command(name, ['--log-level-console=detail', ...args], options)
      return pipe(logging, (stdout) => reportProgress(stdout, name, context), context.signal).catch(translate)
    },
    /** Passes the command's stdout to `read`. If the command fails, `read` may already have consumed partial output. */
    stream: (name: string, args: string[], read: (stdout: Readable) => Promise<void>) =>
      pipe(command(name, [NO_CONSOLE_LOG, ...args]), read).catch(translate),
  }
}

/** True if pgBackRest gave up on the network. A rejected certificate has the same code, but is not retryable. */
const isConnectionFailure = (error: unknown) => hasErrorCode(error, 'STORE_UNREACHABLE') && error.retryable

const UNITS: Record<string, number> = { B: 1, KB: 1024, MB: 1024 ** 2, GB: 1024 ** 3, TB: 1024 ** 4 }

/**
 * Reports progress from lines such as `backup file /data/base/1/2 (8KB, 12.34%) checksum …`. A restore logs the same
 * format.
 */
async function reportProgress(stdout: Readable, phase: string, { onProgress }: DriverContext): Promise<void> {
  let bytes = 0
  for await (const line of readLines(stdout)) {
    const file = / \((?:bundle [^,]*, )?([\d.]+)(B|KB|MB|GB|TB), ([\d.]+)%\)/.exec(line)
    if (!file) continue
    bytes += Math.round(Number(file[1]) * (UNITS[file[2] as string] ?? 1))
    const share = Number(file[3])
    onProgress({ phase, bytes, totalBytes: share > 0 ? Math.max(bytes, Math.round((bytes * 100) / share)) : undefined })
  }
}

/** Annotation that stores the recovery point ID, so that a retry can find the backup of an earlier attempt. */
export const POINT_ID_ANNOTATION = 'holdfast-id'
/**
 * The pgBackRest annotation that marks a backup for later deletion. Set on a backup that is not in Holdfast's catalog
 * and could not be deleted immediately.
 */
export const ORPHAN_ANNOTATION = 'holdfast-orphan'

export type BackupType = 'full' | 'incremental' | 'differential'

/** A complete backup in the repository. Its times are ISO 8601, in whole seconds. */
export interface StanzaBackup extends PitrBase {
  type: BackupType
  /** ID of the recovery point, if Holdfast took the backup. */
  pointId?: string
  /** True if the backup has no recovery point and is marked for later removal. */
  isOrphan: boolean
  lsnStart: string
  startedAt: string
  /** Labels of the backups that this backup depends on, oldest first. */
  needs: string[]
  /** The size of the cluster in bytes. In contrast, `addedBytes` is the repository space that this backup uses. */
  sizeBytes: number
  addedBytes: number
  /** True if any page failed its checksum during the backup. */
  pageErrors: boolean
}

export interface StanzaInfo {
  /** False if the stanza has not been created. */
  exists: boolean
  systemId?: string
  postgresVersion?: string
  /**
   * Maps each PostgreSQL system identifier to the name of its WAL archive directory. A major upgrade creates a new
   * system identifier.
   */
  archives: Readonly<Record<string, string>>
  /** True while a backup or an expiry is running. */
  busy: boolean
  /** The backups of the stanza, oldest first. */
  backups: StanzaBackup[]
}

interface InfoBackup {
  annotation?: Record<string, string>
  archive: { start: string | null; stop: string | null }
  database: { id: number }
  error?: boolean | null
  info: { size: number; repository: { delta?: number } }
  label: string
  lsn?: { start: string; stop: string }
  reference: string[] | null
  timestamp: { start: number; stop: number }
  type: 'full' | 'incr' | 'diff'
}
interface InfoStanza {
  name: string
  backup: InfoBackup[]
  db: { id: number; 'system-id': number | string; version: string }[]
  status: { code: number; message: string; lock?: { backup?: { held: boolean } } }
  repo: { status: { code: number; message: string } }[]
}

const TYPES = { full: 'full', incr: 'incremental', diff: 'differential' } as const satisfies Record<string, BackupType>
/**
 * Status codes of `pgbackrest info` for a missing stanza path (1) and missing stanza data (3). A stanza without backups
 * has status 2.
 */
const NO_STANZA_STATUSES = [1, 3]
const OTHER_ERROR_STATUS = 99

/**
 * Parses the output of `pgbackrest --output=json info`. Throws if the output reports a repository error, because the
 * command exits with 0 even then.
 */
function parseInfo(json: string, stanza: string): StanzaInfo {
  // Quote system identifiers, which are too large for a JavaScript number. Remove control characters, which appear in
  // messages after a wrong passphrase.
  const text = json.replace(/\p{Cc}/gu, ' ').replace(/("system-id":)(\d+)/g, '$1"$2"')
  const stanzas = JSON.parse(text) as InfoStanza[]
  const found = stanzas.find(({ name }) => name === stanza)
  if (!found || NO_STANZA_STATUSES.includes(found.status.code))
    return { exists: false, archives: {}, busy: false, backups: [] }
  const failed = found.repo.find(({ status }) => status.code === OTHER_ERROR_STATUS)
  if (failed) throw translateReportedError(failed.status.message, stanza)
  const newest = found.db.at(-1)
  return {
    exists: true,
    archives: Object.fromEntries(found.db.map((db) => [String(db['system-id']), `${db.version}-${db.id}`])),
    busy: found.status.lock?.backup?.held ?? false,
    backups: found.backup.flatMap((backup) => toBackup(backup, found)),
    systemId: newest && String(newest['system-id']),
    postgresVersion: newest?.version,
  }
}

/**
 * Converts a backup from the output of `pgbackrest info` to a `StanzaBackup`. Skips offline backups, because they have
 * no WAL position.
 */
function toBackup(backup: InfoBackup, { db }: InfoStanza): StanzaBackup | [] {
  const { archive, lsn, info, timestamp } = backup
  if (!lsn || !archive.start || !archive.stop) return []
  return {
    label: backup.label,
    type: TYPES[backup.type],
    pointId: backup.annotation?.[POINT_ID_ANNOTATION],
    isOrphan: backup.annotation?.[ORPHAN_ANNOTATION] !== undefined,
    timeline: parseSegmentTimeline(archive.stop),
    systemId: String(db.find(({ id }) => id === backup.database.id)?.['system-id'] ?? ''),
    walStart: archive.start,
    walStop: archive.stop,
    lsnStart: lsn.start,
    lsnStop: lsn.stop,
    startedAt: new Date(timestamp.start * 1000).toISOString(),
    stoppedAt: new Date(timestamp.stop * 1000).toISOString(),
    needs: backup.reference ?? [],
    sizeBytes: info.size,
    addedBytes: info.repository.delta ?? 0,
    pageErrors: backup.error ?? false,
  }
}

/** Parses the output of `repo-ls --output=json` and returns the files. */
function parseListing(json: string) {
  const entries = JSON.parse(json) as Record<string, { type: string; size?: number; time?: number }>
  return Object.entries(entries).flatMap(([path, { type, size, time }]) =>
    type === 'file' ? [{ path, size: size ?? 0, storedAt: new Date((time ?? 0) * 1000).toISOString() }] : [],
  )
}

/**
 * Returns the segment name of an archived file `<wal>-<sha1>[.lz4]`, or undefined for partial segments and history
 * files.
 */
export function parseArchivedSegmentName(path: string): string | undefined {
  return /(?:^|\/)([0-9A-F]{24})-[0-9a-f]{40}(?:\.[a-z0-9]+)?$/.exec(path)?.[1]
}
