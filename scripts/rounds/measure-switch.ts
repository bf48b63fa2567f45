/** Runs one switch of the primary under load, and measures it as a client behind the pooler sees it. */
import { join } from 'node:path'
import { type Daemon, startDaemon } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { startLoad } from '../quickstart/load.ts'
import { awaitWrites, readWriterLog } from '../quickstart/writer-log.ts'
import { postgresCommand } from '../toolbox/postgres.ts'
import { watchForTwoPrimaries } from './guarantees.ts'
import type { RoundsSession } from './setup.ts'

const LOGICAL_SLOT = 'change_capture'

export interface ClientOutage {
  /** The longest time between two acknowledged commits. */
  seconds: number
  /** Number of writes that ended with an error. */
  errors: number
}

/**
 * Runs `switchSites` while pgbench and a logical replication client are connected to the primary, and then swaps the
 * session's primary and standby. The writer must be running.
 */
export async function measureSwitch<T>(
  session: RoundsSession,
  switchSites: () => Promise<T>,
): Promise<{ result: T; outage: ClientOutage }> {
  const { writerLog, primary, standby } = session
  const replicationClient = await startReplicationClient(session)
  const load = await startLoad(session)
  await awaitWrites(writerLog, Date.now(), 20)
  const measuredFrom = Date.now()
  await awaitWrites(writerLog, measuredFrom, 1)
  const result = await watchForTwoPrimaries(session, switchSites)
  session.primary = standby
  session.standby = primary
  await awaitWrites(writerLog, Date.now(), 20)
  await Promise.all([load.stop(), replicationClient.stop()])
  const { longestGapMs, failed, unknown } = await readWriterLog(writerLog, measuredFrom)
  return { result, outage: { seconds: longestGapMs / 1000, errors: failed + unknown.size } }
}

/**
 * Starts pg_recvlogical on the primary, with a new slot, because a logical slot does not survive a switch before
 * PostgreSQL 17.
 */
async function startReplicationClient({ stack, primary }: RoundsSession): Promise<Daemon> {
  const args = [
    '--dbname',
    primary.connection(),
    '--slot',
    LOGICAL_SLOT,
    '--create-slot',
    '--start',
    '--file',
    '/dev/null',
  ]
  const logFile = join(stack.dir, 'replication-client.log')
  const client = await startDaemon(postgresCommand('pg_recvlogical', args), { logFile })
  stack.onStop(() => client.stop())
  const streaming = "select from pg_stat_replication where application_name = 'pg_recvlogical' and state = 'streaming'"
  await until(async () => (await primary.query(streaming)).length > 0, {
    timeoutMs: 60_000,
    label: 'pg_recvlogical to stream',
  })
  return client
}
