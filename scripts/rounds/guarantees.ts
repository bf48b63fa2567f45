/** Checks the guarantees that a failover group must meet after every failover and failback. */
import { setTimeout as delay } from 'node:timers/promises'
import { awaitStreaming, type PairSite, SYNCHRONOUS_STANDBY_NAMES } from '../toolbox/pair.ts'
import { queryOnce } from '../toolbox/postgres.ts'
import { DATABASE, FAILOVER_USER } from '../quickstart/names.ts'
import { readWrittenIds, type QuickstartSession } from '../quickstart/session.ts'
import { findMissingIds, readWriterLog } from '../quickstart/writer-log.ts'
import { awaitArchived } from './traffic.ts'

const SAMPLE_INTERVAL_MS = 100

/**
 * Throws if any acknowledged write of this round is missing on the primary, and otherwise returns the number of those
 * writes.
 *
 * @param subject - Names the preceding switch in the error message.
 */
export async function assertNoLostWrites({ writerLog, primary }: QuickstartSession, subject: string): Promise<number> {
  // Read the log first. Every write in the log is already committed, so a concurrent write cannot be reported as lost.
  const { acknowledged } = await readWriterLog(writerLog)
  const lost = findMissingIds(acknowledged, await readWrittenIds(primary))
  if (lost.length > 0) throw new Error(`${subject} lost ${lost.length} of ${acknowledged.size} acknowledged writes`)
  return acknowledged.size
}

/**
 * Checks the state after a failover and failback: one primary, no data loss, and working WAL archiving and synchronous
 * replication. Throws at the first violation, and otherwise returns the number of acknowledged writes.
 */
export async function checkGuarantees(session: QuickstartSession): Promise<number> {
  const { primary, standby } = session
  await assertSinglePrimary(primary, standby)
  const acknowledged = await assertNoLostWrites(session, 'the failback')
  await awaitArchived(primary)
  await awaitStreaming(primary)
  for (const site of [primary, standby]) {
    await assertNoInactiveSlots(site)
    await assertSynchronous(site)
  }
  return acknowledged
}

/**
 * Runs `switchSites`, and throws if the old primary is ever seen to accept writes after the standby was promoted.
 * Samples both sites, so it can miss an overlap that is shorter than the interval.
 */
export async function watchForTwoPrimaries<T>(
  { primary, standby }: QuickstartSession,
  switchSites: () => Promise<T>,
): Promise<T> {
  let hasEnded = false
  // The standby is queried first. In the opposite order, a correct switch between the two queries would look like an
  // overlap.
  const watch = async () => {
    for (; !hasEnded; await delay(SAMPLE_INTERVAL_MS))
      if ((await readRole(standby)) === 'primary' && (await readRole(primary)) === 'primary')
        throw new Error(`${primary.name} and ${standby.name} both accept writes`)
  }
  const switching = switchSites().finally(() => {
    hasEnded = true
  })
  return (await Promise.all([switching, watch()]))[0]
}

/** Logs in with Holdfast's role, which a site admits even while it is closed to clients. */
async function readRole({ config }: PairSite): Promise<'primary' | 'standby' | 'down'> {
  const login = { host: config.address, port: config.port, user: FAILOVER_USER, database: DATABASE }
  const [row] = await queryOnce(login, 'select pg_is_in_recovery() as standby').catch(() => [])
  if (!row) return 'down'
  return row['standby'] ? 'standby' : 'primary'
}

export async function assertSinglePrimary(primary: PairSite, standby: PairSite): Promise<void> {
  if ((await readRole(primary)) !== 'primary') throw new Error(`${primary.name} does not accept writes`)
  if ((await readRole(standby)) !== 'standby') throw new Error(`${standby.name} does not run as a standby`)
}

/** Throws if the site has an inactive replication slot, which would retain WAL until the disk is full. */
export async function assertNoInactiveSlots(site: PairSite, except = ''): Promise<void> {
  const slots = await site.query(
    `select slot_name, restart_lsn from pg_replication_slots where not active and restart_lsn is not null and slot_name <> '${except}'`,
  )
  if (slots.length > 0) throw new Error(`inactive slots on ${site.name} retain WAL: ${JSON.stringify(slots)}`)
}

/**
 * Throws if a switch has left the site without its synchronous standby setting, so that the next crash could lose
 * writes.
 */
async function assertSynchronous(site: PairSite): Promise<void> {
  const names = (await site.query('show synchronous_standby_names'))[0]?.['synchronous_standby_names']
  if (names !== SYNCHRONOUS_STANDBY_NAMES) throw new Error(`synchronous_standby_names is '${names}' on ${site.name}`)
}
