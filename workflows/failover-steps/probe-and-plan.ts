/**
 * Prepares the plan of a failover: probes both sites, builds and checks the plan, and waits for operators to approve
 * it.
 */
import { condition } from '@temporalio/workflow'
import type { Preview } from '../../src/contract/decisions.ts'
import type { FailoverMode, FailoverPlan, SiteFacts } from '../../src/contract/failover.ts'
import { checkLagLimit } from '../../src/core/failover-lag-limit.ts'
import { formatBytes } from '../../src/core/format.ts'
import { control, siteWorker } from '../lib/activity-options.ts'
import { tolerate, workflowFailure } from '../lib/failure.ts'
import type { Run } from '../lib/run-state.ts'
import type { OperatorControl } from './operator-actions.ts'
import { addStepChecks } from './plan-steps.ts'
import type { SwitchRequest } from './step-runner.ts'
import { mergeNodeFacts } from './patroni-nodes.ts'

/**
 * Activity options for probing a site. A failed probe is retried once, because a crashed worker may already have been
 * replaced.
 */
const PROBE_OPTIONS = {
  scheduleToStartTimeout: '6s',
  startToCloseTimeout: '30s',
  heartbeatTimeout: '5s',
  retry: { initialInterval: '500ms', maximumAttempts: 2 },
} as const
/**
 * The maximum number of attempts to probe the sites while a required site does not respond. A brief stall of the site's
 * worker should not be mistaken for a lost host.
 */
const MAX_PROBE_ROUNDS = 3
/**
 * How long the worker of a site may still answer after its database port has stayed silent and the standby has
 * answered.
 */
const SILENT_SITE_GRACE_MS = 1_500
/**
 * The age after which a failover plan may be outdated. If approval takes longer, the plan is recomputed and checked for
 * changes.
 */
const MAX_PLAN_AGE_MS = 60_000

const UNREACHABLE_SITE: SiteFacts = {
  reachable: false,
  running: false,
  role: 'down',
  isFenced: false,
  epoch: 0,
  walReadable: false,
}

type SiteHosts = SwitchRequest['sites']

/**
 * Probes one site through its worker, or a Patroni cluster through the workers of all nodes. If the worker does not
 * respond in time, the result has `reachable: false`.
 */
export function probeSite(
  group: string,
  site: string,
  hosts: SiteHosts[string],
  probesPeer?: boolean,
): Promise<SiteFacts> {
  const probe = (host: string): Promise<SiteFacts> =>
    siteWorker(host, PROBE_OPTIONS)
      .inspect({ group, site, probesPeer }, site)
      .catch(tolerate(({ message }) => ({ ...UNREACHABLE_SITE, reason: message })))
  if (typeof hosts === 'string') return probe(hosts)
  return Promise.all(hosts.map(async (host): Promise<[string, SiteFacts]> => [host, await probe(host)])).then(
    mergeNodeFacts,
  )
}

/**
 * Probes all sites in parallel. A site that does not respond in time is returned with `reachable: false`.
 * The probes are repeated, up to three times in total, until all sites respond.
 */
export async function probeAllSites(group: string, sites: SiteHosts): Promise<Record<string, SiteFacts>> {
  for (let round = 1; ; round++) {
    const probes = Object.entries(sites).map(
      async ([site, host]) => [site, await probeSite(group, site, host)] as const,
    )
    const facts = Object.fromEntries(await Promise.all(probes))
    if (round === MAX_PROBE_ROUNDS || Object.values(facts).every(({ reachable }) => reachable)) return facts
    // If its database port is silent too, the host is cut off, and another round would only wait again.
    const ports = await control.probePorts({ group }, group)
    if (Object.keys(sites).some((site) => !facts[site]?.reachable && ports[site] === 'no answer')) return facts
  }
}

/**
 * Probes the workers and the database ports of all sites at the same time. Once a standby has answered, a site with a
 * silent port gets only a little more time. The probes are repeated until a standby answers.
 */
async function probeForFailover(group: string, sites: SiteHosts) {
  for (let round = 1; ; round++) {
    const facts: Record<string, SiteFacts> = {}
    const probes = Promise.all(
      Object.entries(sites).map(async ([site, host]) => {
        facts[site] = await probeSite(group, site, host, true)
      }),
    )
    // Only a cancellation rejects, which also ends the waits below.
    probes.catch(() => {})
    const ports = await control.probePorts({ group }, group)
    const hasStandby = () => Object.values(facts).some(({ role }) => role === 'standby')
    const listPending = () => Object.keys(sites).filter((site) => !facts[site])
    await condition(() => listPending().every((site) => hasStandby() && ports[site] === 'no answer'))
    if (listPending().length > 0) await condition(() => listPending().length === 0, SILENT_SITE_GRACE_MS)
    if (round < MAX_PROBE_ROUNDS && !hasStandby()) continue
    return {
      ports,
      facts: Object.fromEntries(Object.keys(sites).map((site) => [site, facts[site] ?? toSilentSite(sites[site])])),
    }
  }
}

const toSilentSite = (hosts: SiteHosts[string] | undefined): SiteFacts =>
  Array.isArray(hosts) ? mergeNodeFacts(hosts.map((host) => [host, UNREACHABLE_SITE])) : UNREACHABLE_SITE

/**
 * Probes both sites of a failover group, and returns the plan for the operation that `mode` selects.
 *
 * @throws NOT_READY if the primary has moved away from the site `from`.
 */
