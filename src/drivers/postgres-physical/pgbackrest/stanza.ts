/** The operations on one pgBackRest stanza: backups, restores, expiry, and access to its WAL archive. */
import { rm, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors, HoldfastError } from '../../../core/errors.ts'
import type { DriverContext } from '../../../core/progress.ts'
import type { EngineBackupReference } from '../../../core/records/schemas.ts'
import {
  DEFAULT_SEGMENT_BYTES,
  inferSegmentBytes,
  parseHistory,
  type WalArchiveListing,
} from '../../../core/wal/lsns.ts'
import { giveToPostgres } from '../../../postgres/instance/isolated-instance.ts'
import { readLines } from '../../../util/process/output.ts'
import { run } from '../../../util/process/run.ts'
import type { InstanceDirs } from '../engine.ts'
import { quoteCommandWord } from '../recovery-settings.ts'
import {
  type BackupType,
  createPgbackrestClient,
  ORPHAN_ANNOTATION,
  type PgbackrestClient,
  POINT_ID_ANNOTATION,
  parseArchivedSegmentName,
  type StanzaBackup,
  type StanzaLocation,
} from './client.ts'
import { readStanzaSettings } from './config-file.ts'
import { createProcessTempDir } from '../../../util/filesystem/process-temp-dir.ts'

export type Stanza = ReturnType<typeof openStanza>

/**
 * Returns the operations on a pgBackRest stanza. These operations ignore the retention settings in the pgBackRest
 * configuration, and expire backups only on request.
 */
export function openStanza(location: StanzaLocation) {
  const client = createPgbackrestClient(location)
  return {
    name: location.stanza,
    info: client.info,
    /** Reads the configuration of the stanza, which includes secrets. */
    settings: () => readStanzaSettings(location.pgbackrestConfig, location.stanza),
    version: async () =>
      /pgBackRest (\S+)/.exec((await run({ program: 'pgbackrest', args: ['version'], cwd: '/' })).stdout)?.[1] ??
      'unknown',
    backup: (type: BackupType, pointId: string, context: DriverContext, sessionOptions?: string) =>
      takeBackup(client, type, pointId, context, sessionOptions),
    /**
     * Reads the whole repository and verifies its checksums. If `labels` is given, damage to other backups is not
     * reported.
     */
    async verify(signal: AbortSignal, labels?: readonly string[]) {
      const { stdout, stderr } = await client.call('verify', ['--output=text', '--verbose'], { signal })
      return parseVerify(stdout, stderr, labels)
    },
    ...createRestoreMethods(client),
    ...createArchiveMethods(client, location.osUser),
    ...createExpiryMethods(client),
    ...createManifestMethods(client),
  }
}

/**
 * Groups backups and WAL archives by PostgreSQL system identifier, newest first. A major upgrade changes the
 * identifier.
 */
export async function listDatabaseSystems(
  stanza: Stanza,
): Promise<{ systemId: string | undefined; archive: WalArchiveListing; backups: StanzaBackup[] }[]> {
  const { backups, systemId } = await stanza.info()
  const ids = new Set([systemId, ...backups.map((backup) => backup.systemId).reverse()])
  return Promise.all(
    [...ids].map(async (id) => ({
      systemId: id,
      archive: await stanza.archive(id),
      backups: backups.filter((backup) => backup.systemId === id),
    })),
  )
}

const PGBACKREST_TYPES = { full: 'full', incremental: 'incr', differential: 'diff' } as const

/**
 * Takes a pgBackRest backup, which may be a full backup even if another `type` was requested. A failed or killed backup
 * needs no cleanup: its lock is released, the server leaves backup mode, and pgBackRest ignores the partial files.
 *
 * @throws BUSY if another backup is running.
 */
