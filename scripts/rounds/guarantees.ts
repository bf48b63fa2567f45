/** Checks the guarantees that a failover group must meet after every round of failover and failback. */
import type { LostWrites } from '../../src/contract/failover.ts'
import { awaitStreaming, type PairSite } from '../toolbox/pair.ts'
import { readWrittenIds, runWorkflow, type QuickstartSession } from '../quickstart/session.ts'
import { findMissingIds, readWriterLog } from '../quickstart/writer-log.ts'
import { awaitArchived } from './traffic.ts'

export interface RoundReport {
  round: number
  /** How the primary was taken down. */
  failureMode: 'planned' | 'killed' | 'killed with WAL loss'
  rtoSeconds: number
  acknowledged: number
  /** Number of acknowledged writes that were missing on the new primary. */
  lost: number
  /** Number of lost rows that the failback found on the old primary and exported. */
  reportedLost: number
  failbackMethod: string
  failbackSeconds: number
  backup: string
}

/** Returns the IDs of this round's acknowledged writes that are missing on the primary. */
export async function findLostWrites({ writerLog, primary }: QuickstartSession): Promise<number[]> {
  // Read the log first. Every write in the log is already committed, so a concurrent write cannot be reported as lost.
  const { acknowledged } = await readWriterLog(writerLog)
  return findMissingIds(acknowledged, await readWrittenIds(primary))
}

interface Losses {
  /** IDs of the acknowledged writes that were missing on the new primary after the failover, before the failback. */
  lostBefore: number[]
  /** The unreplicated writes that the failback found on the old primary and exported. */
  exported: LostWrites
}

/**
 * Checks the state after a failover and failback: one primary, no unreported data loss, working WAL archiving and replication, and a new
 * backup that passes verification. Throws at the first violation.
 */
export async function checkGuarantees(
  session: QuickstartSession,
  { lostBefore, exported }: Losses,
): Promise<Pick<RoundReport, 'acknowledged' | 'reportedLost' | 'backup'>> {
  const { primary, standby, writerLog } = session
  await assertSinglePrimary(primary, standby)
  const lostInFailback = (await findLostWrites(session)).length - lostBefore.length
  if (lostInFailback > 0) throw new Error(`the failback, a planned switch, lost ${lostInFailback} acknowledged writes`)
  const reportedLost = exported.tables.filter(({ name }) => name.endsWith('public.writes')).reduce((sum, { rows }) => sum + rows, 0)
  if (lostBefore.length > reportedLost) throw new Error(`${lostBefore.length} writes were lost, but the report lists ${reportedLost}`)
  await awaitArchived(primary)
  await awaitStreaming(primary)
  for (const site of [primary, standby]) await assertNoInactiveSlots(site)
  const { id, verification } = await runWorkflow(session, 'backup', { source: 'shop', verify: 'restore' })
  if (!verification?.ok) throw new Error(`the verification of ${id} failed`)
  return { acknowledged: (await readWriterLog(writerLog)).acknowledged.size, reportedLost, backup: id }
}

async function assertSinglePrimary(primary: PairSite, standby: PairSite): Promise<void> {
  const isStandby = async (site: PairSite) => (await site.query('select pg_is_in_recovery() as standby'))[0]?.['standby'] === true
  if (await isStandby(primary)) throw new Error(`${primary.name} does not accept writes`)
  if (!(await isStandby(standby))) throw new Error(`${standby.name} accepts writes too`)
}

/** Throws if the site has an inactive replication slot, which would retain WAL until the disk is full. */
async function assertNoInactiveSlots(site: PairSite): Promise<void> {
  const slots = await site.query('select slot_name, restart_lsn from pg_replication_slots where not active and restart_lsn is not null')
  if (slots.length > 0) throw new Error(`inactive slots on ${site.name} retain WAL: ${JSON.stringify(slots)}`)
}
