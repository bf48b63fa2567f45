/** Implements `PhysicalEngine` with pgBackRest. */
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { HoldfastError } from '../../core/errors.ts'
import { run } from '../../process/run.ts'
import { quoteShellArg } from '../../core/shell.ts'
import type { EngineBackupOptions, BackupType, EngineBackup, EngineInfo, EngineRestoreOptions, PhysicalEngine } from './engine.ts'
import { archiveMethods } from './pgbackrest-archive.ts'
import { type PgbackrestClient, createPgbackrestClient, readLines, type PgbackrestOptions } from './pgbackrest-call.ts'
import { readPgbackrestConfig, getPublicRepoOptions, getStanzaSettings } from './pgbackrest-config.ts'
import { POINT_ID_ANNOTATION, ORPHAN_ANNOTATION, parseInfo } from './pgbackrest-info.ts'
import { verifyRepository } from './pgbackrest-verify.ts'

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
  throw new HoldfastError(
    'INTEGRITY',
    `pgBackRest reported success, but ${stanza} has no backup with the annotation ${POINT_ID_ANNOTATION}=${pointId}`,
    {
      object: stanza,
    },
  )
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