async function takeBackup(
  client: PgbackrestClient,
  type: BackupType,
  pointId: string,
  context: DriverContext,
  sessionOptions?: string,
): Promise<StanzaBackup> {
  const annotation = `${POINT_ID_ANNOTATION}=${pointId}`
  const take = (actual: BackupType) =>
    client.watch(
      'backup',
      [`--type=${PGBACKREST_TYPES[actual]}`, '--no-expire-auto', `--annotation=${annotation}`],
      context,
      {
        sessionOptions,
      },
    )
  await take(type).catch((error: unknown) => {
    // After the newest full backup has expired, pgBackRest requires each label to sort after the expired label. An
    // incremental label starts with the label of the older full backup, so all incremental backups fail until the next
    // full backup.
    const isStaleLabel =
      error instanceof HoldfastError && /is not later than latest backup label/.test(String(error.details.stderr ?? ''))
    if (type !== 'full' && isStaleLabel) return take('full')
    throw error
  })
  const created = (await client.info()).backups.findLast((backup) => backup.pointId === pointId)
  if (created) return created
  throw errors.integrity(
    `pgBackRest reported success, but ${client.stanza} has no backup with the annotation ${annotation}`,
    {
      object: client.stanza,
    },
  )
}

/**
 * pgBackRest options that reset the configured link and tablespace mappings. Those mappings would point a restore at
 * the files of the live cluster.
 */
const RESET_MAPPING_OPTIONS = ['--no-link-all', '--reset-link-map', '--reset-tablespace-map']

/**
 * A restore uses its own lock and log directories, so that it does not interfere with a live cluster on the same host.
 */
const pathOptions = ({ dataDir, workDir }: InstanceDirs) => [
  `--pg1-path=${dataDir}`,
  `--lock-path=${workDir}/lock`,
  `--log-path=${workDir}/log`,
]

function createRestoreMethods({ watch, baseOptions }: PgbackrestClient) {
  return {
    restore(label: string, dirs: InstanceDirs, context: DriverContext, omitted: number[] = []): Promise<void> {
      const { workDir } = dirs
      // A restore clears the stanza's spool directory. The default directory belongs to the live cluster, and other
      // users cannot access it.
      const paths = [
        ...pathOptions(dirs),
        `--spool-path=${workDir}/spool`,
        `--tablespace-map-all=${workDir}/tablespaces`,
      ]
      const args = [`--set=${label}`, '--type=default', '--archive-mode=off', ...paths, ...RESET_MAPPING_OPTIONS]
      return watch('restore', [...args, ...omitted.map((oid) => `--db-exclude=${oid}`)], context, { cwd: workDir })
    },
    restoreCommand(dirs: InstanceDirs): string {
      // Asynchronous mode is off, because its prefetching process would outlive the restored instance.
      const words = [
        'pgbackrest',
        ...baseOptions,
        ...pathOptions(dirs),
        '--no-archive-async',
        '--log-level-console=off',
        'archive-get',
      ]
      return `${words.map(quoteCommandWord).join(' ')} %f "%p"`
    },
  }
}

/**
 * pgBackRest options with retention limits so high that `expire` never removes a backup because of the configuration
 * file.
 */
const KEEP_ALL_BACKUPS = [
  '--repo1-retention-full-type=count',
  '--repo1-retention-full=9999999',
  '--repo1-retention-diff=9999999',
]

function createExpiryMethods({ call, info }: PgbackrestClient) {
  /**
   * Returns the labels of the backups that depend on the given backup. Reads pgBackRest's own list, which includes
   * backups without a recovery point.
   */
  const listDependents = async (label: string) =>
    (await info()).backups.filter(({ needs }) => needs.includes(label)).map((backup) => backup.label)
  return {
    listDependents,
    markOrphan: (label: string) => call('annotate', [`--set=${label}`, `--annotation=${ORPHAN_ANNOTATION}=yes`]),
    /**
     * Removes a backup if it exists. Throws POINT_PROTECTED for the last full backup, and for a backup that other
     * backups depend on.
     */
    async expire(label: string): Promise<void> {
      if (!(await info()).backups.some((backup) => backup.label === label)) return
      // pgBackRest would silently remove the dependent backups as well.
      const dependents = await listDependents(label)
      if (dependents.length > 0)
        throw errors.pointProtected(`Cannot delete the backup ${label}: it is needed by ${dependents.join(', ')}`, {
          object: label,
          next: 'first delete the recovery points that need it',
          details: { dependents },
        })
      await call('expire', [`--set=${label}`, ...KEEP_ALL_BACKUPS, '--repo1-retention-archive=9999999'])
    },
    /**
     * Removes WAL older than the newest `keepFulls` full backups, except the WAL that older backups need to become
     * consistent.
     */
    async expireWal(keepFulls: number): Promise<void> {
      if (!Number.isInteger(keepFulls) || keepFulls < 1)
        throw errors.inputInvalid(`keepFulls cannot be ${keepFulls}`, {
          object: 'keepFulls',
          next: 'keep the WAL of at least one full backup',
        })
      await call('expire', [
        ...KEEP_ALL_BACKUPS,
        '--repo1-retention-archive-type=full',
        `--repo1-retention-archive=${keepFulls}`,
      ])
    },
  }
}

