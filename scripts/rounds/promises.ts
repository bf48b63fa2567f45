/** The guarantees that a failover group must meet after every round. */
import type { LostWrites } from '../../src/contract/failover.ts'
import { awaitStreaming, type PairSite } from '../toolbox/pair.ts'
import { presentIds, runWorkflow, type Session } from '../quickstart/session.ts'
import { missing, readLog } from '../quickstart/writer-log.ts'
import type { RoundReport } from './round.ts'
import { awaitArchived } from './traffic.ts'

/** Returns the IDs of this round's acknowledged writes that are missing on the primary. */
export async function lostWrites({ writerLog, primary }: Session): Promise<number[]> {
  // Read the log first. Every write in the log is already committed, so a concurrent write cannot be reported as lost.
  const { acknowledged } = await readLog(writerLog)
  return missing(acknowledged, await presentIds(primary))
}

interface Losses {
  /** IDs that were missing after the failover. */
  lostBefore: number[]
  /** The writes that, according to the failback, existed only on the old primary. */
  exported: LostWrites
}

/** Checks the guarantees, and throws at the first violation. */
export async function promisesAfter(
  session: Session,
  { lostBefore, exported }: Losses,
): Promise<Pick<RoundReport, 'acknowledged' | 'reportedLost' | 'backup'>> {
  const { primary, standby, writerLog } = session
  await onlyOneAcceptsWrites(primary, standby)
  const lostOnTheWayHome = (await lostWrites(session)).length - lostBefore.length
  if (lostOnTheWayHome > 0) throw new Error(`the failback, a planned switch, lost ${lostOnTheWayHome} acknowledged writes`)
  const reportedLost = exported.tables.filter(({ name }) => name.endsWith('public.writes')).reduce((sum, { rows }) => sum + rows, 0)
  if (lostBefore.length > reportedLost) throw new Error(`${lostBefore.length} writes are lost, and the report says ${reportedLost}`)
  await awaitArchived(primary)
  await awaitStreaming(primary)
  for (const site of [primary, standby]) await noSlotKeepsLog(site)
  const { id, proof } = await runWorkflow(session, 'backup', { source: 'shop', verify: 'restore' })
  if (!proof?.ok) throw new Error(`the verification of ${id} failed`)
  return { acknowledged: (await readLog(writerLog)).acknowledged.size, reportedLost, backup: id }
}

async function onlyOneAcceptsWrites(primary: PairSite, standby: PairSite): Promise<void> {
  const isStandby = async (site: PairSite) => (await site.query('select pg_is_in_recovery() as standby'))[0]?.['standby'] === true
  if (await isStandby(primary)) throw new Error(`${primary.name} does not accept writes`)
  if (!(await isStandby(standby))) throw new Error(`${standby.name} accepts writes too`)
}

/** An inactive replication slot retains all WAL from its position on, until the disk is full. */
async function noSlotKeepsLog(site: PairSite): Promise<void> {
  const slots = await site.query('select slot_name, restart_lsn from pg_replication_slots where not active and restart_lsn is not null')
  if (slots.length > 0) throw new Error(`slots on ${site.name} keep log for nobody: ${JSON.stringify(slots)}`)
}
