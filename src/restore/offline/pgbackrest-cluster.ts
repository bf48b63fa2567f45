/**
 * Restores a pgBackRest backup on a host without Holdfast configuration, using only the manifest, and generates the
 * commands that start the cluster.
 */
import { appendFile, mkdir, readFile, writeFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import { CONFIGURATION } from '../../drivers/postgres-physical/external-configuration.ts'
import { describeStoredConfiguration, type OfflineTarget, restoreFiles } from '../download/plain-files.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { EngineBackupReference, Manifest } from '../../core/records/schemas.ts'
import { quoteShellArg } from '../../core/shell.ts'
import type { ReplayStopTarget } from '../../driver-kit/job.ts'
import type { InstanceDirs } from '../../drivers/postgres-physical/engine.ts'
import { provideForkSegments } from '../../drivers/postgres-physical/fork-segments.ts'
import { linkShortPath, shortPath } from '../../driver-kit/scratch-dir.ts'
import { installGuard } from '../../drivers/postgres-physical/install-wal-guard.ts'
import { getBackupReference, writeRestoreConfig } from '../../drivers/postgres-physical/pgbackrest/config-file.ts'
import { planStanzaRecovery, readStanzaWindows } from '../../drivers/postgres-physical/pgbackrest/engine.ts'
import { openStanza, type Stanza } from '../../drivers/postgres-physical/pgbackrest/stanza.ts'
import { pitrBaseFromManifest } from '../../drivers/postgres-physical/pitr-bases.ts'
import { findTimeStop } from '../../drivers/postgres-physical/time-target.ts'
import {
  getRequiredSettings,
  readControlData,
  recoverySettings,
  writeAutoConf,
} from '../../drivers/postgres-physical/recovery-settings.ts'
import { formatSettings } from '../../postgres/server/server-settings.ts'
import { createInstanceDirs, toTargetTimeline } from '../../drivers/postgres-physical/restore.ts'
import { giveToPostgres, resolvePostgresUser, scratchSocketDir } from '../../postgres/instance/isolated-instance.ts'
import { findBinDir } from '../../postgres/programs.ts'
import { pathExists } from '../../util/filesystem/missing-files.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { WalReader } from '../source-repositories.ts'
import { createProcessTempDir } from '../../util/filesystem/process-temp-dir.ts'

/** A recovery point that is read without a worker. */
export interface OfflinePoint {
  manifest: Manifest
  artifacts: ArtifactSource
  /** pgBackRest options that override those in the manifest. */
  settings: Record<string, string>
  /** Reads the pgBackRest repository as it was at this time (ISO 8601). */
  asOf?: string
}

/** Opens the stanza that a manifest refers to, with a new configuration file in `dir`. */
async function openRecordedStanza({ manifest, artifacts, settings, asOf }: OfflinePoint, dir: string) {
  const reference = getBackupReference(manifest)
  const pgbackrestConfig = await writeRestoreConfig(manifest, artifacts, dir, {
    ...readS3SettingsFromEnv(reference),
    ...settings,
  })
  return { reference, pgbackrestConfig, stanza: openStanza({ pgbackrestConfig, stanza: reference.stanza, asOf }) }
}

/**
 * Returns a reader for the WAL in the pgBackRest repository of a recovery point. Each call removes its configuration,
 * which has secrets.
 */
export function openRecordedWal(point: OfflinePoint): WalReader {
  async function withStanza<T>(use: (stanza: Stanza) => Promise<T>): Promise<T> {
    const dir = await createProcessTempDir('offline')
    try {
      await giveToPostgres(dir)
      return await use((await openRecordedStanza(point, dir)).stanza)
    } finally {
      await rm(dir, { recursive: true, force: true })
    }
  }
  return {
    window: () => withStanza(readStanzaWindows),
    plan: (target, manifests) => withStanza((stanza) => planStanzaRecovery(stanza, target, manifests)),
  }
}

/**
 * Restores a pgBackRest backup into the folder `into`, without starting the server. Once started, the server replays
 * the archived WAL, up to `target` if there is one, and then accepts writes.
 *
 * @returns The created files, and the commands to run next.
 */
export async function restoreCluster(
  point: OfflinePoint,
  options: DriverContext & { into: string; target?: ReplayStopTarget },
) {
  const { into, target } = options
  await giveToPostgres(into)
  const dirs = await createInstanceDirs(into)
  const { dataDir, workDir } = dirs
  const { reference, pgbackrestConfig, stanza } = await openRecordedStanza(point, workDir)
  await stanza.requireUnchanged(reference)
  await stanza.restore(reference.label, dirs, options)
  const prepared = target && (await prepareTarget(stanza, point.manifest, target, dirs, options))
  await mkdir(join(into, 'socket'), { mode: 0o755 })
  await giveToPostgres(join(into, 'socket'))
  const guard = await installGuard(dirs)
  const settings = {
    ...(await completeConfiguration(dataDir)),
    restore_command: guard(stanza.restoreCommand(dirs)),
    recovery_target_timeline: 'latest',
    ...prepared?.settings,
    // The restored cluster must never write to the original stanza.
    archive_mode: 'off',
    ...ISOLATION_SETTINGS,
    unix_socket_directories: scratchSocketDir(into),
    listen_addresses: '',
    port: PORT,
  }
  await writeAutoConf(dataDir, settings)
  await linkShortPath(into)
  const next = [
    ...(await downloadConfiguration(point, options)),
    ...(await listStartCommands(dataDir, into, target !== undefined)),
  ]
  return { files: [dataDir, pgbackrestConfig], next, warnings: prepared?.warnings }
}

/** Downloads the source's configuration files for reference, and returns a comment on them. The cluster needs none. */
async function downloadConfiguration({ manifest, artifacts }: OfflinePoint, target: OfflineTarget): Promise<string[]> {
  const stored = { ...manifest, artifacts: manifest.artifacts.filter(({ role }) => role === CONFIGURATION) }
  try {
    await restoreFiles(stored, artifacts, target)
    return describeStoredConfiguration(stored, target.into)
  } catch (error) {
    if (!(error instanceof HoldfastError) || error.code === 'CANCELLED') throw error
    return [`# The source's configuration files cannot be read: ${error.message}`]
  }
}

/** Prepares a restored data directory for replay up to a target, and returns the `recovery_target*` settings and warnings. */
async function prepareTarget(
  stanza: Stanza,
  manifest: Manifest,
  target: ReplayStopTarget,
  dirs: InstanceDirs,
  context: DriverContext,
) {
  const base = pitrBaseFromManifest(manifest)
  const { timeline = base.timeline, time } = target
  const listing = await stanza.archive(manifest.consistency.systemId)
  const binDir = await findBinDir({ version: await readMajorVersion(dirs.dataDir), server: true })
  const fetch = (wal: string, to: string) => stanza.archiveGet(wal, to, dirs)
  const wal = { ...context, listing, timeline, base, fetch, walDir: join(dirs.workDir, 'wal'), binDir }
  const timeStop = time === undefined ? undefined : await findTimeStop(wal, { time })
  await provideForkSegments(wal, dirs.dataDir)
  const settings = recoverySettings(timeStop ?? target, toTargetTimeline(timeline, listing))
  return {
    settings: { ...settings, recovery_target_action: 'promote' },
    warnings: timeStop?.warning && [timeStop.warning],
  }
}

/** Overrides for the source's postgresql.conf, so that the restored cluster writes nothing outside its directory. */
const ISOLATION_SETTINGS = {
  logging_collector: 'off',
  log_destination: 'stderr',
  external_pid_file: '',
  shared_preload_libraries: '',
  max_logical_replication_workers: '0',
}

/** Maps the standard AWS environment variables to pgBackRest options for an S3 repository. */
function readS3SettingsFromEnv(reference: EngineBackupReference): Record<string, string> {
  const repository = (reference['repository'] ?? {}) as Record<string, string>
  if (repository['repo1-type'] !== 's3') return {}
  const {
    AWS_ACCESS_KEY_ID: key,
    AWS_SECRET_ACCESS_KEY: secret,
    AWS_SESSION_TOKEN: token,
    AWS_CA_BUNDLE: ca,
  } = process.env
  return {
    ...(key && { 'repo1-s3-key': key }),
    ...(secret && { 'repo1-s3-key-secret': secret }),
    ...(token && { 'repo1-s3-token': token }),
    ...(ca && { 'repo1-storage-ca-file': ca }),
  }
}

/**
 * The port of the restored cluster. No conflict with another server is possible, because the cluster listens only on a
 * private Unix socket.
 */
export const PORT = '5432'

/** Returns the commands that start the cluster and connect to it, in order. */
export async function listStartCommands(dataDir: string, into: string, hasTarget = false): Promise<string[]> {
  const user = resolvePostgresUser(undefined)
  const runAs = user ? `runuser -u ${user} -- ` : ''
  const major = await readMajorVersion(dataDir)
  const found = await findInstalledBinDir(major)
  const program = (name: string) => quoteShellArg(join(found ?? `/usr/lib/postgresql/${major}/bin`, name))
  const socket = scratchSocketDir(into)
  const link = shortPath(into)
  const linkNote = `# That path is a link, because the folder is too long for a socket. If a reboot removes it: ln -sT ${quoteShellArg(into)} ${link}`
  return [
    `# PostgreSQL ${major}. It accepts only connections through the socket in ${socket}; to change that, set listen_addresses in ${join(dataDir, 'postgresql.auto.conf')}`,
    ...(link === into ? [] : [linkNote]),
    hasTarget
      ? '# No WAL is replayed yet. Start it with pg_ctl, because a cluster manager such as Patroni drops the target. The log must then say "recovery stopping", unless the target is the end of the log'
      : '# It replays all archived WAL. To stop before a mistake, restore again with --time',
    ...(found ? [] : [`# PostgreSQL ${major} is not installed on this machine: install it, then restore again`]),
    `${runAs}${program('pg_ctl')} -D ${quoteShellArg(dataDir)} -l ${quoteShellArg(join(into, 'log'))} -t 3600 -w start`,
    `${runAs}${program('psql')} -h ${quoteShellArg(socket)} -p ${PORT} -U postgres -d postgres`,
  ]
}

const DEFAULT_CONFIG_FILES = {
  'postgresql.conf':
    '# The data directory of the source had no postgresql.conf. The required settings are in postgresql.auto.conf\n',
  'pg_hba.conf':
    '# The data directory of the source had no pg_hba.conf. Only local users can reach this instance\nlocal all all trust\n',
  'pg_ident.conf': '',
}

/**
 * Creates the PostgreSQL configuration files that a restored data directory lacks. Debian keeps these files outside the
 * data directory, so a backup may not contain them.
 *
 * @returns The settings to start the server with. WAL replay fails if settings such as `max_connections` are lower than
 *   on the source server. Empty if the backup includes postgresql.conf.
 */
export async function completeConfiguration(dataDir: string): Promise<Record<string, string>> {
  const hasOwnConfig = await pathExists(join(dataDir, 'postgresql.conf'))
  for (const [name, text] of Object.entries(DEFAULT_CONFIG_FILES)) {
    const file = join(dataDir, name)
    if (await pathExists(file)) continue
    await writeFile(file, text, { mode: 0o600 })
    await giveToPostgres(file)
  }
  // The source's postgresql.conf may point to the source's directories, which the restored server must not use.
  const paths = {
    data_directory: dataDir,
    hba_file: join(dataDir, 'pg_hba.conf'),
    ident_file: join(dataDir, 'pg_ident.conf'),
  }
  if (hasOwnConfig)
    await appendFile(join(dataDir, 'postgresql.conf'), `\n# added by the restore\n${formatSettings(paths)}`)
  const binDir = hasOwnConfig ? undefined : await findInstalledBinDir(await readMajorVersion(dataDir))
  return binDir ? getRequiredSettings(await readControlData(dataDir, binDir)) : {}
}

const readMajorVersion = async (dataDir: string) => (await readFile(join(dataDir, 'PG_VERSION'), 'utf8')).trim()

const findInstalledBinDir = (major: string): Promise<string | undefined> =>
  findBinDir({ version: major, server: true }).catch(() => undefined)