function createManifestMethods({ stream, stanza }: PgbackrestClient) {
  const manifestPath = (label: string) => `backup/${stanza}/${label}/backup.manifest`
  const forEachKey = (label: string, heading: string, visit: (key: string) => void) =>
    stream('repo-get', [manifestPath(label)], async (stdout) => {
      let section = ''
      for await (const line of readLines(stdout)) {
        if (line.startsWith('[')) section = line
        else if (section === heading && line.includes('=')) visit(line.slice(0, line.indexOf('=')))
      }
    })
  /**
   * Returns the BLAKE3 digest of a backup's `backup.manifest` file, computed over the raw bytes in the pgBackRest
   * repository.
   */
  async function manifestDigest(label: string): Promise<string> {
    const hasher = new Blake3Hasher()
    await stream('repo-get', ['--raw', manifestPath(label)], async (stdout) => {
      for await (const chunk of stdout) hasher.update(chunk as Buffer)
    })
    return hasher.digest('hex')
  }
  return {
    manifestDigest,
    /** Throws INTEGRITY if pgBackRest's manifest of the backup differs from the digest in the recovery point. */
    async requireUnchanged({ label, manifestDigest: expected }: EngineBackupReference): Promise<void> {
      const found = await manifestDigest(label)
      if (found !== expected)
        throw errors.integrity(`the pgBackRest manifest of ${label} changed after the backup`, {
          object: label,
          details: { expected, found },
        })
    },
    /** Counts the files of the cluster in this backup, including files stored in the backups that it depends on. */
    async fileCount(label: string): Promise<number> {
      let files = 0
      await forEachKey(label, '[target:file]', () => files++)
      return files
    },
    /** Lists the links in `pg_tblspc` of this backup, which are the tablespaces outside the data directory. */
    async tablespaces(label: string): Promise<string[]> {
      const targets: string[] = []
      await forEachKey(label, '[backup:target]', (key) => targets.push(key))
      return targets.filter((key) => key.startsWith('pg_tblspc/'))
    },
  }
}

