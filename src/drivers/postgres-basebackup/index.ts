/**
 * Physical PostgreSQL driver that uses only pg_basebackup and pg_combinebackup, with `holdfast wal-push` as the WAL archiver.
 *
 * The backup files are artifacts of the recovery point, so they are replicated, pruned and encrypted like all other artifacts.
 */
import type { Manifest } from '../../core/records.ts'
import { windowsOf } from '../../core/planning.ts'
import { seconds } from '../../core/duration.ts'
import { timelineOf } from '../../core/wal.ts'
import type { ArtifactSource, DriverContext, DriverWiring, SourceDriver } from '../driver.ts'
import { destroyInstance } from '../postgres-common/instance.ts'
import { mark } from '../postgres-common/mark.ts'
import { programsFor } from '../postgres-common/programs.ts'
import { readyToDump } from '../postgres-logical/programs.ts'
import { backupOf, baseOf } from '../postgres-physical/bases.ts'
import { createLive } from '../postgres-physical/live.ts'
import { placeOf } from '../postgres-physical/live-place.ts'
import { restorePhysical, type Restoring } from '../postgres-physical/restore.ts'
import { switchAndAwait } from '../postgres-physical/switch-wal.ts'
import { verifyPhysical } from '../postgres-physical/verify.ts'
import { planIn } from '../postgres-physical/window.ts'
import { capture } from './capture.ts'
import type { BasebackupConfig } from './config.ts'
import { emptyLog, openLog, type ShippedLog } from './log.ts'
import { basesSince, factsOf, planLog } from './old-log.ts'
import { liveEngine, pointEngine } from './point-engine.ts'
import { preflight } from './preflight.ts'

const QUIET: DriverContext = { signal: new AbortController().signal, onProgress: () => {} }

export async function createDriver(config: BasebackupConfig, wiring: DriverWiring): Promise<SourceDriver> {
  const connection = await wiring.connection()
  const { binDir, osUser, wal } = config
  const open = (name: string) => openLog(name, wiring.archive)
  const log = open(wal.archive)
  const programsOf = async ({ versions }: Manifest) => binDir ?? programsFor({ version: versions['postgresql'], server: true })

  async function restoring(manifest: Manifest, artifacts: ArtifactSource, needsArchive = true): Promise<Restoring> {
    const { role = 'postgres', database = role } = backupOf(manifest)
    const programs = await programsOf(manifest)
    const { archive = wal.archive, segmentBytes } = factsOf(manifest)
    const archived = needsArchive ? open(archive) : emptyLog(archive, segmentBytes)
    const engine = pointEngine(archived, osUser, { manifest, artifacts, binDir: programs })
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
  const live = createLive({
    place: placeOf(config, config.host ?? '', connection),
    engine: liveEngine(log, osUser),
    restoring,
    assertions: config.verify.checks.map(({ name, sql }) => ({ name: name ?? sql, sql })),
  })

  return {
    kind: 'postgres-basebackup',
    capabilities: { pointInTime: true, incremental: true, hostBound: false, parts: false, sharesObjects: true, choices: ['to'] },
    mark: (_, label) => mark(connection, label),
    preflight: ({ signal }) => preflight(config, connection, signal),
    async capture(context, request, sink) {
      return capture({ source: wiring.source, config: await readyToDump(config, connection), connection, log }, context, request, sink)
    },
    async restore(context, manifest, source, options) {
      const hasTarget = (options.to ?? options.choice?.to) !== undefined
      return restorePhysical(await restoring(manifest, source, hasTarget), context, manifest, options)
    },
    // A restore in place needs `service`. The recovering server gets its WAL from the worker, so it cannot be started by hand later.
    ...(dataDir !== undefined && service !== undefined && config.group === undefined
      ? { live }
      : {
          notLive:
            'restore to a new instance; or set host, dataDir and service of the source, like service.stop: [systemctl, stop, postgresql@17-main]',
        }),
    async verify(context, manifest, target, verifying) {
      return verifyPhysical({ binDir: await programsOf(manifest), osUser }, context, manifest, target, verifying)
    },
    destroy: ({ dir }) => destroyInstance(dir),
    switchWal: () => switchAndAwait(log, connection, QUIET),
    window: () => windowOf(log),
    async plan(target, manifests) {
      const systems = [wal.archive, ...wal.earlier].map(async (name) => ({
        archive: await open(name).archive(),
        bases: manifests.filter((manifest) => factsOf(manifest).archive === name).map(baseOf),
      }))
      const choice = planIn(await Promise.all(systems), target)
      return { ...choice, pointId: choice.label }
    },
    planLog: (keeping) => planLog(config, keeping),
    async findBases({ window, points }) {
      const sound = points.filter((point) => point.sound).map(({ manifest }) => manifest)
      return basesSince(sound, Date.now() - seconds(window) * 1000).map(({ id }) => id)
    },
  }
}

/** Computes the recoverable windows from the backup history files that the server wrote to the WAL archive. */
async function windowOf(log: ShippedLog) {
  const [archive, backups] = await Promise.all([log.archive(), log.backups()])
  const bases = backups.map(({ name, wal, lsn, at }) => ({
    label: name,
    timeline: timelineOf(wal),
    systemId: '',
    walStart: wal,
    walStop: wal,
    lsnStop: lsn(archive.segmentBytes),
    stoppedAt: at,
  }))
  return windowsOf(archive, bases)
}
