/** Implements `PhysicalEngine` with pgBackRest. */
import { mkdtemp, rm, stat } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors, HoldfastError } from '../../../core/errors.ts'
import { quoteShellArg } from '../../../core/shell.ts'
import { type WalArchiveListing, DEFAULT_SEGMENT_BYTES, parseHistory, inferSegmentBytes } from '../../../core/wal.ts'
import { run } from '../../../process/run.ts'
import { changeOwner, resolvePostgresUser } from '../../../postgres/instance.ts'
import type {
  BackupType,
  EngineBackup,
  EngineBackupOptions,
  EngineInfo,
  EngineRestoreOptions,
  PhysicalEngine,
  RepositoryCheckResult,
} from '../engine.ts'
import {
  createPgbackrestClient,
  ORPHAN_ANNOTATION,
  parseArchivedSegmentName,
  parseInfo,
  type PgbackrestClient,
  type PgbackrestOptions,
  POINT_ID_ANNOTATION,
  readLines,
} from './client.ts'
import { readPgbackrestConfig, getPublicRepoOptions, getStanzaSettings } from './config.ts'

const PGBACKREST_TYPES = { full: 'full', incremental: 'incr', differential: 'diff' } as const

/**
 * Creates the engine for one stanza. It ignores the retention settings in the pgBackRest configuration and expires backups only on request.
 */
export function createPgbackrest(options: PgbackrestOptions): PhysicalEngine {
  const caller = createPgbackrestClient(options)
  const { call, stanza } = caller
  const settings = async () => getStanzaSettings(await readPgbackrestConfig(options.configFile), stanza)
  const info = async (): Promise<EngineInfo> => parseInfo((await call('info', ['--output=json'])).stdout, stanza)
  return {
    kind: 'pgbackrest',
    stanza,
    info,
    ...archiveMethods(caller, info, options.osUser),
    ...expiryMethods(caller, info),
    ...manifestMethods(caller),
    version: async () =>
      /pgBackRest (\S+)/.exec((await run({ program: 'pgbackrest', args: ['version'], cwd: '/' })).stdout)?.[1] ?? 'unknown',
    backup: (type, backup) => takeBackup(caller, info, type, backup),
    restore: (restore) => restoreFiles(caller, restore),
    restoreCommand: (place) => restoreCommand(caller, place),
    verify: (options) => verifyRepository(caller, options),
    check: async () => void (await call('check', [])),
    repository: async () => getPublicRepoOptions(await settings()),
    passphrase: async () => (await settings())['repo1-cipher-pass'],
  }
}

async function takeBackup(
  { watch, stanza }: PgbackrestClient,
  info: () => Promise<EngineInfo>,
  type: BackupType,
  { pointId, ...watcher }: EngineBackupOptions,
): Promise<EngineBackup> {
  const take = (wanted: BackupType) =>
    watch('backup', [`--type=${PGBACKREST_TYPES[wanted]}`, '--no-expire-auto', `--annotation=${POINT_ID_ANNOTATION}=${pointId}`], {
      phase: 'backup',
      ...watcher,
    })
  await take(type).catch((error: unknown) => {
    if (type !== 'full' && isStaleLabelError(error)) return take('full')
    throw error
  })
  const taken = (await info()).backups.findLast((backup) => backup.pointId === pointId)
  if (taken) return taken
  throw errors.integrity(`pgBackRest reported success, but ${stanza} has no backup with the annotation ${POINT_ID_ANNOTATION}=${pointId}`, {
    object: stanza,
  })
}

/**
 * Detects a failure that follows the expiry of the newest full backup. pgBackRest requires each label to sort after the expired label, but
 * an incremental label starts with the label of the older full backup. All incremental backups then fail until the next full backup.
 */
function isStaleLabelError(error: unknown): boolean {
  return error instanceof HoldfastError && /is not later than latest backup label/.test(String(error.details.stderr ?? ''))
}

/** A restore uses its own lock and log directories, so that it does not interfere with a live cluster on the same host. */
const privatePathOptions = (workDir: string) => [`--lock-path=${workDir}/lock`, `--log-path=${workDir}/log`]

/** Resets link and tablespace mappings from the configuration, which would point at the files of the live cluster. */
const RESET_MAPPING_OPTIONS = ['--no-link-all', '--reset-link-map', '--reset-tablespace-map']

async function restoreFiles({ watch }: PgbackrestClient, { label, dataDir, workDir, ...watcher }: EngineRestoreOptions): Promise<void> {
  // A restore clears the stanza's spool directory. The default directory belongs to the live cluster, and other users cannot access it.
  const own = [...privatePathOptions(workDir), `--spool-path=${workDir}/spool`]
  const place = [`--pg1-path=${dataDir}`, `--tablespace-map-all=${workDir}/tablespaces`, ...RESET_MAPPING_OPTIONS, ...own]
  await watch('restore', [`--set=${label}`, '--type=default', '--archive-mode=off', ...place], { phase: 'restore', ...watcher }, workDir)
}

