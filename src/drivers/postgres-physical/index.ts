/** Physical PostgreSQL driver whose recovery points reference pgBackRest backups, with point-in-time recovery from archived WAL. */
import type { Readable } from 'node:stream'
import type { ArchiveExpiry } from '../../contract/results.ts'
import type { PhysicalSourceConfig } from './config.ts'
import { HoldfastError } from '../../core/errors.ts'
import type { PitrChoice, Windows } from '../../core/planning.ts'
import type { Assertion, Manifest } from '../../core/records.ts'
import type { ArchiveKeeping, ArtifactSource, DriverContext, Restored, RestoreTarget, DriverWiring, SourceDriver } from '../driver.ts'
import { parseConnection } from '../postgres-common/connect.ts'
import { destroyInstance } from '../postgres-common/instance.ts'
import { mark } from '../postgres-common/mark.ts'
import { programsFor } from '../postgres-common/programs.ts'
import { readyToDump } from '../postgres-logical/programs.ts'
import { createAdoption } from './adopt.ts'
import { expireArchive, findBases } from './archive-expiry.ts'
import { archiveHealth, type ArchiveHealth } from './archive-health.ts'
import { referenceOf } from './bases.ts'
import { capturePhysical } from './capture.ts'
import type { PhysicalEngine, Verdict } from './engine.ts'
import { discardCapture } from './given-up.ts'
import { createLive } from './live.ts'
import { placeless, placeOf } from './live-place.ts'
import { listReference } from './look.ts'
import { removeLeftWal } from './own-wal.ts'
import { createPgbackrest } from './pgbackrest.ts'
import { configFromReference } from './pgbackrest-config.ts'
import { preflightPhysical } from './preflight.ts'
import { restorePhysical, type RestoreOptions, type Restoring } from './restore.ts'
import { switchAndAwait } from './switch-wal.ts'
import { verifyPhysical } from './verify.ts'
import { planRecovery, recoverableWindow } from './window.ts'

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
  restore(context: DriverContext, manifest: Manifest, source: ArtifactSource, options: RestoreOptions): Promise<Restored>
  /**
   * Removes the pgBackRest backup of a recovery point. Idempotent.
   * @throws POINT_PROTECTED if another backup depends on it.
   */
  expirePoint(label: string): Promise<void>
  dependentsOf(label: string): Promise<string[]>
  discardCapture(context: DriverContext, id: string, published: readonly string[]): Promise<void>
  /**
   * Removes WAL older than the newest `keepFulls` full backups, except the WAL that older backups need to become consistent. By default,
   * removes only WAL older than the oldest backup, so that every recovery point can still reach its restore point.
   */
  expireWal(keepFulls?: number): Promise<void>
  expireArchive(keeping: ArchiveKeeping): Promise<ArchiveExpiry>
  switchWal(context?: DriverContext): Promise<string>
  window(): Promise<Windows>
  /** Selects the base backup and timeline for a target. `pointId` is set if Holdfast took that backup. Read-only. */
  plan(target: RestoreTarget, manifests?: readonly Manifest[]): Promise<PitrChoice & { pointId?: string }>
  archiveHealth(): Promise<ArchiveHealth>
  listReference(manifest: Manifest): Promise<Assertion[]>
  /** Reads the whole pgBackRest repository and verifies its checksums. Implements the verification depth `read`. */
  verifyRepository(context: DriverContext, manifest?: Manifest): Promise<Verdict>
}

const QUIET: DriverContext = { signal: new AbortController().signal, onProgress: () => {} }

export const createDriver = async (config: PhysicalSourceConfig, wiring: DriverWiring): Promise<SourceDriver> =>
  createPostgresPhysical(config, await wiring.connection())

