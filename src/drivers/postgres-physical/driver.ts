/** Physical PostgreSQL driver whose recovery points reference pgBackRest backups, with point-in-time recovery from archived WAL. */
import type { Readable } from 'node:stream'
import type { ArchiveExpiry } from '../../contract/results.ts'
import type { PgbackrestConfig, PhysicalSourceConfig } from './config.ts'
import { errors } from '../../core/errors.ts'
import type { PitrChoice, RecoveryWindows } from '../../core/pitr-plan.ts'
import type { VerificationCheck, Manifest } from '../../core/records.ts'
import type { DriverDependencies, SourceDriver } from '../legacy.ts'
import type { WalRetentionRequest } from '../capabilities.ts'
import type { RestoreOutput, ReplayStopTarget } from '../job.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import { parseConnection } from '../../postgres/client.ts'
import { destroyInstance } from '../../postgres/instance.ts'
import { markWalPosition } from '../../postgres/restore-point.ts'
import { findBinDir } from '../../postgres/programs.ts'
import { resolveDumpPrograms } from '../../postgres/programs.ts'
import { createImporter } from './pgbackrest/import.ts'
import { expireArchive, findBases } from './pgbackrest/prune-wal.ts'
import { type ArchiveHealth, fetchArchiveHealth, switchWalAndAwaitArchive } from './archiver.ts'
import { getBackupReference, listRecoverableWindows, planRecovery } from './pitr-plan.ts'
import { takePhysicalBackup } from './pgbackrest/backup.ts'
import type { PhysicalEngine, RepositoryCheckResult } from './engine.ts'
import { discardBackups } from './pgbackrest/orphan-backups.ts'
import { createInPlaceRestore } from './in-place.ts'
import { explainNoInPlaceRestore, describeLiveCluster } from './data-directory.ts'
import { checkBackupListed, verifyPhysical } from './verify.ts'
import { removeLeftoverWalDirs } from './bundled-wal.ts'
import { createPgbackrest } from './pgbackrest/stanza.ts'
import { writeRestoreConfig } from './pgbackrest/config.ts'
import { preflightPhysical } from './preflight.ts'
import { restorePhysical, type PhysicalRestoreOptions, type PhysicalRestoreSetup } from './restore.ts'
import { createDriver as createBasebackupDriver } from './basebackup/driver.ts'

export interface PhysicalOptions {
  /** Overrides the engine that is built from the source's configuration. */
  engine?: PhysicalEngine
  /**
   * Generates the pgBackRest configuration from the manifest and its encrypted passphrase, for a host that has none. `settings` holds the
   * storage credentials that a manifest omits, by their pgBackRest names such as `repo1-s3-key`.
   */
  fromManifest?: { settings: Record<string, string> }
}

export interface PhysicalDriver extends SourceDriver {
  restore(context: DriverContext, manifest: Manifest, source: ArtifactSource, options: PhysicalRestoreOptions): Promise<RestoreOutput>
  /**
   * Removes the pgBackRest backup of a recovery point. Idempotent.
   * @throws POINT_PROTECTED if another backup depends on it.
   */
  expirePoint(label: string): Promise<void>
  dependentsOf(label: string): Promise<string[]>
  discardBackup(context: DriverContext, id: string, published: readonly string[]): Promise<void>
  /**
   * Removes WAL older than the newest `keepFulls` full backups, except the WAL that older backups need to become consistent. By default,
   * removes only WAL older than the oldest backup, so that every recovery point can still reach its restore point.
   */
  expireWal(keepFulls?: number): Promise<void>
  expireArchive(keeping: WalRetentionRequest): Promise<ArchiveExpiry>
  switchWal(context?: DriverContext): Promise<string>
  window(): Promise<RecoveryWindows>
  /** Selects the base backup and timeline for a target. `pointId` is set if Holdfast took that backup. Read-only. */
  plan(target: ReplayStopTarget, manifests?: readonly Manifest[]): Promise<PitrChoice & { pointId?: string }>
  archiveHealth(): Promise<ArchiveHealth>
  listReference(manifest: Manifest): Promise<VerificationCheck[]>
  /** Reads the whole pgBackRest repository and verifies its checksums. Implements the verification depth `read`. */
  verifyRepository(context: DriverContext, manifest?: Manifest): Promise<RepositoryCheckResult>
}

const NO_PROGRESS_CONTEXT: DriverContext = { signal: new AbortController().signal, onProgress: () => {} }

export const createDriver = async (config: PhysicalSourceConfig, wiring: DriverDependencies): Promise<SourceDriver> =>
  config.engine === 'basebackup' ? createBasebackupDriver(config, wiring) : createPostgresPhysical(config, await wiring.connection())

