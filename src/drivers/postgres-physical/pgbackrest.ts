/** Implements `PhysicalEngine` with pgBackRest. */
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { HoldfastError } from '../../core/errors.ts'
import { run } from '../../process/run.ts'
import { shellWord } from '../../core/shell.ts'
import type { BackupOptions, BackupType, EngineBackup, EngineInfo, EngineRestore, PhysicalEngine } from './engine.ts'
import { archiveMethods } from './pgbackrest-archive.ts'
import { type Caller, createCaller, linesOf, type PgbackrestOptions } from './pgbackrest-call.ts'
import { readBackrestConfig, repositoryOf, settingsOf } from './pgbackrest-config.ts'
import { ANNOTATION, GIVEN_UP, parseInfo } from './pgbackrest-info.ts'
import { verify } from './pgbackrest-verify.ts'

const TYPE = { full: 'full', incremental: 'incr', differential: 'diff' } as const

/**
 * Creates the engine for one stanza. It ignores the retention settings in the pgBackRest configuration and expires backups only on request.
 */
export function createPgbackrest(options: PgbackrestOptions): PhysicalEngine {
  const caller = createCaller(options)
  const { call, stanza } = caller
  const settings = async () => settingsOf(await readBackrestConfig(options.configFile), stanza)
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
    verify: (options) => verify(caller, options),
    check: async () => void (await call('check', [])),
    repository: async () => repositoryOf(await settings()),
    passphrase: async () => (await settings())['repo1-cipher-pass'],
  }
}

async function takeBackup(
  { watch, stanza }: Caller,
  info: () => Promise<EngineInfo>,
  type: BackupType,
  { pointId, ...watcher }: BackupOptions,
): Promise<EngineBackup> {
  const take = (wanted: BackupType) =>
    watch('backup', [`--type=${TYPE[wanted]}`, '--no-expire-auto', `--annotation=${ANNOTATION}=${pointId}`], {
      phase: 'backup',
      ...watcher,
    })
  await take(type).catch((error: unknown) => {
    if (type !== 'full' && buildsOnTooOld(error)) return take('full')
    throw error
  })
  const taken = (await info()).backups.findLast((backup) => backup.pointId === pointId)
  if (taken) return taken
  throw new HoldfastError(
    'INTEGRITY',
    `pgBackRest reported success, but ${stanza} has no backup with the annotation ${ANNOTATION}=${pointId}`,
    {
      object: stanza,
    },
  )
}

/**
 * Detects a failure that follows the expiry of the newest full backup. pgBackRest requires each label to sort after the expired label, but
 * an incremental label starts with the label of the older full backup. All incremental backups then fail until the next full backup.
 */
function buildsOnTooOld(error: unknown): boolean {
  return error instanceof HoldfastError && /is not later than latest backup label/.test(String(error.details.stderr ?? ''))
}

/** A restore uses its own lock and log directories, so that it does not interfere with a live cluster on the same host. */
const ownPaths = (workDir: string) => [`--lock-path=${workDir}/lock`, `--log-path=${workDir}/log`]

/** Resets link and tablespace mappings from the configuration, which would point at the files of the live cluster. */
const NOTHING_OUTSIDE = ['--no-link-all', '--reset-link-map', '--reset-tablespace-map']

async function restoreFiles({ watch }: Caller, { label, dataDir, workDir, ...watcher }: EngineRestore): Promise<void> {
  // A restore clears the stanza's spool directory. The default directory belongs to the live cluster, and other users cannot access it.
  const own = [...ownPaths(workDir), `--spool-path=${workDir}/spool`]
  const place = [`--pg1-path=${dataDir}`, `--tablespace-map-all=${workDir}/tablespaces`, ...NOTHING_OUTSIDE, ...own]
  await watch('restore', [`--set=${label}`, '--type=default', '--archive-mode=off', ...place], { phase: 'restore', ...watcher }, workDir)
}

// Asynchronous mode is off, because its prefetching process would outlive the restored instance.
function restoreCommand({ base }: Caller, { dataDir, workDir }: { dataDir: string; workDir: string }): string {
  const words = [
    'pgbackrest',
    ...base,
    `--pg1-path=${dataDir}`,
    ...ownPaths(workDir),
    '--no-archive-async',
    '--log-level-console=off',
    'archive-get',
  ]
  return `${words.map(quoted).join(' ')} %f "%p"`
}

/** Quotes a word for the shell, and escapes `%`, which PostgreSQL expands in `restore_command`. */
function quoted(word: string): string {
  return shellWord(word.replaceAll('%', '%%'))
}

/** Retention limits high enough that `expire` never removes a backup because of the configuration file. */
const KEEP = ['--repo1-retention-full-type=count', '--repo1-retention-full=9999999', '--repo1-retention-diff=9999999']

function expiryMethods(
  { call }: Caller,
  info: () => Promise<EngineInfo>,
): Pick<PhysicalEngine, 'expire' | 'expireWal' | 'dependentsOf' | 'giveUp'> {
  /** Uses pgBackRest's own list, because backups without a recovery point have dependencies too. */
  const dependentsOf = async (label: string) =>
    (await info()).backups.filter(({ needs }) => needs.includes(label)).map((backup) => backup.label)
  return {
    dependentsOf,
    async giveUp(label) {
      await call('annotate', [`--set=${label}`, `--annotation=${GIVEN_UP}=yes`])
    },
    async expire(label) {
      const { backups } = await info()
      if (!backups.some((backup) => backup.label === label)) return
      // pgBackRest would silently remove the dependent backups as well.
      const dependents = await dependentsOf(label)
      if (dependents.length > 0) {
        throw new HoldfastError(
          'POINT_PROTECTED',
          `Cannot delete the backup ${label}: ${dependents.join(', ')} need${dependents.length === 1 ? 's' : ''} it`,
          {
            object: label,
            next: 'first delete the recovery points that need it',
            details: { dependents },
          },
        )
      }
      await call('expire', [`--set=${label}`, ...KEEP, '--repo1-retention-archive=9999999'])
    },
    async expireWal(keepFulls) {
      await call('expire', [...KEEP, '--repo1-retention-archive-type=full', `--repo1-retention-archive=${keepFulls}`])
    },
  }
}

function manifestMethods({ stream, stanza }: Caller): Pick<PhysicalEngine, 'manifestDigest' | 'fileCount' | 'tablespaces'> {
  const path = (label: string) => [`backup/${stanza}/${label}/backup.manifest`]
  async function keysIn(wanted: string, label: string, each: (key: string) => void): Promise<void> {
    let section = ''
    await stream('repo-get', [], path(label), async (stdout) => {
      for await (const line of linesOf(stdout)) {
        if (line.startsWith('[')) section = line
        else if (section === `[${wanted}]` && line.includes('=')) each(line.slice(0, line.indexOf('=')))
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
      await keysIn('target:file', label, () => {
        files += 1
      })
      return files
    },
    async tablespaces(label) {
      const found: string[] = []
      await keysIn('backup:target', label, (key) => {
        if (key.startsWith('pg_tblspc/')) found.push(key)
      })
      return found
    },
  }
}
