/**
 * Physical PostgreSQL driver that uses only pg_basebackup and pg_combinebackup, with `holdfast wal push` as the WAL archiver.
 *
 * The backup files are artifacts of the recovery point, so they are replicated, pruned and encrypted like all other artifacts.
 */
import type { Manifest } from '../../../core/records.ts'
import { computePitrWindows } from '../../../core/pitr-plan.ts'
import { parseDurationSeconds } from '../../../core/format.ts'
import { parseSegmentTimeline } from '../../../core/wal.ts'
import type { DriverDependencies, SourceDriver } from '../../legacy.ts'
import type { ArtifactSource } from '../../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../../core/progress.ts'
import { destroyInstance } from '../../../postgres/instance.ts'
import { markWalPosition } from '../../../postgres/restore-point.ts'
import { findBinDir } from '../../../postgres/programs.ts'
import { resolveDumpPrograms } from '../../../postgres/programs.ts'
import { getPhysicalBackup, pitrBaseFromManifest, selectBaseAcrossSystems } from '../pitr-plan.ts'
import { createInPlaceRestore } from '../in-place.ts'
import { describeLiveCluster } from '../data-directory.ts'
import { restorePhysical, type PhysicalRestoreSetup } from '../restore.ts'
import { switchWalAndAwaitArchive } from '../archiver.ts'
import { verifyPhysical } from '../verify.ts'
import { takeBasebackup } from './backup.ts'
import type { BasebackupConfig } from '../config.ts'
import { emptyWalArchive, openWalArchive, type PushedWalArchive } from './wal-archive.ts'
import { selectBasesSince, getArchiveDetails, planWalPruning } from './prune-wal.ts'
import { createArchiveEngine, createRestoreEngine } from './restore.ts'
import { preflight } from './preflight.ts'

const NO_PROGRESS_CONTEXT: DriverContext = { signal: new AbortController().signal, onProgress: () => {} }

export async function createDriver(config: BasebackupConfig, wiring: DriverDependencies): Promise<SourceDriver> {
  const connection = await wiring.connection()
  const { binDir, osUser, wal } = config
  const open = (name: string) => openWalArchive(name, wiring.archive)
  const log = open(wal.archive)
  const resolveBinDir = async ({ versions }: Manifest) => binDir ?? findBinDir({ version: versions['postgresql'], server: true })

  async function prepareRestore(manifest: Manifest, artifacts: ArtifactSource, needsArchive = true): Promise<PhysicalRestoreSetup> {
    const { role = 'postgres', database = role } = getPhysicalBackup(manifest)
    const programs = await resolveBinDir(manifest)
    const { archive = wal.archive, segmentBytes } = getArchiveDetails(manifest)
    const archived = needsArchive ? open(archive) : emptyWalArchive(archive, segmentBytes)
    const engine = createRestoreEngine(archived, osUser, { manifest, artifacts, binDir: programs })
    return {
      engine: async () => engine,
      artifacts,
      binDir: programs,
      osUser,
      role: String(role),
      database: String(database),
    }
  }

  const { dataDir, service } = config
  const live = createInPlaceRestore({
    place: describeLiveCluster(config, config.host ?? '', connection),
    engine: createArchiveEngine(log, osUser),
    restoring: prepareRestore,
    checks: config.verify.checks.map(({ name, sql }) => ({ name: name ?? sql, sql })),
  })

  return {
    kind: 'postgres-physical',
    capabilities: { pointInTime: true, incremental: true, hostBound: false, parts: false, sharesObjects: true, restoreOptions: ['to'] },
    mark: (_, label) => markWalPosition(connection, label),
    preflight: ({ signal }) => preflight(config, connection, signal),
    async backup(context, request, sink) {
      return takeBasebackup(
        { source: wiring.source, config: await resolveDumpPrograms(config, connection), connection, log },
        context,
        request,
        sink,
      )
    },
    async restore(context, manifest, source, options) {
      const hasTarget = (options.to ?? options.choice?.to) !== undefined
      return restorePhysical(await prepareRestore(manifest, source, hasTarget), context, manifest, options)
    },
    // A restore in place needs `service`. The recovering server gets its WAL from the worker, so it cannot be started by hand later.
    ...(dataDir !== undefined && service !== undefined && config.group === undefined
      ? { inPlace: live }
      : {
          inPlaceHint:
            'restore to a new instance; or set host, dataDir and service of the source, like service.stop: [systemctl, stop, postgresql@17-main]',
        }),
    async verify(context, manifest, target, verifying) {
      return verifyPhysical({ binDir: await resolveBinDir(manifest), osUser }, context, manifest, target, verifying)
    },
    destroy: ({ dir }) => destroyInstance(dir),
    switchWal: () => switchWalAndAwaitArchive(log, connection, NO_PROGRESS_CONTEXT),
    window: () => readRecoverableWindows(log),
    async plan(target, manifests) {
      const systems = [wal.archive, ...wal.earlier].map(async (name) => ({
        archive: await open(name).archive(),
        bases: manifests.filter((manifest) => getArchiveDetails(manifest).archive === name).map(pitrBaseFromManifest),
      }))
      const choice = selectBaseAcrossSystems(await Promise.all(systems), target)
      return { ...choice, pointId: choice.label }
    },
    planLog: (keeping) => planWalPruning(config, keeping),
    async findBases({ window, points }) {
      const usable = points.filter((point) => point.usable).map(({ manifest }) => manifest)
      return selectBasesSince(usable, Date.now() - parseDurationSeconds(window) * 1000).map(({ id }) => id)
    },
  }
}

/** Computes the recoverable windows from the backup history files that the server wrote to the WAL archive. */
async function readRecoverableWindows(log: PushedWalArchive) {
  const [archive, backups] = await Promise.all([log.archive(), log.backups()])
  const bases = backups.map(({ name, wal, lsn, at }) => ({
    label: name,
    timeline: parseSegmentTimeline(wal),
    systemId: '',
    walStart: wal,
    walStop: wal,
    lsnStop: lsn(archive.segmentBytes),
    stoppedAt: at,
  }))
  return computePitrWindows(archive, bases)
}
