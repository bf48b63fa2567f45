/** Runs a cascading replica behind each site, and compares its rows with the primary's. */
import { isDeepStrictEqual } from 'node:util'
import { becomesTrue } from '../../src/util/concurrency/wait.ts'
import { DATABASE } from '../quickstart/names.ts'
import { type QuickstartSession, runWorkflow } from '../quickstart/session.ts'
import type { PairSite } from '../toolbox/pair.ts'
import { type Cluster, logTail } from '../toolbox/postgres.ts'
import { createReplica } from '../toolbox/replica.ts'

const REPLAY_TIMEOUT_MS = 120_000

/** A session whose sites can have replicas. */
export interface ReplicaSession extends QuickstartSession {
  /** The cascading replica of each site, by the site's name. Empty unless the WAL is streamed. */
  replicas: Map<string, Cluster>
}

/** Gives a site a new replica, in place of any earlier one. */
export async function cloneReplica({ replicas, stack }: ReplicaSession, site: PairSite): Promise<void> {
  await replicas.get(site.name)?.destroy()
  // The sites keep only the WAL that a slot needs.
  const name = `behind_${site.name}`
  const replica = await createReplica(site, name, { primary_slot_name: name, hot_standby_feedback: 'off' })
  stack.onStop(() => replica.destroy())
  replicas.set(site.name, replica)
}

/**
 * Throws unless the replica behind `site` gets exactly the rows that the primary has now. The writer may continue,
 * because it only inserts.
 */
export async function assertReplicaHasRows({ replicas, primary }: ReplicaSession, site: PairSite): Promise<void> {
  const replica = replicas.get(site.name) as Cluster
  const digest = 'count(*)::int as rows, sum(id)::text as sum, pg_current_snapshot()::text as snapshot'
  const [{ snapshot, ...expected } = {}] = await primary.query(`select ${digest} from writes`)

  // Rows that are committed after the primary's snapshot are left out. The epoch of the transaction IDs is 0.
  const isInSnapshot = `pg_visible_in_snapshot(xmin::text::xid8, '${snapshot}')`
  const sql = `select count(*)::int as rows, sum(id)::text as sum from writes where ${isInSnapshot}`
  let found: unknown
  const isEqual = async () => {
    found = await replica.query(sql, DATABASE).then(([row]) => row, String)
    return isDeepStrictEqual(found, expected)
  }
  if (await becomesTrue(isEqual, { timeoutMs: REPLAY_TIMEOUT_MS, everyMs: 500, label: 'the replica' })) return
  throw new Error(
    `the replica behind ${site.name} has ${JSON.stringify(found)}, but the primary has ${JSON.stringify(expected)}:\n${await logTail(replica.logFile)}`,
  )
}

/** Throws unless the readiness check says that the replica of the promoted site follows it. */
export async function assertReplicaIsReported(session: ReplicaSession): Promise<void> {
  const { checks } = await runWorkflow(session, 'evaluateReadiness', { group: 'shop' })
  const check = checks.find(({ id }) => id === 'promoted-replicas')
  if (!check?.ok || check.isAdvice) throw new Error(`the readiness check of the replica is ${JSON.stringify(check)}`)
}