// Asynchronous mode is off, because its prefetching process would outlive the restored instance.
function restoreCommand({ base }: PgbackrestClient, { dataDir, workDir }: { dataDir: string; workDir: string }): string {
  const words = [
    'pgbackrest',
    ...base,
    `--pg1-path=${dataDir}`,
    ...privatePathOptions(workDir),
    '--no-archive-async',
    '--log-level-console=off',
    'archive-get',
  ]
  return `${words.map(quoteCommandWord).join(' ')} %f "%p"`
}

/** Quotes a word for the shell, and escapes `%`, which PostgreSQL expands in `restore_command`. */
function quoteCommandWord(word: string): string {
  return quoteShellArg(word.replaceAll('%', '%%'))
}

/** Retention limits high enough that `expire` never removes a backup because of the configuration file. */
const KEEP_ALL_BACKUPS = ['--repo1-retention-full-type=count', '--repo1-retention-full=9999999', '--repo1-retention-diff=9999999']

function expiryMethods(
  { call }: PgbackrestClient,
  info: () => Promise<EngineInfo>,
): Pick<PhysicalEngine, 'expire' | 'expireWal' | 'dependentsOf' | 'giveUp'> {
  /** Uses pgBackRest's own list, because backups without a recovery point have dependencies too. */
  const dependentsOf = async (label: string) =>
    (await info()).backups.filter(({ needs }) => needs.includes(label)).map((backup) => backup.label)
  return {
    dependentsOf,
    async giveUp(label) {
      await call('annotate', [`--set=${label}`, `--annotation=${ORPHAN_ANNOTATION}=yes`])
    },
    async expire(label) {
      const { backups } = await info()
      if (!backups.some((backup) => backup.label === label)) return
      // pgBackRest would silently remove the dependent backups as well.
      const dependents = await dependentsOf(label)
      if (dependents.length > 0) {
        throw errors.pointProtected(
          `Cannot delete the backup ${label}: ${dependents.join(', ')} need${dependents.length === 1 ? 's' : ''} it`,
          { object: label, next: 'first delete the recovery points that need it', details: { dependents } },
        )
      }
      await call('expire', [`--set=${label}`, ...KEEP_ALL_BACKUPS, '--repo1-retention-archive=9999999'])
    },
    async expireWal(keepFulls) {
      await call('expire', [...KEEP_ALL_BACKUPS, '--repo1-retention-archive-type=full', `--repo1-retention-archive=${keepFulls}`])
    },
  }
}

function manifestMethods({ stream, stanza }: PgbackrestClient): Pick<PhysicalEngine, 'manifestDigest' | 'fileCount' | 'tablespaces'> {
  const path = (label: string) => [`backup/${stanza}/${label}/backup.manifest`]
  async function forEachManifestKey(sectionName: string, label: string, each: (key: string) => void): Promise<void> {
    let section = ''
    await stream('repo-get', [], path(label), async (stdout) => {
      for await (const line of readLines(stdout)) {
        if (line.startsWith('[')) section = line
        else if (section === `[${sectionName}]` && line.includes('=')) each(line.slice(0, line.indexOf('=')))
      }
    })
  }
  return {
    async manifestDigest(label) {
      const hasher = new Blake3Hasher()
      await stream('repo-get', ['--raw'], path(label), async (stdout) => {
        for await (const chunk of stdout) hasher.update(chunk as Buffer)
      })
      return hasher.digest('hex')
    },
    async fileCount(label) {
      let files = 0
      await forEachManifestKey('target:file', label, () => {
        files += 1
      })
      return files
    },
    async tablespaces(label) {
      const found: string[] = []
      await forEachManifestKey('backup:target', label, (key) => {
        if (key.startsWith('pg_tblspc/')) found.push(key)
      })
      return found
    },
  }
}

