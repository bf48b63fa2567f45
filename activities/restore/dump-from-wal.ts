/**
 * Recovers one database to a time: replays the WAL of its server in a temporary instance, and dumps the database from
 * there. The dump is a recovery point of the kind `recovered`, so every kind of restore can load it.
 */
import type { PitrTarget } from '../../src/contract/inputs.ts'
import { errors, HoldfastError, hasErrorCode, ignoreErrorCodes } from '../../src/core/errors.ts'
import { createOmissions } from '../../src/core/points/omissions.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import { getWindowEnd } from '../../src/core/wal/pitr-plan.ts'
import { toWarnings, type Warning } from '../../src/core/warnings.ts'
import { getTraits, loadDriver } from '../../src/drivers/registry.ts'
import { openSource } from '../../src/drivers/source.ts'
import { createStoredPointLister } from '../../src/monitoring/status/recovery-windows.ts'
import { listSourceRepositories } from '../../src/config/lookup.ts'
import { UNLOGGED_TABLES_SQL } from '../../src/postgres/backup/table-selection.ts'
import { parseConnection, queryColumn, withDatabase } from '../../src/postgres/connection/client.ts'
import { resolveConnection } from '../../src/postgres/connection/configured-connection.ts'
import { chooseRecoveryPoint, listChoiceWarnings } from '../../src/restore/choose-point.ts'
import { resolveSecret } from '../../src/util/settings/secrets.ts'
import { stageBackup } from '../backup/backup.ts'
import { type AttemptContext, withContext } from '../runtime/heartbeat-context.ts'
import {
  getSourceConfig,
  getSourceRepositories,
  openRecoveryPoint,
  type RecoveryPointRef,
  type Services,
} from '../runtime/services.ts'
import { instanceDir, withAttemptInstance } from './instance-dirs.ts'
import { findBaseBackup } from './point-in-time.ts'

/** A time (ISO 8601) of the dump source `source`, whose server the source `cluster` backs up. */
interface MomentQuery {
  source: string
  cluster: string
  time: string
  timeline?: number
  switchWal?: boolean
}

interface ReplayPlan {
  base: RecoveryPointRef
  target: PitrTarget
}

interface MomentPlan {
  /** Absent if the WAL does not lead closer to the time than a dump does. The warnings or the note then say why. */
  replay?: ReplayPlan
  /** The last regular dump before the time. */
  dumpId?: string
  note?: string
  warnings: Warning[]
}

type DumpRequest = ReplayPlan & RecoveryPointRef & { time: string; instance: string; dumpId?: string }

/** Creates the activities. They must run on the host of the physical source, if it has one. */
export const createWalDumpActivities = (services: Services) => ({
  /** Selects the base backup. Throws TARGET_AMBIGUOUS if the server had several histories at that time. */
  planDumpFromWal: withContext((query: MomentQuery, context) => planMoment(services, query, context)),

  /** Stages the dump for `publish`, and removes the instance. `dataTime` is earlier than requested if the WAL ends there. */
  dumpFromWal: withContext(async (request: DumpRequest, context) => {
    const { source, base, instance } = request
    const driver = await services.repositoryDriver(base.source, context.host, base.repository)
    const location = { instance, dir: instanceDir(services, context.host ? base.source : source, instance) }
    return withAttemptInstance(context, driver, location, async ({ dir }) => {
      const { manifest, artifacts } = await openRecoveryPoint(services, base, context.signal)
      // A paused instance would keep the locks of the transactions that were open at the target.
      const recover = async (to: PitrTarget) => {
        const { target, stoppedAt } = await driver.restore(context, manifest, artifacts, { dir, to, promote: true })
        const dataTime = new Date(
          to.time ?? stoppedAt?.time ?? manifest.consistency.time ?? manifest.createdAt,
        ).toISOString()
        return { connection: target.connection, dataTime }
      }

      const recovered = await recoverUpTo(request, recover)
      const { dataTime } = recovered
      if (Date.parse(dataTime) > Date.parse(request.time))
        throw errors.targetNotReached(`The WAL has grown past ${request.time} during the recovery`, {
          next: 'start the restore again',
        })

      const { attempt, digest } = await dumpDatabase(services, context, request, recovered)
      await driver.destroy({ dir })
      return { attempt, digest, dataTime }
    })
  }),
})

/** Recovers to the target or, if the WAL has no later commit that proves its arrival there, as far as the WAL goes. */
async function recoverUpTo<T>({ target, time }: DumpRequest, recover: (to: PitrTarget) => Promise<T>): Promise<T> {
  // The end of the WAL is refused at once if a gap follows.
  const { timeline } = target
  const recoverAll = () => recover({ endOfLog: true, timeline }).catch(ignoreErrorCodes('TARGET_OUT_OF_RANGE'))
  try {
    return (target.time !== time && (await recoverAll())) || (await recover(target))
  } catch (error) {
    if (!hasErrorCode(error, 'TARGET_NOT_REACHED') || !error.details['isEndOfWal']) throw error
    const lastCommit = Date.parse(String(error.details['lastCommit']))
    const all = await recoverAll()
    if (!all && Number.isNaN(lastCommit)) throw error
    return all ?? recover({ time: new Date(lastCommit - 1).toISOString(), timeline })
  }
}

