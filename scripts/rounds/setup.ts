/**
 * Starts the servers for the rounds: the quickstart's stack, with PgBouncer in front of the DNS name. The standby is
 * synchronous with pgBackRest, and asynchronous with streamed WAL, so that it can lag.
 */
import { registerSearchAttributes } from '../../src/temporal/search-attributes.ts'
import type { AdjustableConfig } from '../quickstart/config-text.ts'
import { prepareLoad } from '../quickstart/load.ts'
import { DATABASE, RECORD } from '../quickstart/names.ts'
import { emptyReport } from '../quickstart/report.ts'
import { type Cleanup, startStack } from '../quickstart/stack.ts'
import { fillDatabase } from '../quickstart/steps-backup.ts'
import { STREAMING_SETTINGS, startStreaming, streamWal } from '../quickstart/streaming.ts'
import { ensureToolbox } from '../toolbox/ensure.ts'
import { type PgBouncer, startPgBouncer } from '../toolbox/pgbouncer.ts'
import { freePort } from '../toolbox/ports.ts'
import { ENGINES, QUICKSTART_PROGRAMS } from '../toolbox/programs.ts'
import { cloneReplica, type ReplicaSession } from './replicas.ts'
import { addBallast, addSlowSources } from './slow-backups.ts'

/** PgBouncer's `dns_max_ttl`. It is shorter than any switch, so that it sets no lower limit for the script's outage. */
export const POOLER_DNS_CACHE_MS = 100

/** Two segments, so that a server soon recycles the WAL that no slot keeps. */
const SMALL_WAL = { min_wal_size: '32MB', max_wal_size: '32MB' }

export interface RoundsSession extends ReplicaSession {
  pooler: PgBouncer
  archive: 'pgbackrest' | 'stream'
}

/**
 * Starts the servers and a worker, and loads the data. The servers are stopped by `cleanup`, even if this function
 * throws.
 */
export async function startRoundsSession(
  options: Pick<RoundsSession, 'say' | 'signal' | 'scale' | 'archive'>,
  cleanup: Cleanup,
): Promise<RoundsSession> {
  const { say, signal } = options
  const isStreamed = options.archive === 'stream'
  await ensureToolbox({
    only: [...QUICKSTART_PROGRAMS, ...ENGINES.filter(({ name }) => name === 'pgbouncer')],
    progress: say,
    signal,
  })
  const port = await freePort()
  const adjust = (config: AdjustableConfig) => {
    addSlowSources(config)
    addPoolerSteps(config, port)
    if (isStreamed) streamWal(config)
  }
  const stack = await startStack(say, cleanup, signal, {
    synchronous: !isStreamed,
    // The slow dumps continue on the old primary once it is a standby. Without the feedback, they would stall its
    // replay for 30 seconds.
    settings: {
      wal_level: 'logical',
      hot_standby_feedback: 'on',
      ...(isStreamed && { ...STREAMING_SETTINGS, ...SMALL_WAL }),
    },
    // Without bundling, the backup and restore of each round make one S3 request for each of more than a thousand small
    // files.
    pgbackrestSettings: { 'repo1-bundle': 'y' },
    adjust,
  })
  say('starting PgBouncer')
  const database = { host: RECORD, port: stack.pair.port, dbname: DATABASE }
  const settings = { dns_max_ttl: String(POOLER_DNS_CACHE_MS / 1000) }
  const pooler = await startPgBouncer({ port, dns: stack.dns.server, database, settings })
  cleanup.add(pooler.stop)
  const { primary, standby } = stack.pair
  const session = {
    ...options,
    stack,
    pooler,
    report: emptyReport(),
    writerLog: '',
    primary,
    standby,
    replicas: new Map(),
  }
  await registerSearchAttributes(stack.client)
  await fillDatabase(session)
  await addBallast(session)
  await prepareLoad(session)
  if (isStreamed) await startStreaming(stack)
  if (isStreamed) for (const site of [primary, standby]) await cloneReplica(session, site)
  return session
}

/**
 * Adds the plan step that holds the clients in PgBouncer during a switch, and makes the write check go through
 * PgBouncer.
 */
function addPoolerSteps({ failoverGroups }: AdjustableConfig, port: number): void {
  const connection = `host=127.0.0.1 port=${port} user=postgres`
  // No resolver caches the record, because PgBouncer asks the authoritative server. A wait for the TTL would prolong
  // both Holdfast's switch and the script's, and so flatter the ratio.
  const pooler = { type: 'pgbouncer', name: 'pooler', connection, database: DATABASE, waitForTtl: false }
  failoverGroups['shop'] = {
    ...failoverGroups['shop'],
    clientConnection: `${connection} dbname=${DATABASE}`,
    steps: { before: [pooler] },
  }
}
