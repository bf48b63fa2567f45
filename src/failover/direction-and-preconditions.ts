/**
 * Decides from the state of both sites which site a failover promotes, and checks the failover's preconditions.
 * Performs no I/O.
 */
import type { FailoverGroupConfig } from '../config/schema.ts'
import { describeSiteRole, type FailoverMode, type FailoverPlan, type SiteFacts } from '../contract/failover.ts'
import { errors, type HoldfastError } from '../core/errors.ts'
import { adviseOnTwoPrimaries } from './promotion-records.ts'

export interface FailoverPlanInput {
  group: string
  mode: FailoverMode
  /** The site that is primary in normal times. */
  home: string
  /** The configured sites, for the commands in error messages. */
  sites?: FailoverGroupConfig['sites']
  facts: Record<string, SiteFacts>
}

type PlanChecks = FailoverPlan['checks']

/**
 * The old primary site, the new primary site, the failover's sequence number (`epoch`), and the results of the
 * precondition checks. The failover does not start if a check that is marked `blocking` has failed.
 */
export interface FailoverDecision {
  from: string
  to: string
  epoch: number
  checks: PlanChecks
}

/**
 * Determines the old and the new primary site of a failover, and its epoch: a counter that each failover increments, so
 * that sites can reject commands from older runs.
 *
 * @throws NOT_READY if the primary cannot be determined, for example if both sites accept writes, or if a failback is
 *   requested while the configured primary site is already the primary. Also if another cluster manager, such as
 *   Patroni, manages a site.
 */
export function decideFailover({ group, mode, home, sites, facts }: FailoverPlanInput): FailoverDecision {
  const names = Object.keys(facts)
  const running = names.filter((name) => facts[name]?.role === 'primary')
  const notReady = (reason: string, next: string) => notReadyError(group, reason, next)
  const manager = Object.values(facts).find(({ clusterManager }) => clusterManager)?.clusterManager
  // Comes first, because the advice of the other errors is wrong for managed servers. A readiness check lists it with
  // the other checks.
  if (manager && (mode !== 'planned' || running.length !== 1)) throw notReady(manager.detail, manager.next)
  if (running.length > 1)
    throw notReady(`both ${running.join(' and ')} accept writes`, adviseOnTwoPrimaries(group, facts, sites).advice)
  const primary = running[0]
  const from = mode === 'unplanned' ? (primary ?? findFailedPrimary(names, facts, home)) : primary
  if (!from) throw noPrimaryError(group, facts)
  const to = names.find((name) => name !== from)
  if (!to) throw notReady('the failover group has only one site', 'correct failoverGroups in holdfast.yaml')
  if (mode === 'failback' && from === home)
    throw notReady(
      `${home} is already the primary`,
      facts[to]?.role === 'standby'
        ? 'nothing: there is no failback to do'
        : `to export the writes that only ${to} has, and make it the standby: holdfast standby rebuild ${group}`,
    )
  const checks = [...checkTargetSite(mode, to, facts[to]), ...checkOldPrimaryDown(from, facts[from])]
  if (mode === 'planned' || mode === 'unplanned')
    checks.push(
      ...checkPatroni(group, from, facts[from], { isOld: true, mode }),
      ...checkPatroni(group, to, facts[to], { isOld: false, mode }),
    )
  if (manager)
    checks.unshift({
      id: 'cluster-manager',
      name: 'cluster manager',
      ok: false,
      blocking: true,
      detail: `${manager.detail}: ${manager.next}`,
    })
  const epochs = names.map((name) => facts[name]?.epoch ?? 0)
  return { from, to, epoch: Math.max(...epochs) + 1, checks }
}

/**
 * Infers which of two sites was the primary when neither accepts writes. If one site is a running standby, returns the
 * other site. Otherwise returns `home`, the configured primary.
 */
function findFailedPrimary(names: string[], facts: Record<string, SiteFacts>, home: string): string | undefined {
  const standby = names.find((name) => facts[name]?.role === 'standby')
  return standby ? names.find((name) => name !== standby) : home
}

function checkTargetSite(mode: FailoverMode, to: string, target: SiteFacts | undefined): PlanChecks {
  if (mode === 'failback') return []
  const ok = target?.reachable ?? false
  const detail = ok ? `${to} answers` : `the worker on the host of ${to} does not answer`
  return [
    { id: 'host-answers', name: 'host answers', ok, blocking: true, detail },
    ...(mode === 'rebuild' ? [] : checkStandby(to, target)),
  ]
}

/**
 * Returns a warning if the old primary's PostgreSQL server still answers and only the Holdfast worker on its host is
 * down. A failover may then be unnecessary. The warning is a failed check that does not block the failover.
 */
function checkOldPrimaryDown(from: string, old: SiteFacts | undefined): PlanChecks {
  if (old?.listenAddress === undefined) return []
  const detail = `the server of ${from} answers at ${old.listenAddress}; only the worker on its host is down. Start that worker: you may not need a failover`
  return [{ id: 'old-primary-down', name: 'old primary is down', ok: false, blocking: false, detail }]
}

/**
 * Checks that Holdfast controls every node of a Patroni cluster. A switch needs all nodes of the old primary, but only
 * the new leader.
 */