async function planMoment(services: Services, query: MomentQuery, context: AttemptContext): Promise<MomentPlan> {
  const { source, cluster, time } = query
  const readManifest = async (point: RecoveryPointRef) =>
    (await openRecoveryPoint(services, point, context.signal)).manifest
  const chosen = await chooseRecoveryPoint(getSourceRepositories(services, source), { notAfter: time }).catch(
    ignoreErrorCodes('TARGET_OUT_OF_RANGE', 'NOT_FOUND'),
  )
  const dump = chosen && (await readManifest({ source, ...chosen }))

  const planFor = async (at: string, switchWal: boolean | undefined): Promise<MomentPlan> => {
    const target = { time: at, timeline: query.timeline }
    const found = await findBaseBackup(services, { source: cluster, target, switchWal }, context.host)
    const base = { source: cluster, id: found.id, repository: found.repository }
    const { systemId } = (await readManifest(base)).consistency
    if ((dump?.consistency.systemId ?? systemId) !== systemId)
      throw errors.targetOutOfRange(`it belongs to another cluster than ${dump?.id}`)
    const replay = { base, target: { ...target, timeline: found.timeline } }
    return { replay, dumpId: dump?.id, warnings: listChoiceWarnings(found) }
  }

  try {
    return await planFor(time, query.switchWal).catch(async (error: unknown) => {
      const isPastWindow = hasErrorCode(error, 'TARGET_OUT_OF_RANGE') && Date.parse(time) <= Date.now()
      const end = isPastWindow && (await findWindowEndBefore(services, query, dump, context.host))
      if (!end) throw error
      return planFor(end, false)
    })
  } catch (error) {
    if (!(error instanceof HoldfastError) || hasErrorCode(error, 'TARGET_AMBIGUOUS', 'CANCELLED')) throw error
    const note = `The WAL of ${cluster} is not used: ${error.message}`
    const isExpected = hasErrorCode(error, 'TARGET_OUT_OF_RANGE', 'NOT_FOUND')
    return isExpected ? { note, warnings: [] } : { warnings: toWarnings('wal-missing', note) }
  }
}

/** Returns the last end of a recovery window between the dump and the time, as after the loss of the server. */
async function findWindowEndBefore(services: Services, { cluster, time }: MomentQuery, dump?: Manifest, host?: string) {
  const repositories = listSourceRepositories(getSourceConfig(services.config, cluster))
  const { pointInTime } = await services.repositoryDriver(cluster, host)
  const { windows = [] } = (await pointInTime?.window?.(createStoredPointLister(services, cluster, repositories))) ?? {}
  const ends = windows
    .filter(({ systemId, isBackupOnly }) => !isBackupOnly && (dump?.consistency.systemId ?? systemId) === systemId)
    .map(getWindowEnd)
    .filter((end) => end <= Date.parse(time) && (!dump || end > Date.parse(dump.createdAt)))
  return ends.length > 0 ? new Date(Math.max(...ends)).toISOString() : undefined
}

/** Runs the source's own driver on the instance, so that its exclusions apply. */
async function dumpDatabase(
  services: Services,
  context: AttemptContext,
  { source, id, repository, dumpId }: DumpRequest,
  instance: { connection: string; dataTime: string },
) {
  const config = getSourceConfig(services.config, source)
  const { user = 'postgres', dbname = user } = parseConnection(await resolveConnection(getTraits(config)))
  if (
    (await queryColumn(instance.connection, 'select datname from pg_database where datname = $1', dbname)).length === 0
  )
    throw errors.notFound(`The server had no database ${dbname} at ${instance.dataTime}`, {
      object: dbname,
      next: 'choose a time at which it existed',
    })
  const connection = withDatabase(instance.connection, dbname)
  const driver = openSource(await loadDriver(config), { source, config, connection, secret: resolveSecret })
  const { versions } = await driver.preflight(context)

  return stageBackup(services, context, { source, id, repository }, async (createSink) => {
    const startedAt = new Date().toISOString()
    const output = await driver.backup(context, { id, kind: 'recovered', attempt: context.attempt }, createSink())
    const emptied = createOmissions()
    const next = dumpId && `For their rows at an earlier time, use the dump: holdfast restore ${source} ${dumpId}`
    emptied.add(
      { id: 'unlogged-rows', cause: 'unavailable', reason: 'the WAL has no rows of unlogged tables', next },
      (await queryColumn(connection, UNLOGGED_TABLES_SQL)).filter((name) => output.content?.tables[name]),
    )
    // The instance's new timeline is not part of the source's history.
    const consistency = { ...output.consistency, dataTime: instance.dataTime, position: undefined, timeline: undefined }
    return { ...output, consistency, versions, startedAt, omissions: [...emptied.list(), ...(output.omissions ?? [])] }
  })
}