function createArchiveMethods({ call, list, info, stanza }: PgbackrestClient, osUser: string | undefined) {
  const segmentBytesCache = new Map<string | undefined, number>()

  /**
   * Returns the WAL archive directory for a system identifier, by default the newest directory. A stanza has one
   * directory per major upgrade of PostgreSQL.
   */
  async function findArchiveDir(systemId?: string): Promise<string | undefined> {
    if (systemId !== undefined) {
      const name = (await info()).archives[systemId]
      return name && `archive/${stanza}/${name}`
    }
    const { stdout } = await call('repo-ls', [`archive/${stanza}`])
    const ids = stdout.split('\n').filter((name) => /^\d[\d.]*-\d+$/.test(name))
    const newest = ids.sort((a, b) => Number(a.split('-')[1]) - Number(b.split('-')[1])).at(-1)
    return newest && `archive/${stanza}/${newest}`
  }

  async function archiveGet(wal: string, to: string, restored?: InstanceDirs): Promise<boolean> {
    const args = ['--no-archive-async', ...(restored ? pathOptions(restored) : []), wal, to]
    return (await call('archive-get', args, { accept: [0, 1] })).exitCode === 0
  }

  /**
   * Returns the cluster's WAL segment size in bytes, or undefined if it cannot be determined. Infers the size by
   * comparing each backup's start LSN with the name of its first segment. If several sizes fit, downloads a segment and
   * measures it.
   */
  async function findSegmentBytes(systemId?: string): Promise<number | undefined> {
    const current = await info()
    const backups = current.backups.filter((backup) => backup.systemId === (systemId ?? current.systemId))
    const wal = backups.at(-1)?.walStop
    if (wal === undefined) return undefined
    const inferred = inferSegmentBytes(backups.map(({ walStart, lsnStart }) => ({ wal: walStart, lsn: lsnStart })))
    if (inferred !== undefined) return inferred
    const dir = await createProcessTempDir('wal')
    try {
      await giveToPostgres(dir, osUser)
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
    segmentBytes,
    async hasWal(wal: string): Promise<boolean> {
      const dir = await findArchiveDir()
      const files = dir ? await list(`${dir}/${wal.slice(0, 16)}`, `--filter=^${wal}-`) : []
      return files.some(({ path }) => parseArchivedSegmentName(path) === wal)
    },
    async archive(systemId?: string): Promise<WalArchiveListing> {
      const dir = await findArchiveDir(systemId)
      const listing: WalArchiveListing = { segmentBytes: await segmentBytes(systemId), segments: [], histories: {} }
      for (const { path, storedAt, size } of dir ? await list(dir, '--recurse') : []) {
        const wal = parseArchivedSegmentName(path)
        const timeline = /^([0-9A-F]{8})\.history$/.exec(path)?.[1]
        if (wal) listing.segments.push({ wal, storedAt, bytes: size })
        if (timeline)
          listing.histories[Number.parseInt(timeline, 16)] = parseHistory(
            (await call('repo-get', [`${dir}/${path}`])).stdout,
          )
      }
      return listing
    },
  }
}

const VERIFY_PROBLEM = /status: (error|invalid)|(missing|checksum invalid|size invalid|other): [1-9]|ERROR/

/**
 * Extracts the problems from the output of `pgbackrest verify`, which exits with 0 even after finding damage. If
 * `labels` is given, ignores the problems of other backups, and reports each listed backup that is not confirmed as
 * valid.
 */
function parseVerify(stdout: string, stderr: string, labels?: readonly string[]): { ok: boolean; problems: string[] } {
  const lines = tagLinesByBackup(stdout)
  const bad = lines.filter(({ text }) => VERIFY_PROBLEM.test(text))
  const unrelated = bad.filter(({ backup }) => labels && backup !== undefined && !labels.includes(backup))
  const valid = lines.flatMap(({ backup, text }) =>
    backup !== undefined && /, status: valid\b/.test(text) ? [backup] : [],
  )
  // The overall status is also `error` if only an unrelated backup is damaged.
  const counted = bad.filter(
    (line) => !unrelated.includes(line) && !(unrelated.length > 0 && line.text === 'status: error'),
  )
  const problems = [
    ...counted.map(({ text }) => text),
    ...stderr.split('\n').filter((line) => VERIFY_PROBLEM.test(line)),
    ...(labels ?? [])
      .filter((label) => !valid.includes(label) && !counted.some(({ backup }) => backup === label))
      .map((label) => `backup: ${label} is not valid`),
  ]
  const isComplete = lines.some(({ text }) => text === 'status: ok') || unrelated.length > 0
  return { ok: problems.length === 0 && isComplete, problems }
}

/**
 * Tags each output line of `pgbackrest verify` with the label of the backup that the line describes. Lines about the
 * archive or the whole stanza have no tag.
 */
function tagLinesByBackup(stdout: string): { text: string; backup?: string }[] {
  let backup: string | undefined
  return stdout.split('\n').map((line) => {
    const text = line.trim()
    const begins = /^(?:stanza|status|archiveId|backup): ?([^,\s]*)/.exec(text)
    if (begins) backup = text.startsWith('backup:') ? begins[1] : undefined
    return { text, backup }
  })
}