function archiveMethods(
  { call, list, stanza }: PgbackrestClient,
  info: () => Promise<EngineInfo>,
  osUser: string | undefined,
): Pick<PhysicalEngine, 'archiveGet' | 'hasWal' | 'archive' | 'segmentBytes'> {
  const segmentBytesCache = new Map<string | undefined, number>()
  /** Returns the archive directory of a database system, by default the newest. An upgraded stanza has several. */
  async function findArchiveDir(systemId?: string): Promise<string | undefined> {
    if (systemId !== undefined) {
      const name = (await info()).archives[systemId]
      return name && `archive/${stanza}/${name}`
    }
    const { stdout } = await call('repo-ls', [], { operands: [`archive/${stanza}`] })
    const ids = stdout.split('\n').filter((name) => /^\d[\d.]*-\d+$/.test(name))
    const newest = ids.sort((a, b) => Number(a.split('-')[1]) - Number(b.split('-')[1])).at(-1)
    return newest && `archive/${stanza}/${newest}`
  }

  async function archiveGet(wal: string, to: string): Promise<boolean> {
    const { exitCode } = await call('archive-get', ['--no-archive-async'], { operands: [wal, to], accept: [0, 1] })
    return exitCode === 0
  }

  /**
   * Derives the segment size from the start positions of the backups. That is ambiguous if all of them started in the first segment after a
   * multiple of 4 GiB, so the fallback is to download a segment.
   */
  async function findSegmentBytes(of?: string): Promise<number | undefined> {
    const { backups, systemId } = await info()
    const own = backups.filter((backup) => backup.systemId === (of ?? systemId))
    const newest = own.at(-1)
    return (
      newest &&
      (inferSegmentBytes(own.map(({ walStart, lsnStart }) => ({ wal: walStart, lsn: lsnStart }))) ?? measureSegment(newest.walStop))
    )
  }

  async function measureSegment(wal: string): Promise<number | undefined> {
    const dir = await mkdtemp(join(tmpdir(), 'holdfast-wal-'))
    try {
      const user = resolvePostgresUser(osUser)
      if (user) await changeOwner(user, dir)
      return (await archiveGet(wal, join(dir, wal))) ? (await stat(join(dir, wal))).size : undefined
    } finally {
      await rm(dir, { recursive: true })
    }
  }

  async function segmentBytes(systemId?: string): Promise<number> {
    const bytes = segmentBytesCache.get(systemId) ?? (await findSegmentBytes(systemId))
    if (bytes !== undefined) segmentBytesCache.set(systemId, bytes)
    return bytes ?? DEFAULT_SEGMENT_BYTES
  }

  return {
    archiveGet,
    segmentBytes: () => segmentBytes(),

    async hasWal(wal) {
      const path = await findArchiveDir()
      if (!path) return false
      return (await list(`${path}/${wal.slice(0, 16)}`, [`--filter=^${wal}-`])).some((file) => parseArchivedSegmentName(file.path) === wal)
    },

    async archive(systemId): Promise<WalArchiveListing> {
      const path = await findArchiveDir(systemId)
      const files = path ? await list(path, ['--recurse']) : []
      const histories: WalArchiveListing['histories'] = {}
      for (const file of files) {
        const timeline = /^([0-9A-F]{8})\.history$/.exec(file.path)?.[1]
        if (!timeline) continue
        const { stdout } = await call('repo-get', [], { operands: [`${path}/${file.path}`] })
        histories[Number.parseInt(timeline, 16)] = parseHistory(stdout)
      }
      const segments = files.flatMap((file) => {
        const wal = parseArchivedSegmentName(file.path)
        return wal ? [{ wal, storedAt: file.storedAt, bytes: file.size }] : []
      })
      return { segmentBytes: await segmentBytes(systemId), segments, histories }
    },
  }
}

/** Runs `pgbackrest verify`. The command exits with 0 even if it finds damage, so the result is parsed from its output. */
async function verifyRepository(
  { call }: PgbackrestClient,
  { signal, labels }: { signal: AbortSignal; labels?: readonly string[] },
): Promise<RepositoryCheckResult> {
  const { stdout, stderr } = await call('verify', ['--output=text', '--verbose'], { signal })
  return parseVerify(stdout, stderr, labels)
}

const VERIFY_PROBLEM = /status: (error|invalid)|(missing|checksum invalid|size invalid|other): [1-9]|ERROR/

/**
 * Extracts the problems from the output of `pgbackrest verify`. With `labels`, ignores problems of other backups, and reports each listed
 * backup that the output does not call valid.
 */
export function parseVerify(stdout: string, stderr: string, labels?: readonly string[]): RepositoryCheckResult {
  const lines = tagLinesByBackup(stdout)
  const bad = lines.filter(({ text }) => VERIFY_PROBLEM.test(text))
  const ofOthers = bad.filter(({ backup }) => labels && backup !== undefined && !labels.includes(backup))
  const valid = lines.flatMap(({ backup, text }) => (backup !== undefined && /, status: valid\b/.test(text) ? [backup] : []))
  // The overall status is also `error` if only an unrelated backup is damaged.
  const counted = bad.filter((line) => !ofOthers.includes(line) && !(ofOthers.length > 0 && line.text === 'status: error'))
  const problems = [
    ...counted.map(({ text }) => text),
    ...stderr.split('\n').filter((line) => VERIFY_PROBLEM.test(line)),
    ...(labels ?? [])
      .filter((label) => !valid.includes(label) && !counted.some(({ backup }) => backup === label))
      .map((label) => `backup: ${label} is not valid`),
  ]
  const whole = lines.some(({ text }) => text === 'status: ok') || ofOthers.length > 0
  return { ok: problems.length === 0 && whole, problems }
}

/** Tags each line with the backup that it describes. Lines about the archive or the whole stanza have no tag. */
function tagLinesByBackup(stdout: string): { text: string; backup?: string }[] {
  let backup: string | undefined
  return stdout.split('\n').map((line) => {
    const text = line.trim()
    const begins = /^(?:stanza|status|archiveId|backup): ?([^,\s]*)/.exec(text)
    if (begins) backup = text.startsWith('backup:') ? begins[1] : undefined
    return { text, ...(backup !== undefined && { backup }) }
  })
}
