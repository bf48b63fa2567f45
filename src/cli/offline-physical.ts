/**
 * Restores a pgBackRest backup on a host without Holdfast configuration, using only the manifest, and generates the commands that start the
 * cluster.
 */
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError } from '../core/errors.ts'
import type { Manifest, EngineBackupReference } from '../core/records.ts'
import { linkShortPath } from '../drivers/common/short-path.ts'
import type { ArtifactSource } from '../drivers/driver.ts'
import { changeOwner, makePostgresFolder, resolvePostgresUser } from '../drivers/postgres-common/folder.ts'
import { scratchSocketDir } from '../drivers/postgres-common/instance.ts'
import { installGuard } from '../drivers/postgres-physical/install-guard.ts'
import { createPgbackrest } from '../drivers/postgres-physical/pgbackrest.ts'
import { writeRestoreConfig } from '../drivers/postgres-physical/pgbackrest-config.ts'
import { writeAutoConf } from '../drivers/postgres-physical/quarantine.ts'
import type { OfflineTarget } from './offline-logical.ts'
import { completeConfiguration, PORT, listStartCommands } from './offline-start.ts'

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
    throw new HoldfastError('INTEGRITY', `the pgBackRest manifest of ${reference.label} changed after the backup`, {
      object: reference.label,
    })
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
