/**
 * Restores a pgBackRest backup on a host without Holdfast configuration, using only the manifest, and generates the commands that start the
 * cluster.
 */
import { access, appendFile, constants, mkdir, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { Manifest, EngineBackupReference } from '../../core/records.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { linkShortPath, shortPath } from '../../drivers/kit/scratch-dir.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import { changeOwner, makePostgresFolder, resolvePostgresUser, scratchSocketDir } from '../../postgres/instance.ts'
import { findBinDir } from '../../postgres/programs.ts'
import { installGuard } from '../../drivers/postgres-physical/install-guard.ts'
import { writeRestoreConfig } from '../../drivers/postgres-physical/pgbackrest/config.ts'
import { createPgbackrest } from '../../drivers/postgres-physical/pgbackrest/stanza.ts'
import { getRequiredSettings, readControlData, writeAutoConf } from '../../drivers/postgres-physical/recovery-settings.ts'
import type { OfflineTarget } from './files.ts'

export interface OfflineClusterOptions extends OfflineTarget {
  signal: AbortSignal
  /** pgBackRest options that override those in the manifest. */
  settings: Record<string, string>
}

/** Prepares a data directory without starting it. Once started, the cluster replays all archived WAL and then accepts writes. */
export async function restoreCluster(
  manifest: Manifest,
  source: ArtifactSource,
  options: OfflineClusterOptions,
): Promise<{ files: string[]; next: string[] }> {
  const reference = manifest.reference as EngineBackupReference
  const { into, signal, onProgress } = options
  const [dataDir, workDir] = [join(into, 'data'), join(into, 'engine')]
  const user = resolvePostgresUser(undefined)
  if (user) await changeOwner(user, into)
  for (const folder of [workDir, join(workDir, 'tablespaces')]) await makePostgresFolder(folder)
  const configFile = await writeRestoreConfig({
    reference,
    dir: workDir,
    settings: { ...readS3SettingsFromEnv(reference), ...options.settings },
    ...(await readPassphrase(manifest, source)),
  })
  const engine = createPgbackrest({ configFile, stanza: reference.stanza })
  if ((await engine.manifestDigest(reference.label)) !== reference.manifestDigest) {
    throw errors.integrity(`the pgBackRest manifest of ${reference.label} changed after the backup`, { object: reference.label })
  }
  await engine.restore({ label: reference.label, dataDir, workDir, signal, onProgress })
  await mkdir(join(into, 'socket'), { mode: 0o755 })
  if (user) await changeOwner(user, join(into, 'socket'))
  const guard = await installGuard({ dataDir, workDir })
  const settings = {
    ...(await completeConfiguration({ dataDir, user })),
    restore_command: guard(engine.restoreCommand({ dataDir, workDir })),
    recovery_target_timeline: 'latest',
    // The restored cluster must never write to the original stanza.
    archive_mode: 'off',
    ...ISOLATION_SETTINGS,
    unix_socket_directories: scratchSocketDir(into),
    listen_addresses: '',
    port: PORT,
  }
  await writeAutoConf(dataDir, settings, undefined)
  await linkShortPath(into)
  return { files: [dataDir, configFile], next: await listStartCommands({ dataDir, into, user }) }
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
  const { AWS_ACCESS_KEY_ID: key, AWS_SECRET_ACCESS_KEY: secret, AWS_SESSION_TOKEN: token, AWS_CA_BUNDLE: ca } = process.env
  return {
    ...(key && { 'repo1-s3-key': key }),
    ...(secret && { 'repo1-s3-key-secret': secret }),
    ...(token && { 'repo1-s3-token': token }),
    ...(ca && { 'repo1-storage-ca-file': ca }),
  }
}

/** Reads the repository passphrase into memory. It is written only to the pgBackRest configuration, which other users cannot read. */
async function readPassphrase(manifest: Manifest, source: ArtifactSource): Promise<{ passphrase?: string }> {
  const artifact = manifest.artifacts.find(({ role }) => role === 'passphrase')
  if (!artifact) return {}
  const chunks: Buffer[] = []
  for await (const chunk of await source.read(artifact)) chunks.push(chunk as Buffer)
  return { passphrase: Buffer.concat(chunks).toString('utf8') }
}

/** The port cannot conflict with another server, because the socket has a private directory. */
export const PORT = '5432'

export interface RestoredCluster {
  dataDir: string
  into: string
  user: string | undefined
}

/** Returns the commands that start the cluster and connect to it, in order. */
export async function listStartCommands({ dataDir, into, user }: RestoredCluster): Promise<string[]> {
  const as = user ? `runuser -u ${user} -- ` : ''
  const major = await readMajorVersion(dataDir)
  const found = await findInstalledBinDir(major)
  const program = (name: string) => quoteShellArg(join(found ?? debianFolder(major), name))
  const socket = scratchSocketDir(into)
  const link = shortPath(into)
  return [
    `# PostgreSQL ${major}. It accepts only connections through the socket in ${socket}; to change that, set listen_addresses in ${join(dataDir, 'postgresql.auto.conf')}`,
    ...(link === into
      ? []
      : [
          `# That path is a link, because the folder is too long for a socket. If a reboot removes it: ln -sT ${quoteShellArg(into)} ${link}`,
        ]),
    `# To stop before a mistake, first add recovery_target_time = '2026-01-15 12:00:00+00' and recovery_target_action = 'promote' to that file`,
    ...(found ? [] : [`# PostgreSQL ${major} is not installed on this machine: install it, then restore again`]),
    `${as}${program('pg_ctl')} -D ${quoteShellArg(dataDir)} -l ${quoteShellArg(join(into, 'log'))} -t 3600 -w start`,
    `${as}${program('psql')} -h ${quoteShellArg(socket)} -p ${PORT} -U postgres -d postgres`,
  ]
}

const DEFAULT_CONFIG_FILES = {
  'postgresql.conf': '# Holdfast did not back up the configuration of the source. What this copy needs is in postgresql.auto.conf\n',
  'pg_hba.conf': '# Holdfast did not back up the rules of the source. Only local users can reach this copy\nlocal all all trust\n',
  'pg_ident.conf': '',
}

/**
 * Creates missing configuration files. Debian keeps them outside the data directory, so a backup may lack them.
 *
 * @returns The settings that must be at least as large as on the source. Empty if the backup includes postgresql.conf.
 */
export async function completeConfiguration({ dataDir, user }: Pick<RestoredCluster, 'dataDir' | 'user'>): Promise<Record<string, string>> {
  const hasOwnConfig = await fileExists(join(dataDir, 'postgresql.conf'))
  for (const [name, text] of Object.entries(DEFAULT_CONFIG_FILES)) {
    const file = join(dataDir, name)
    if (await fileExists(file)) continue
    await writeFile(file, text, { mode: 0o600 })
    if (user) await changeOwner(user, file)
  }
  // The source's postgresql.conf may point to the source's directories, which the restored server must not use.
  if (hasOwnConfig) await appendFile(join(dataDir, 'postgresql.conf'), `\n# added by the restore\n${formatPathSettings(dataDir)}`)
  const binDir = hasOwnConfig ? undefined : await findInstalledBinDir(await readMajorVersion(dataDir))
  return binDir ? getRequiredSettings(await readControlData({ dataDir, binDir })) : {}
}

const formatPathSettings = (dataDir: string) =>
  Object.entries({ data_directory: dataDir, hba_file: join(dataDir, 'pg_hba.conf'), ident_file: join(dataDir, 'pg_ident.conf') })
    .map(([name, path]) => `${name} = '${path.replaceAll("'", "''")}'\n`)
    .join('')

const readMajorVersion = async (dataDir: string) => (await readFile(join(dataDir, 'PG_VERSION'), 'utf8')).trim()

const debianFolder = (major: string) => `/usr/lib/postgresql/${major}/bin`

const findInstalledBinDir = (major: string): Promise<string | undefined> =>
  findBinDir({ version: major, server: true }).catch(() => undefined)

const fileExists = (path: string) =>
  access(path, constants.F_OK).then(
    () => true,
    () => false,
  )
