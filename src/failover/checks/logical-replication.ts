/**
 * Names the logical replication that depends on the primary: its subscribers, its own subscriptions, and
 * `synchronized_standby_slots`. Changes nothing, because each remedy deletes rows or removes a guarantee.
 *
 * @see https://www.postgresql.org/docs/current/logical-replication-failover.html
 */
import type { FailoverMode, ReadinessCheck, SiteFacts } from '../../contract/failover.ts'
import { messageOf } from '../../core/errors.ts'
import { printable } from '../../core/format.ts'
import { queryRow } from '../../postgres/connection/client.ts'
import { type Site, withSite } from '../site.ts'

interface LogicalState {
  /** The names in `synchronized_standby_slots`. Empty before PostgreSQL 17. */
  awaitedSlots: string[]
  physicalSlots: string[]
  /** The enabled subscriptions of all databases, as quoted identifiers. */
  subscriptions: { name: string; database: string }[]
}

/** A standby has the subscriptions of its primary, because `pg_subscription` is replicated like any other catalog. */
const STATE_SQL = `select
  array_remove(regexp_split_to_array(lower(coalesce(current_setting('synchronized_standby_slots', true), '')), '[\\s,"]+'), '') as "awaitedSlots",
  array(select r.slot_name::text from pg_replication_slots r where r.slot_type = 'physical') as "physicalSlots",
  array(select json_build_object('name', quote_ident(s.subname), 'database', quote_ident(d.datname))
    from pg_subscription s join pg_database d on d.oid = s.subdbid where s.subenabled order by d.datname, s.subname) as subscriptions`

interface SwitchSites {
  mode: FailoverMode
  primary: Site
  standby: Site
  facts: Record<string, SiteFacts>
}

const advise = (id: string, name: string, detail: string): ReadinessCheck => ({
  id,
  name,
  ok: true,
  blocking: false,
  isAdvice: true,
  detail,
})

const readState = (site: Site) => withSite(site, (client) => queryRow<LogicalState>(client, STATE_SQL))

/**
 * Returns advice with a remedy for each kind of logical replication that a switch from `primary` to `standby` affects.
 * Empty if there is none. Never throws, and never connects to the primary of an unplanned failover.
 */
export async function checkLogicalReplication(sites: SwitchSites): Promise<ReadinessCheck[]> {
  const { mode, primary, standby, facts } = sites
  // The switch is refused without a standby.
  if (facts[standby.name]?.role !== 'standby') return []

  const onPrimary = mode === 'planned' ? await readState(primary).catch(() => undefined) : undefined
  const onStandby = await readState(standby).then(
    (state) => [...checkSubscriptions(sites, state), ...checkAwaitedSlots(sites, state)],
    (error: unknown) => {
      const detail = `cannot read the subscriptions and synchronized_standby_slots of ${standby.name}: ${messageOf(error)}. Check them after the switch, as docs/failover.md#logical-replication describes`
      return [advise('subscriptions', 'subscriptions', detail)]
    },
  )
  return [...checkSubscribers(sites, onPrimary), ...onStandby]
}

/** A synchronized slot survives the switch, but its consumer may have received WAL that the standby has not. */
function checkSubscribers({ primary, standby, facts }: SwitchSites, onPrimary?: LogicalState): ReadinessCheck[] {
  const { name: from, database } = primary
  const to = standby.name
  const synced = (facts[to]?.slots ?? []).flatMap(({ name, synced }) => (synced ? name : []))
  const known = facts[from]?.slots?.flatMap(({ name, kind }) => (kind === 'logical' ? name : [])) ?? synced
  const isHeldBack = onPrimary?.awaitedSlots.includes(database.slot)
  const slots = known.filter((name) => !(isHeldBack && synced.includes(name)))
  if (slots.length === 0) return []

  const detail = [
    `if ${to} lacks writes of ${from}, the consumers of the slots ${slots.join(', ')} may be ahead of ${to}: they keep discarded rows, and skip new commits`,
    `Only a slot with failover = true is safe, and only if synchronized_standby_slots of ${from} names ${database.slot}`,
    'Let each other consumer copy its tables again',
    'On a subscriber, run: alter subscription <name> disable; alter subscription <name> set (slot_name = none); drop subscription <name>',
    `Then empty its tables, drop its slot on ${to} if it exists there, and create the subscription again`,
  ].join('. ')
  return [{ ...advise('logical-subscribers', 'logical subscribers', detail), appliesIf: 'lostWrites' }]
}

/** A publisher discards the changes that the primary has confirmed, whether or not the standby has them. */
function checkSubscriptions({ primary, standby }: SwitchSites, { subscriptions }: LogicalState): ReadinessCheck[] {
  if (subscriptions.length === 0) return []
  const [from, to] = [primary.name, standby.name]
  const names = printable(subscriptions.map(({ name, database }) => `${name} in ${database}`).join(', '))
  const moved = `the subscriptions ${names} continue on ${to}, so their publishers must accept connections from ${to}`
  const gaps = [
    `if ${to} lacks writes of ${from}, the subscriptions ${names} may lack rows permanently, because a publisher does not resend changes that ${from} has confirmed`,
    `To copy their tables again, save each definition on ${to} (\\dRs+ in psql), and run: drop subscription <name>`,
    'Then empty its tables, and create the subscription again',
  ].join('. ')
  return [
    advise('subscriptions', 'subscriptions', moved),
    { ...advise('subscription-gaps', 'subscribed tables', gaps), appliesIf: 'lostWrites' },
  ]
}

/** A primary sends no changes through a slot with `failover = true` while an awaited slot is missing or inactive. */
function checkAwaitedSlots({ primary, standby }: SwitchSites, state: LogicalState): ReadinessCheck[] {
  const { awaitedSlots, physicalSlots } = state
  const { name: to, database } = standby
  const describe = (unused: string[], cause: string, end: string) => {
    const kept = awaitedSlots.filter((slot) => !unused.includes(slot))
    const detail = [
      `${cause}, so the consumers of slots with failover = true receive nothing until ${end}`,
      `To let them continue without that protection, run on ${to}: alter system set synchronized_standby_slots = '${kept.join(', ')}'; select pg_reload_conf()`,
      'Restore the setting on both sites afterwards',
    ].join('. ')
    return advise('synchronized-standby-slots', 'synchronized_standby_slots', detail)
  }

  // Holdfast creates only the group's slot, when the old primary becomes the standby.
  const checks: ReadinessCheck[] = []
  const missing = awaitedSlots.filter((slot) => slot !== database.slot && !physicalSlots.includes(slot))
  if (missing.length > 0) {
    const cause = `${to} lacks the slots ${missing.join(', ')} that this setting names`
    checks.push(describe(missing, cause, `their standbys stream from ${to}`))
  }
  if (awaitedSlots.includes(database.slot)) {
    const cause = `as a primary without a standby, ${to} waits for the slot ${database.slot}`
    checks.push({
      ...describe([...missing, database.slot], cause, `${primary.name} is rebuilt`),
      appliesIf: 'noStandby',
    })
  }
  return checks
}
