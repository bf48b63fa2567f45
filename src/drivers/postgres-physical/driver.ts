/**
 * The physical PostgreSQL driver: backs up a whole cluster with one of two engines, and recovers it to any point in its
 * archived WAL.
 */
import { join } from 'node:path'
import { createSilentContext } from '../../core/progress.ts'
import { markWalPosition } from '../../postgres/backup/backup-sessions.ts'
import { withClient } from '../../postgres/connection/client.ts'
import { readSystemId } from '../../postgres/privileges/login-rights.ts'
import { readServerSettings, storeSettings } from '../../postgres/server/server-settings.ts'
import { destroyInstance } from '../../postgres/instance/isolated-instance.ts'
import { listPhysicalOmissions } from '../../postgres/backup/table-selection.ts'
import type { Driver } from '../../driver-kit/driver.ts'
import type { SourceContext } from '../../driver-kit/job.ts'
import { resolveDumpPrograms } from '../../postgres/programs.ts'
import { findArchiverFailure, switchWalAndAwaitArchive } from './archiver-health.ts'
import { basebackupEngine } from './basebackup/engine.ts'
import type { PhysicalSourceConfig } from './config.ts'
import { type PhysicalEngine, withWalReplicas } from './engine.ts'
import { storeExternalConfiguration } from './external-configuration.ts'
import { createInPlace } from './in-place.ts'
import { listValidDatabases } from './invalid-databases.ts'
import { pgbackrestEngine } from './pgbackrest/engine.ts'
import { preflight } from './preflight.ts'
import { checkpointAfterPromotion } from './backup-end-barrier.ts'
import { openRecords } from './open-records.ts'
import { replayInSteps } from './replay-in-steps.ts'
import { planReplayRange } from './replay-range.ts'
import { restore } from './restore.ts'
import { findServerProblems, readWalLibraries } from './server-problems.ts'
import { addDiscardedCommits, planAcrossFork } from './fork-commits.ts'
import { verify } from './verify.ts'
import { readTimelinePosition } from '../../postgres/replication/timeline-position.ts'
import { describeHistory } from './backup-history.ts'

const SERVER_PROGRAMS = ['postgres', 'pg_ctl', 'pg_amcheck', 'pg_controldata', 'pg_checksums', 'pg_waldump']

/**
 * Creates the driver for a postgres-physical source, with the configured backup engine: pgBackRest or pg_basebackup.
 */
export function driver(config: PhysicalSourceConfig): Driver<PhysicalSourceConfig> {
  const engine: PhysicalEngine = config.engine === 'basebackup' ? basebackupEngine : pgbackrestEngine
  const inPlaceHint = engine.explainNoInPlace(config)
  const { binDir, osUser } = config
  const openForkReader = (source: SourceContext<PhysicalSourceConfig>) => ({
    openArchive: (systemId: string) => engine.openArchive(source, systemId),
    osUser,
  })
  return {
    ...engine.capabilities,
    restoreOptions: ['time', 'endOfLog'],
    startsServers: true,
    programs: () => [
      ...[...SERVER_PROGRAMS, ...engine.serverPrograms].flatMap((name) =>
        binDir === undefined ? [] : { program: join(binDir, name), purpose: 'backs up and verifies' },
      ),
      ...engine.programs,
    ],
    preflight: (job) => preflight(engine, job),
    async backup(job) {
      const withPrograms = await resolveDumpPrograms(config, job.connection)
      await checkpointAfterPromotion(job.connection)
      const position = await withClient(job.connection, {}, (client) =>
        readTimelinePosition(client, job.connection, job.signal),
      )
      const { missingConfigFiles, ...output } = await engine.backup({ ...job, config: withPrograms, position })
      const { warnings, ...history } = await describeHistory(
        engine.openArchive(job, output.consistency.systemId),
        output,
        position,
      )
      const settings = await withClient(job.connection, {}, (client) =>
        readServerSettings(client, config.verify.checks),
      )
      const { managers, preloaded } = await withClient(job.connection, {}, readWalLibraries)
      // A replay can load these libraries only if the settings name them.
      const walLibraries = managers.length > 0 && preloaded !== null && { walResourceManagers: managers }
      const external = await withClient(job.connection, {}, (client) =>
        storeExternalConfiguration(job, client, missingConfigFiles),
      )
      const databaseOids = await listValidDatabases(job.connection)
      const stored = [await storeSettings(job, settings), ...external.artifacts]
      return {
        ...output,
        artifacts: [...output.artifacts, ...stored],
        storedBytes:
          output.storedBytes && stored.reduce((sum, { storedBytes }) => sum + storedBytes, output.storedBytes),
        consistency: { ...output.consistency, ...history, ...walLibraries, preloads: settings.preloads, databaseOids },
        warnings: [...output.warnings, ...warnings],
        omissions: [...(await listPhysicalOmissions(job.connection, job.signal)), ...external.omissions],
      }
    },
    restore: (job) => restore(engine, job),
    verify,
    cleanup: ({ dir }) => destroyInstance(dir),
    mark: ({ connection }, label) => markWalPosition(connection, label),
    inPlace: inPlaceHint === undefined ? createInPlace(engine) : undefined,
    inPlaceHint,
    pointInTime: {
      async switchWal(source) {
        const archive = engine.openArchive(source, await readSystemId(source.connection))
        return switchWalAndAwaitArchive({ ...source, ...createSilentContext() }, archive)
      },
      async findArchiverFailure({ connection }, signal) {
        const archiver = engine.describeArchiver(config)
        return archiver && findArchiverFailure(connection, archiver, signal)
      },
      async planReplay(source, from, to) {
        const { systemId } = from.consistency
        return planReplayRange(await engine.openArchive(source, systemId).archive(systemId), from, to)
      },
      findServerProblems,
      openArchive(source, systemId) {
        const archive = engine.openArchive(source, systemId)
        return { list: () => archive.archive(), has: archive.hasWal, fetch: archive.archiveGet }
      },
      openRecords: (source, request) => openRecords(engine, { ...request, ...source }),
      replayInSteps: (source, request) => replayInSteps(engine, { ...request, ...source }),
      ...engine.pointInTime,
      plan(own, target, manifests) {
        const source = withWalReplicas(own)
        return planAcrossFork(openForkReader(source), target, (to) => engine.pointInTime.plan(source, to, manifests))
      },
      async window(own, listPoints, options) {
        const source = options?.includeReplicas ? withWalReplicas(own) : own
        const found = await engine.pointInTime.window?.(source, listPoints, options)
        return addDiscardedCommits(openForkReader(source), found ?? { windows: [], gaps: [] })
      },
    },
  }
}
