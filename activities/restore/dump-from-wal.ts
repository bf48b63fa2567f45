/** The activities that recover one database from the WAL of its server. The work is in src/restore/wal. */
import { basename } from 'node:path'
import {
  type ReplayOutcome,
  type ReplayPlan,
  type RoutePlan,
  TEMPORARY_REPOSITORY,
} from '../../src/contract/wal-recovery.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import type { Warning } from '../../src/core/warnings.ts'
import { listRepairs } from '../../src/core/points/repairs.ts'
import { findEventsConfig } from '../../src/config/lookup.ts'
import { findLogShortfall } from '../../src/postgres/event-store/event-log.ts'
import { listTableTransactions } from '../../src/restore/undo/search-wal.ts'
import { readHistory } from '../../src/history/read-history.ts'
import type { ArtifactSink } from '../../src/repository/stream/artifact-sink.ts'
import { chooseDefaultRoute, type DefaultRoute, type LiveDatabase } from '../../src/history/choose-route.ts'
import { findLastWindow, type RecoveryHistory } from '../../src/history/recovery-history.ts'
import { dumpDatabase, type ReplayJob, removeServer, replayDatabase } from '../../src/restore/wal/dump-from-wal.ts'
import {
  createRoutePlanner,
  type MomentRequest,
  probeDatabase,
  warnIfUnlinked,
} from '../../src/restore/wal/plan-replay.ts'
import { createTemporaryRepository } from '../../src/restore/wal/temporary-repository.ts'
import { stageBackup } from '../backup/backup.ts'
import { type AttemptContext, withContext } from '../runtime/heartbeat-context.ts'
import { getSourceConfig, type RecoveryPointRef, type Services, toCollectorOptions } from '../runtime/services.ts'
import { instanceDir, withAttemptInstance } from './instance-dirs.ts'
import { trySwitchWal } from './point-in-time.ts'

type MomentQuery = MomentRequest & { source: string; switchWal?: boolean }

interface DumpRequest {
  source: string
  replay: ReplayPlan
  instance: string
  fillsUnlogged: boolean
  /** The event to which the restore will rewind the dump of an event store. */
  sequence?: number
  /** The reserved recovery point. If absent, the dump goes to a temporary repository on this worker. */
  point?: RecoveryPointRef
  /** Set by `guardActivity`. */
  unappliedConfig?: Manifest['unappliedConfig']
}

/** A recovered dump. With `staged`, the workflow must still publish it. */
interface RecoveredDump extends RecoveryPointRef, ReplayOutcome {
  staged?: { attempt: number; digest: string }
  /** The data worker that has the temporary repository. */
  host?: string
  /** True if the dump cannot be rewound to the requested event. */
  lacksEvent?: boolean
}

/** Each further removal of events costs a replay. */
const MAX_REMOVALS = 3