export function createPostgresPhysical(config: PhysicalSourceConfig, connection: string, options: PhysicalOptions = {}): PhysicalDriver {
  const { binDir, osUser, stanza, barrier, scratchDir } = config
  const engine = options.engine ?? createPgbackrest({ configFile: config.pgbackrestConfig, stanza, osUser })

  const capturing = { engine, connection, barrier, scratchDir, osUser }

  /** A restored instance starts only with the major version that wrote its files. */
  const programsOf = async ({ versions }: Manifest) => binDir ?? programsFor({ version: versions['postgresql'], server: true })

  /** Returns the configured engine or, with `fromManifest`, an engine configured from the recovery point. */
  async function engineFor(manifest: Manifest, source: ArtifactSource, workDir: string): Promise<PhysicalEngine> {
    if (!options.fromManifest) return engine
    const reference = referenceOf(manifest)
    const artifact = manifest.artifacts.find(({ role }) => role === 'passphrase')
    const passphrase = artifact ? await textOf(await source.read(artifact)) : undefined
    const { settings } = options.fromManifest
    const configFile = await configFromReference({
      reference,
      dir: workDir,
      osUser,
      settings,
      ...(passphrase === undefined ? {} : { passphrase }),
    })
    return createPgbackrest({ configFile, stanza: reference.stanza, osUser })
  }

  async function restoring(manifest: Manifest, source: ArtifactSource): Promise<Restoring> {
    const { user, dbname } = parseConnection(connection)
    const reference = referenceOf(manifest)
    const role = user ?? String(reference.role ?? 'postgres')
    const database = dbname ?? String(reference.database ?? role)
    const engineOf = (workDir: string) => engineFor(manifest, source, workDir)
    return { engine: engineOf, artifacts: source, binDir: await programsOf(manifest), osUser, role, database }
  }

  async function expireWal(keepFulls?: number): Promise<void> {
    const fulls = (await engine.info()).backups.filter(({ type }) => type === 'full').length
    const kept = keepFulls ?? fulls
    if (fulls === 0) return
    if (!Number.isInteger(kept) || kept < 1) {
      throw new HoldfastError('INPUT_INVALID', `keepFulls cannot be ${keepFulls}`, {
        object: 'keepFulls',
        next: 'keep the log of at least one full backup',
      })
    }
    await engine.expireWal(kept)
  }

  const live = createLive({
    place: placeOf(config, config.host, connection),
    engine,
    restoring,
    assertions: config.verify.checks.map(({ name, sql }) => ({ name: name ?? sql, sql })),
  })
  const why = placeless(config)

  return {
    kind: 'postgres-physical',
    capabilities: { pointInTime: true, incremental: true, hostBound: true, parts: false, choices: ['to'] },
    mark: (_, label) => mark(connection, label),
    preflight: ({ signal }) => preflightPhysical(config, connection, engine, signal),
    async capture(context, request, sink) {
      const { binDir: programs } = await readyToDump({ binDir }, connection)
      return capturePhysical({ ...capturing, binDir: programs }, context, request, sink)
    },
    adoption: createAdoption(capturing),
    restore: async (context, manifest, source, options) => restorePhysical(await restoring(manifest, source), context, manifest, options),
    ...(why === undefined ? { live } : { notLive: why }),
    async verify(context, manifest, target, verifying) {
      return verifyPhysical({ binDir: await programsOf(manifest), osUser }, context, manifest, target, verifying)
    },
    destroy: ({ dir }) => destroyInstance(dir),
    async expirePoint(label) {
      await engine.expire(label)
      await expireWal()
    },
    dependentsOf: (label) => engine.dependentsOf(label),
    async discardCapture(context, id, published) {
      await removeLeftWal({ engine, scratchDir }, id)
      await discardCapture(engine, context, id, published)
    },
    expireWal,
    expireArchive: (keeping) => expireArchive(engine, keeping),
    findBases: (keeping) => findBases(engine, keeping),
    switchWal: (context = QUIET) => switchAndAwait(engine, connection, context),
    window: () => recoverableWindow(engine),
    plan: (target, manifests) => planRecovery(engine, target, manifests),
    archiveHealth: () => archiveHealth(connection),
    listReference: (manifest) => listReference(engine, manifest),
    verifyRepository({ signal }, manifest) {
      const reference = manifest && referenceOf(manifest)
      return engine.verify({ signal, ...(reference && { labels: [reference.label, ...reference.needs] }) })
    },
  }
}

async function textOf(stream: Readable): Promise<string> {
  const chunks: Buffer[] = []
  for await (const chunk of stream) chunks.push(Buffer.from(chunk as Buffer))
  return Buffer.concat(chunks).toString('utf8')
}