export async function probeAndPlan(
  group: string,
  sites: SiteHosts,
  mode: FailoverMode,
  {
    isReadinessCheck = false,
    skipSteps,
    from,
  }: { isReadinessCheck?: boolean; from?: string; skipSteps?: string[] } = {},
): Promise<FailoverPlan> {
  const probed =
    mode === 'unplanned' ? await probeForFailover(group, sites) : { facts: await probeAllSites(group, sites) }
  const plan = await control.planSwitch({ group, mode, ...probed, skipSteps, isReadinessCheck }, `${group} ${mode}`)
  // If both sites are in recovery, the direction is a guess, and no evidence of a promotion.
  if (from !== undefined && plan.from !== from && probed.facts[plan.from]?.role !== 'standby')
    throw workflowFailure(
      'NOT_READY',
      `Cannot switch ${group} away from ${from}: the primary has moved to ${plan.from} since this run started`,
      {
        object: group,
        next: `check whether another switch is still needed: holdfast standby check ${group}`,
      },
    )
  return mode === 'planned' || mode === 'unplanned' ? addStepChecks(plan, mode, isReadinessCheck) : plan
}

/**
 * Builds a new failover plan, and returns the plan only if it is safe to execute.
 *
 * @throws NOT_READY if a blocking check failed, or if the primary has moved.
 * @throws LAG_TOO_LARGE if an unplanned failover exceeds the lag limit and `acceptLoss` is not set.
 */
export async function buildReadyPlan({
  group,
  sites,
  from,
  to,
  mode,
  acceptLoss,
  skipSteps,
}: SwitchRequest): Promise<FailoverPlan> {
  const plan = await probeAndPlan(group, sites, mode, { skipSteps, from })
  if (to !== undefined && plan.to !== to)
    throw workflowFailure('NOT_READY', `Cannot fail over ${group} to ${to}: its standby site is ${plan.to}`, {
      object: group,
      next: `check whether ${to} is already the primary: holdfast standby check ${group}`,
    })
  const blocking = plan.checks
    .filter(({ blocking, ok }) => blocking && !ok)
    .map(({ name, detail }) => `${name}: ${detail}`)
  if (blocking.length > 0)
    throw workflowFailure('NOT_READY', `Cannot fail over ${group}: ${blocking.join('; ')}`, {
      object: group,
      next: `fix the reported problem, then check again: holdfast standby check ${group}`,
    })
  const lagProblem = mode === 'planned' || acceptLoss ? undefined : checkLagLimit(plan)
  if (lagProblem === undefined) return plan
  // Without a measured lag, the primary is down or unreachable, and the standby cannot catch up.
  const wait = plan.lag.bytes === undefined ? '' : 'wait until the standby has caught up, or '
  throw workflowFailure('LAG_TOO_LARGE', lagProblem, {
    object: group,
    next: `${wait}accept the loss: holdfast failover ${group} --accept-loss --reason <text>`,
  })
}

/**
 * Waits for operators to approve a failover plan, and returns the plan. If the plan changes during the wait, asks for
 * approval again.
 */
export async function awaitApprovedPlan(
  run: Run,
  operator: OperatorControl,
  request: SwitchRequest,
  first: FailoverPlan,
) {
  const { group, sites, mode, skipSteps, requestedBy, reason } = request
  const refresh = async () => describeSwitch(request, await probeAndPlan(group, sites, mode, { skipSteps }))
  let plan = first
  while (true) {
    run.trace.readiness = plan.checks
    const shownAt = Date.now()
    const approval = { requestedBy, reason, preview: describeSwitch(request, plan), refresh }
    await operator.awaitApproval(plan, approval)
    if (Date.now() - shownAt <= Math.min(MAX_PLAN_AGE_MS, plan.approvals.withinMs)) return plan
    const freshPlan = await buildReadyPlan({ ...request, from: first.from })
    if (serializeStableParts(freshPlan) === serializeStableParts(plan)) return freshPlan
    plan = freshPlan
  }
}

/** Describes a failover for its approvers: whether it is planned, and which writes it could lose. */
function describeSwitch({ mode, acceptLoss }: SwitchRequest, plan: FailoverPlan): Preview {
  const { group, from, to, lag, text } = plan
  const warning = `${from} is unreachable, which does not mean that it is down: it may still accept writes, and they would be lost. If its fence can only be attested, the loss is unknown.`
  return {
    action: `${mode === 'planned' ? 'Planned' : 'Unplanned'} switch of ${group} from ${from} to ${to}`,
    loss: [
      describePossibleLoss(mode, plan),
      ...(lag.archived ? [lag.archived] : []),
      ...(plan.fromReachable ? [] : [warning]),
    ],
    notes: acceptLoss ? ['The requester has accepted a loss of any size.'] : [],
    details: text.filter((line) => line !== lag.text),
  }
}

function describePossibleLoss(mode: SwitchRequest['mode'], { from, to, lag }: FailoverPlan): string {
  if (mode === 'planned')
    return `Nothing: ${to} is promoted only after it has received all writes of ${from} (now ${lag.text}).`
  if (lag.isConfirmed) return `No acknowledged commit: ${lag.text}.`
  if (!lag.known)
    return `Every write that ${to} has not received from ${from}. The amount cannot be measured (${lag.text}).`
  if (lag.bytes === undefined) return `Probably nothing: ${lag.text}.`
  return `If the remaining WAL of ${from} cannot be fetched, the writes that ${to} lacks: now ${formatBytes(lag.bytes)} of WAL, and more until the fence.`
}

/**
 * Serializes a failover plan, so that two plans can be compared. Omits volatile values, such as the replication lag.
 */
const serializeStableParts = ({ lag, outage, text, hash, checks, replicas, ...rest }: FailoverPlan): string =>
  JSON.stringify({
    ...rest,
    lagKnown: lag.known,
    isConfirmed: lag.isConfirmed,
    checks: checks.map(({ name, ok, isAdvice }) => `${name} ${ok} ${isAdvice}`),
  })