/** Creates the activities. */
export function createWalDumpActivities(services: Services) {
  const options = toCollectorOptions(services)
  return {
    /** Returns a warning if a source without `walSource` probably has archived WAL. */
    checkWalLink: ({ source }: { source: string }): Promise<Warning[]> => warnIfUnlinked(options, source),

    /** Chooses between the newest dump and the last commit, by the state of the live database. */
    async chooseDefaultRoute(query: { source: string; repository?: string }) {
      const [history, live] = await Promise.all([
        readHistory(options, query.source, query),
        probeDatabase(options, query.source),
      ])
      return { ...chooseDefaultRoute(history, live), live: live.state } as DefaultRoute & {
        live: LiveDatabase['state']
      }
    },

    /** Plans the route to a moment. Must run on the host of the physical source, if it has one. */
    planDumpFromWal: withContext(async (query: MomentQuery, { host }): Promise<RoutePlan> => {
      const { history, isSwitched } = await readCurrentHistory(services, { ...query, host })
      return createRoutePlanner(options)(history, { ...query, host, isSwitched })
    }),

    /** Returns the moments (ISO 8601) just before the last transactions or bursts that removed events from a log, newest first. */
    findEventRemovals: withContext(
      async (query: { source: string; repository?: string }, context): Promise<string[]> => {
        const tables = [findEventsConfig(services.config, query.source)?.table ?? '']
        const search = await listTableTransactions({ ...options, ...context }, { ...query, tables })
        if (!search || search.problem !== undefined) return []

        // The events that a restore in place has removed are no longer part of the history.
        const { points } = await readHistory(options, query.source, query)
        const restoredAt = listRepairs(points).find(({ replacesAfter }) => replacesAfter !== undefined)?.at
        return search.candidates
          .filter(({ time }) => restoredAt === undefined || Date.parse(time) > Date.parse(restoredAt))
          .filter(({ deleted, ddl }) => deleted > 0 || ddl === 'truncated' || ddl === 'dropped')
          .slice(0, MAX_REMOVALS)
          .map(({ first, time }) => new Date(Date.parse(first?.time ?? time) - 1).toISOString())
      },
    ),

    /** Replays the WAL, dumps the database and removes the instance. Must run on that same host. */
    dumpFromWal: withContext(async (request: DumpRequest, context): Promise<RecoveredDump> => {
      const { source, replay, instance } = request
      const { host } = context
      const driver = await services.repositoryDriver(replay.base.source, host, replay.base.repository)
      const location = { instance, dir: instanceDir(services, host ? replay.base.source : source, instance) }
      return withAttemptInstance(context, driver, location, async ({ dir }) => {
        const job = { ...options, ...context, dir }
        const dump = await replayAndDump(services, job, request)
        await removeServer(job, replay)
        return dump
      })
    }),
  }
}

/** Reads the history of a database. If the stored WAL may lack commits before `time`, first makes the server send them. */
export async function readCurrentHistory(
  services: Services,
  query: MomentQuery,
): Promise<{ history: RecoveryHistory; isSwitched?: true }> {
  const options = toCollectorOptions(services)
  const read = () => readHistory(options, query.source, query)

  // A switch costs the server a segment, and waits in vain if the repository accepts no writes.
  const stored = await read()
  const { walSource = '' } = stored
  const isStored = stored.windows.some(
    ({ endsAtCommit, completeAt }) => endsAtCommit && Date.parse(completeAt) >= Date.parse(query.time),
  )
  const switchedAt = new Date().toISOString()
  if (isStored || query.switchWal === false || !(await trySwitchWal(services, walSource))) return { history: stored }

  // The archive now has every commit of the live cluster.
  const [history, live] = await Promise.all([read(), probeDatabase(options, walSource)])
  const last = findLastWindow(history.windows)
  if (last?.endReason !== 'last-commit' || last.systemId !== live.systemId) return { history }
  last.completeAt = [last.completeAt, switchedAt].sort()[1] as string
  return { history, isSwitched: true }
}

async function replayAndDump(services: Services, job: ReplayJob & AttemptContext, request: DumpRequest) {
  const { source, replay, point, fillsUnlogged, sequence } = request
  const server = await replayDatabase(job, replay)
  const outcome: ReplayOutcome = { dataTime: replay.time }
  const dump = async (id: string, sink: ArtifactSink) => {
    const staged = await dumpDatabase(job, server, replay, { id, sink, attempt: job.attempt, fillsUnlogged })
    const { dataTime, endsAtDrop } = staged.consistency
    const lacksEvent = sequence === undefined ? undefined : findLogShortfall(staged, sequence) !== undefined
    Object.assign(outcome, { dataTime, endsAtDrop, lacksEvent, warnings: staged.warnings })
    return staged
  }
  if (point) {
    const { attempt, digest } = await stageBackup(services, job, point, async (createSink) => ({
      ...(await dump(point.id, createSink())),
      unappliedConfig: request.unappliedConfig,
    }))
    return { ...point, ...outcome, staged: { attempt, digest } }
  }

  const dir = instanceDir(services, source, `${request.instance}d-${job.attempt}`)
  const { save } = await createTemporaryRepository(dir)
  const { manifest } = await save({ source, driver: getSourceConfig(services.config, source).driver }, job, dump)
  return { source, id: manifest.id, repository: TEMPORARY_REPOSITORY + basename(dir), ...outcome }
}
