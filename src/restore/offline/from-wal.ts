/** Lets an offline restore of a database use the WAL of its server, by the same rules as the workflow. */
import { join } from 'node:path'
import { viewConfigAsOf } from '../../config/as-of.ts'
import { parseConfig } from '../../config/load.ts'
import { getSourceConfig } from '../../config/lookup.ts'
import type { Config } from '../../config/schema.ts'
import type { RestoreInput } from '../../contract/restore-request.ts'
import {
  clusterChangeMessage,
  describeDefaultReplay,
  describeNewerWal,
  describeReplayOutcome,
  findLastIntactMoment,
  type ReplayOutcome,
  type ReplayPlan,
} from '../../contract/wal-recovery.ts'
import { amendError, errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { findNewestPoint } from '../../core/points/selection-rules.ts'
import type { DriverContext } from '../../core/progress.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { removeMarkedDir } from '../../driver-kit/scratch-dir.ts'
import { readRecordedSource } from '../../postgres/dump/database-info.ts'
import { getPhysicalBackup } from '../../drivers/postgres-physical/pitr-bases.ts'
import { getTraits } from '../../drivers/registry.ts'
import { readHistory } from '../../history/read-history.ts'
import { formatConnection } from '../../postgres/connection/conninfo.ts'
import { parseRepository } from '../../repository/stores/registry.ts'
import { chooseDefaultRoute } from '../../history/choose-route.ts'
import {
  dumpDatabase,
  type ReplayedServer,
  type ReplayJob,
  removeServer,
  replayDatabase,
} from '../wal/dump-from-wal.ts'
import { createRoutePlanner, probeDatabase, type WalRecoveryContext, warnIfUnlinked } from '../wal/plan-replay.ts'
import { createTemporaryRepository, type TemporaryRepository } from '../wal/temporary-repository.ts'
import type { OpenedPoint } from './destinations.ts'
import { isRepositoryUrl, type OfflineAccess, type OfflineRepositories } from './repositories.ts'
import { nameProcessTempDir } from '../../util/filesystem/process-temp-dir.ts'

/**
 * Returns the configuration with which the WAL of a source is read, if that is needed. With the URL of a repository,
 * the newest manifests replace the configuration file. If they name WAL that cannot be read that way, returns a
 * `problem` instead.
 */
export async function findWalConfig(
  access: OfflineAccess,
  repositories: OfflineRepositories,
): Promise<{ config?: Config; problem?: string }> {
  const { config, source, identityFile, publicKeys, repository, asOf } = access
  if (config && !isRepositoryUrl(repository)) {
    const keys = { encryption: { ...config.encryption, identityFile }, signing: { ...config.signing, publicKeys } }
    return getTraits(getSourceConfig(config, source)).canUseServerWal ? { config: { ...config, ...keys } } : {}
  }

  // The choice of the recovery point reports a repository that cannot be listed.
  const readNewest = async (name: string) => {
    const catalog = await repositories.catalog(repositories.own)
    const newest = findNewestPoint((await catalog.scan(name)).points)
    return newest && catalog.findManifest(name, newest.id)
  }
  const dump = await readNewest(source).catch(() => undefined)
  const walSource = dump?.consistency.walSource
  if (!dump || walSource === undefined) return {}

  // Unreadable base backups must not prevent the restore of a dump.
  const refuse = (reason: string) => ({
    problem: `The WAL of ${walSource} is not used: ${reason}. To use it, restore with the configuration file and without --repository, or run holdfast recover`,
  })
  const base = await readNewest(walSource).catch(messageOf)
  if (typeof base !== 'object') return refuse(base ?? 'this repository has none of its base backups')
  const { archive } = getPhysicalBackup(base)
  if (!archive) return refuse('it is in a repository of pgBackRest')

  const { database, selection } = readRecordedSource(dump)
  const { schemas, tables, excludeTables } = selection
  const shared = { connection: formatConnection({ dbname: database.name }), repository: 'offline' }
  const settings = {
    repositories: { offline: parseRepository(repository ?? '') },
    encryption: { recipients: dump.encryption.recipients, identityFile },
    signing: { keyId: Object.keys(publicKeys)[0], publicKeys },
    archives: { [archive]: { repository: 'offline' } },
    sources: {
      [source]: { ...shared, driver: dump.driver, walSource, schemas, tables, excludeTables },
      [base.source]: { ...shared, driver: base.driver, engine: 'basebackup', wal: { archive, stream: true } },
    },
  }
  return { config: viewConfigAsOf(parseConfig(JSON.stringify(settings), join(process.cwd(), 'the repository')), asOf) }
}

/** Runs `use` with the directory of a replayed server and a temporary repository, and removes both afterwards. */
export async function withReplayJob<T>(
  context: WalRecoveryContext & DriverContext,
  plan: ReplayPlan,
  use: (job: ReplayJob, repository: TemporaryRepository) => Promise<T>,
): Promise<T> {
  const root = getSourceConfig(context.config, plan.base.source).scratchDir
  const job = { ...context, dir: nameProcessTempDir('replay', root) }
  const dumps = nameProcessTempDir('dumps', root)
  try {
    return await use(job, await createTemporaryRepository(dumps))
  } finally {
    await removeServer(job, plan).finally(() => removeMarkedDir(dumps))
  }
}

/** A dump that was recovered from WAL, with the note and the warnings about it. */
export interface RecoveredPoint {
  point: OpenedPoint
  outcome: ReplayOutcome
  note: string
  warnings: Warning[]
}

/** Dumps a database from a replayed server into a temporary repository. */
export async function saveDatabase(
  job: ReplayJob,
  { save }: TemporaryRepository,
  { server, plan }: { server: ReplayedServer; plan: ReplayPlan },
  { isLastCommit, fillsUnlogged }: { isLastCommit: boolean; fillsUnlogged: boolean },
): Promise<RecoveredPoint> {
  const { source } = plan
  const saved = await save({ source, driver: getSourceConfig(job.config, source).driver }, job, (id, sink) =>
    dumpDatabase(job, server, plan, { id, sink, attempt: 1, fillsUnlogged }),
  )
  const { dataTime = plan.time, endsAtDrop } = saved.manifest.consistency
  const context = { signal: job.signal, onProgress: job.onProgress }
  const outcome = { dataTime, endsAtDrop, warnings: saved.manifest.warnings }
  return { point: { ...saved, settings: {}, context }, outcome, ...describeReplayOutcome(plan, outcome, isLastCommit) }
}

/** The remarks of the choice between WAL and dumps. `restored` is absent if a stored dump is to be restored. */
interface WalRestore<T> {
  restored?: T
  notes: string[]
  warnings: Warning[]
}

const formatChoice = (choice: { time: string } | { id: string }): string =>
  `repeat the command with ${'id' in choice ? `the recovery point ${choice.id}` : `--time ${choice.time}`}`

/**
 * Calls `restore` with a dump of the database at the requested time or, if the database is gone, at its last commit.
 *
 * @param context - `knowsServer` is false if the configuration was derived from manifests.
 * @throws TARGET_AMBIGUOUS if the request names no moment, and the database exists in a new cluster.
 */
export async function restoreFromWal<T>(
  context: WalRecoveryContext & DriverContext & { knowsServer: boolean },
  { source, target, repository }: RestoreInput,
  restore: (point: OpenedPoint) => Promise<T>,
): Promise<WalRestore<T>> {
  const result: WalRestore<T> = { notes: [], warnings: [] }
  if (getTraits(getSourceConfig(context.config, source)).walSource === undefined)
    return { notes: [], warnings: target?.time === undefined ? [] : await warnIfUnlinked(context, source) }
  if (target && target.time === undefined && !target.endOfLog) return result

  // Without a target, the state of the live database decides.
  const scope = { repository: context.knowsServer ? repository : undefined }
  const history = await readHistory(context, source, scope)
  const live = !target && context.knowsServer ? await probeDatabase(context, source) : ({ state: 'unknown' } as const)
  const route = target ? undefined : chooseDefaultRoute(history, live)
  if (route?.kind === 'ambiguous') {
    const { message, next } = clusterChangeMessage(source, route.change, formatChoice)
    throw errors.targetAmbiguous(message, { object: source, next })
  }
  if (route?.kind === 'fallback') return { notes: [], warnings: toWarnings('wal-missing', route.warning) }
  if (route?.kind === 'dump') {
    const { newerWal } = route
    return {
      notes: newerWal ? [describeNewerWal(history.source, newerWal, formatChoice({ time: newerWal.lastCommit }))] : [],
      warnings: [],
    }
  }
  if (route) result.notes.push(describeDefaultReplay(source, route))

  const isLastCommit = target?.time === undefined
  const moment = { time: target?.time ?? new Date().toISOString(), timeline: target?.timeline ?? route?.timeline }
  const request = { ...scope, ...moment, isLastCommit, isDropped: route?.cause === 'dropped' }
  const { replay: plan, warnings } = await createRoutePlanner(context)(history, request)
  result.warnings.push(...warnings)
  if (!plan) return result

  return withReplayJob(context, plan, async (job, temporary) => {
    const recover = async () => {
      const replayed = { server: await replayDatabase(job, plan), plan }
      return saveDatabase(job, temporary, replayed, { isLastCommit, fillsUnlogged: isLastCommit })
    }
    const recovered = await recover().catch((error: unknown) => {
      if (!(error instanceof HoldfastError) || job.signal.aborted) throw error
      const message = `Cannot recover ${source} from the WAL of ${plan.base.source}: ${error.message}`
      const next = `${error.next}. Or replace the target with the ID of an earlier dump${plan.dumpId ? `: ${plan.dumpId}` : ''}`
      if (target) throw amendError(error, { message, next })
      const time = findLastIntactMoment(error)
      const offer = time ? `. For the last intact moment, ${formatChoice({ time })}` : ''
      result.warnings.push(
        ...toWarnings('wal-missing', `${message}. A dump is restored, which lacks the later writes${offer}`),
      )
    })
    // The note about the default says that no dump is restored.
    if (!recovered) return { ...result, notes: [] }

    await removeServer(job, plan)
    const restored = await restore(recovered.point)
    return { restored, notes: [...result.notes, recovered.note], warnings: [...result.warnings, ...recovered.warnings] }
  })
}

/** Returns a warning if a time only selects the last base backup of a server whose WAL would lead further. */
export function warnIfServerIgnoresWal({ sources }: Config, { source, target }: RestoreInput): Warning[] {
  const { archivesWal, engineRepositories } = sources[source] ? getTraits(sources[source]) : {}
  const message = `An offline restore unpacks a base backup of ${source}, and replays no WAL. To recover to the time, name one of its databases, or leave --offline out`
  return toWarnings('wal-missing', archivesWal && !engineRepositories && target?.time ? message : undefined)
}