export function createPostgresPhysical(config: PgbackrestConfig, connection: string, options: PhysicalOptions = {}): PhysicalDriver {
  const { binDir, osUser, stanza, barrier, scratchDir } = config
  const engine = options.engine ?? createPgbackrest({ configFile: config.pgbackrestConfig, stanza, osUser })

  const backupSetup = { engine, connection, barrier, scratchDir, osUser }

  /** A restored instance starts only with the major version that wrote its files. */
  const resolveBinDir = async ({ versions }: Manifest) => binDir ?? findBinDir({ version: versions['postgresql'], server: true })

  /** Returns the configured engine or, with `fromManifest`, an engine configured from the recovery point. */
  async function engineFor(manifest: Manifest, source: ArtifactSource, workDir: string): Promise<PhysicalEngine> {
    if (!options.fromManifest) return engine
    const reference = getBackupReference(manifest)
    const artifact = manifest.artifacts.find(({ role }) => role === 'passphrase')
    const passphrase = artifact ? await readText(await source.read(artifact)) : undefined
    const { settings } = options.fromManifest
    const configFile = await writeRestoreConfig({
      reference,
      dir: workDir,
      osUser,
      settings,
      ...(passphrase === undefined ? {} : { passphrase }),
    })
    return createPgbackrest({ configFile, stanza: reference.stanza, osUser })
  }

  async function prepareRestore(manifest: Manifest, source: ArtifactSource): Promise<PhysicalRestoreSetup> {
    const { user, dbname } = parseConnection(connection)
    const reference = getBackupReference(manifest)
    const role = user ?? String(reference.role ?? 'postgres')
    const database = dbname ?? String(reference.database ?? role)
    const engineOf = (workDir: string) => engineFor(manifest, source, workDir)
    return { engine: engineOf, artifacts: source, binDir: await resolveBinDir(manifest), osUser, role, database }
  }

  async function expireWal(keepFulls?: number): Promise<void> {
    const fulls = (await engine.info()).backups.filter(({ type }) => type === 'full').length
    const kept = keepFulls ?? fulls
    if (fulls === 0) return
    if (!Number.isInteger(kept) || kept < 1) {
      throw errors.inputInvalid(`keepFulls cannot be ${keepFulls}`, {
        object: 'keepFulls',
        next: 'keep the log of at least one full backup',
      })
    }
    await engine.expireWal(kept)
  }

  const live = createInPlaceRestore({
    place: describeLiveCluster(config, config.host, connection),
    engine,
    restoring: prepareRestore,
    checks: config.verify.checks.map(({ name, sql }) => ({ name: name ?? sql, sql })),
  })
  const inPlaceHint = explainNoInPlaceRestore(config)

  return {
    kind: 'postgres-physical',
    capabilities: { pointInTime: true, incremental: true, hostBound: true, parts: false, restoreOptions: ['to'] },
    mark: (_, label) => markWalPosition(connection, label),
    preflight: ({ signal }) => preflightPhysical(config, connection, engine, signal),
    async backup(context, request, sink) {
      const { binDir: programs } = await resolveDumpPrograms({ binDir }, connection)
      return takePhysicalBackup({ ...backupSetup, binDir: programs }, context, request, sink)
    },
    importer: createImporter(backupSetup),
    restore: async (context, manifest, source, options) =>
      restorePhysical(await prepareRestore(manifest, source), context, manifest, options),
    ...(inPlaceHint === undefined ? { inPlace: live } : { inPlaceHint }),
    async verify(context, manifest, target, verifying) {
      return verifyPhysical({ binDir: await resolveBinDir(manifest), osUser }, context, manifest, target, verifying)
    },
    destroy: ({ dir }) => destroyInstance(dir),
    async expirePoint(label) {
      await engine.expire(label)
      await expireWal()
    },
    dependentsOf: (label) => engine.dependentsOf(label),
    async discardBackup(context, id, published) {
      await removeLeftoverWalDirs({ engine, scratchDir }, id)
      await discardBackups(engine, context, id, published)
    },
    expireWal,
    expireArchive: (keeping) => expireArchive(engine, keeping),
    findBases: (keeping) => findBases(engine, keeping),
    switchWal: (context = NO_PROGRESS_CONTEXT) => switchWalAndAwaitArchive(engine, connection, context),
    window: () => listRecoverableWindows(engine),
    plan: (target, manifests) => planRecovery(engine, target, manifests),
    archiveHealth: () => fetchArchiveHealth(connection),
    listReference: (manifest) => checkBackupListed(engine, manifest),
    verifyRepository({ signal }, manifest) {
      const reference = manifest && getBackupReference(manifest)
      return engine.verify({ signal, ...(reference && { labels: [reference.label, ...reference.needs] }) })
    },
  }
}

async function readText(stream: Readable): Promise<string> {
  const chunks: Buffer[] = []
  for await (const chunk of stream) chunks.push(Buffer.from(chunk as Buffer))
  return Buffer.concat(chunks).toString('utf8')
}