function checkPatroni(
  group: string,
  site: string,
  facts: SiteFacts | undefined,
  switched: { isOld: boolean; mode: FailoverMode },
): PlanChecks {
  const { isOld, mode } = switched
  if (!facts?.cluster || (isOld && mode === 'unplanned')) return []
  const { patroniProblems = [], cluster } = facts
  const start = isOld ? 'start its Patroni' : `holdfast standby rebuild ${group}`
  const problems = [
    ...patroniProblems,
    ...cluster.silentHosts.map(
      (host) => `the worker on ${host} does not answer: start it, or remove a lost node from nodes`,
    ),
    ...cluster.stoppedHosts.map((host) => `the server of ${host} is stopped: ${start}`),
  ]
  const blocking = patroniProblems.length > 0 || (isOld && cluster.silentHosts.length > 0)
  const detail = problems.join('; ') || `${cluster.host} leads, and Holdfast controls every node`
  return [{ id: 'patroni', name: `Patroni of ${site}`, ok: problems.length === 0, blocking, detail }]
}

function checkStandby(to: string, target: SiteFacts | undefined): PlanChecks {
  const standby = target?.role === 'standby'
  return [
    {
      id: 'standby-healthy',
      name: 'standby is healthy',
      ok: standby,
      blocking: true,
      detail: standby
        ? `${to} is a standby on timeline ${target.timeline}`
        : `${to} ${describeSiteRole(target)}${target?.reason ? `: ${target.reason}` : ''}`,
    },
    {
      id: 'not-fenced',
      name: 'not fenced',
      ok: !target?.isFenced,
      blocking: true,
      detail: target?.isFenced ? `${to} is fenced` : `${to} is not fenced`,
    },
  ]
}

/**
 * Creates the NOT_READY error for a failover group in which no site reports that it is the primary. The message
 * distinguishes unreachable sites, because they may still be accepting writes.
 */
function noPrimaryError(group: string, facts: FailoverPlanInput['facts']): HoldfastError {
  const silent = Object.entries(facts).filter(
    ([, { reachable, running, role }]) => !reachable || (running && role === 'down'),
  )
  if (silent.length === 0)
    return notReadyError(group, 'no site accepts writes', `holdfast failover ${group} --reason <text>`)
  const reasons = silent.map(
    ([name, { reason }]) => `${name} does not answer${reason === undefined ? '' : ` (${reason})`}`,
  )
  const [alive] = silent.filter(([, { listenAddress }]) => listenAddress !== undefined)
  if (alive) {
    const [name, { reason, listenAddress }] = alive
    return notReadyError(
      group,
      `the server of ${name} answers at ${listenAddress}, but the worker on its host does not${reason === undefined ? '' : ` (${reason})`}`,
      `start or restart the worker on the host of ${name}, then try again: an unplanned failover is for a primary that is down`,
    )
  }
  return notReadyError(
    group,
    `Holdfast cannot tell which site accepts writes: ${reasons.join('; ')}`,
    `check its server and the worker on its host; if the site is lost: holdfast failover ${group} --accept-loss --reason <text>`,
  )
}

function notReadyError(group: string, reason: string, next: string): HoldfastError {
  return errors.notReady(`${group}: ${reason}`, { object: group, next })
}

interface SlotCheckInput {
  from: string
  to: string
  facts: Record<string, SiteFacts>
  /** The slots of the standby and of the WAL receivers. They are never reported as missing, because Holdfast recreates them. */
  own: readonly string[]
}

/**
 * Names the replication slots that the new primary lacks, because their consumers would silently miss changes. This is
 * advice and not a failure: before PostgreSQL 17, a group with a logical slot could otherwise never be ready.
 */
export function checkMissingSlots({ from, to, facts, own }: SlotCheckInput): PlanChecks {
  const check = (isAdvice: boolean, detail: string) => [
    { id: 'replication-slots', name: 'replication slots', ok: true, blocking: false, isAdvice, detail },
  ]
  const old = facts[from]?.slots
  const synced = new Set(facts[to]?.slots?.filter((slot) => slot.synced).map(({ name }) => name))
  if (!old) {
    if (facts[to]?.walLevel !== 'logical') return []
    const except = synced.size > 0 ? `, except those of ${[...synced].join(', ')}` : ''
    return check(
      true,
      `Cannot read the slots of ${from}: subscriptions and other consumers of changes need new slots on ${to}${except}. They may have received writes that ${to} lacks, so let each read its tables again`,
    )
  }
  const missing = old.filter(({ name }) => !own.includes(name) && !synced.has(name))
  const names = (kind: 'logical' | 'physical') => missing.filter((slot) => slot.kind === kind).map(({ name }) => name)
  const logical = names('logical')
  const physical = names('physical')
  const warnings = [
    logical.length > 0 &&
      `${to} does not have the slots ${logical.join(', ')} of ${from}, so their consumers miss changes. Create them on ${to}, and let each consumer read its tables again; PostgreSQL 17 copies slots that have failover = true`,
    physical.length > 0 && `standbys that stream through ${physical.join(', ')} of ${from} need that slot on ${to}`,
  ].filter((warning) => warning !== false)
  return warnings.length > 0 ? check(true, warnings.join('; ')) : check(false, 'every slot exists on both sites')
}
