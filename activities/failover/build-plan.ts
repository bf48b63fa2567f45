/**
 * Builds the plan of a failover, failback or standby rebuild: direction, readiness checks, replication lag and DNS
 * state.
 */
import { blake3 } from '@napi-rs/blake-hash'
import { getHostSite } from '../../src/config/lookup.ts'
import type { Config, FailoverGroupConfig, TrafficConfig } from '../../src/config/schema.ts'
import {
  describeSiteRole,
  type FailoverMode,
  type FailoverPlan,
  listFindings,
  type PortState,
  type ReadinessCheck,
  type SiteFacts,
} from '../../src/contract/failover.ts'
import type { GroupObservation } from '../../src/contract/group-watch.ts'
import { formatDuration, parseDurationMs } from '../../src/core/format.ts'
import { parseLagLimit } from '../../src/core/failover-lag-limit.ts'
import { messageOf } from '../../src/core/errors.ts'
import { omittedNames } from '../../src/core/points/omissions.ts'
import { type ReplicationLag, measureLag } from '../../src/failover/lag-and-slots.ts'
import { selectOutageStart } from '../../src/failover/outage-start.ts'
import { checkServerHealth } from '../../src/failover/checks/archiver-and-slots.ts'
import { checkLogicalReplication } from '../../src/failover/checks/logical-replication.ts'
import { findSiteArchive } from '../../src/failover/checks/wal-commands.ts'
import { checkStandbySettings } from '../../src/failover/checks/standby-settings.ts'
import { type Site, siteConnectionString } from '../../src/failover/site.ts'
import {
  checkMissingSlots,
  decideFailover,
  type FailoverDecision,
} from '../../src/failover/direction-and-preconditions.ts'
import { checkReplicationClients } from '../../src/failover/fence/replication-clients.ts'
import { createDnsProvider } from '../../src/failover/dns/provider.ts'
import { describeSteps, planSteps } from '../../src/failover/steps/registry.ts'
import { checkClientConnection } from '../../src/failover/checks/client-connection.ts'
import { listPhysicalOmissions } from '../../src/postgres/backup/table-selection.ts'
import { FIRST_WRITE_NOTE, readCanary } from '../../src/failover/checks/canary.ts'
import {
  checkSynchronous,
  describeSynchronousPlan,
  planSynchronous,
  assessCommitLoss,
  type SynchronousInput,
} from '../../src/failover/synchronous/assess.ts'
import { getTraits } from '../../src/drivers/registry.ts'
import { findWalStream, listStreamSlots } from '../../src/temporal/wal-streams.ts'
import { createWalCommands, getFailoverGroup, resolveNode } from './resolve-site.ts'
import { describeSignsOfLife, probePorts } from './signs-of-life.ts'
import { usesPatroni } from '../../src/config/nodes.ts'

/** Limits the search for unlogged tables, which connects to every database, possibly during an outage. */
const UNLOGGED_TABLES_TIMEOUT_MS = 5_000
/**
 * Limits the DNS checks of an unplanned failover, because a name server may be in the lost site. They never block the
 * failover.
 */
const UNPLANNED_DNS_TIMEOUT_MS = 5_000

const limitDnsChecks = (signal: AbortSignal) => AbortSignal.any([signal, AbortSignal.timeout(UNPLANNED_DNS_TIMEOUT_MS)])

/** The state of each site, by site name. */
type FactsBySite = Record<string, SiteFacts>

/** The operation to plan, and the state of the sites as their workers reported it. */
export interface PlanRequest {
  group: string
  mode: FailoverMode
  facts: FactsBySite
  /** The state of each site's database port. By default, the plan probes the sites whose worker is unreachable. */
  ports?: Record<string, PortState>
  /** The names of the user's steps to leave out. */
  skipSteps?: string[]
  /** The latest probes of the group by the control worker, if any. */
  observed?: GroupObservation
}

/**
 * Builds the failover plan that operators approve, without changing either site. Approvals refer to the plan by its
 * `hash`.
 */
export async function buildPlan(config: Config, request: PlanRequest, signal: AbortSignal): Promise<FailoverPlan> {
  const { group: name, mode, facts, skipSteps = [] } = request
  const group = getFailoverGroup(config, name)
  const unreachable = Object.keys(facts).filter((site) => !facts[site]?.reachable)
  const ports = request.ports ?? (await probePorts(group, unreachable, signal))
  // A rebuild does not change DNS. A failed DNS check must not cause a healthy standby to be rebuilt.
  const dnsSignal = mode === 'unplanned' ? limitDnsChecks(signal) : signal
  const inspectingRecords = Promise.all(
    mode === 'rebuild' ? [] : group.traffic.map((traffic) => inspectTraffic(traffic, dnsSignal)),
  )
  const decision = decideFailover({
    group: name,
    mode,
    home: group.primary,
    sites: group.sites,
    facts: addListenAddresses(group, facts, ports),
  })
  const { from, to, epoch } = decision
  const streamSlots = listStreamSlots(config, name)
  const primary = { ...(await resolveNode(group, from, facts[from]?.cluster?.host, signal)), streamSlots }
  const standby = { ...(await resolveNode(group, to, facts[to]?.cluster?.host, signal)), streamSlots }
  const measured = await measureLag(facts[from]?.role === 'primary' ? primary : undefined, standby, facts[to]?.timeline)
  const sites = { group: name, mode, from, to, facts }
  const lag = addProof(
    summarizeLag(measured, facts, decision, createWalCommands(config, group, primary) !== undefined),
    sites,
  )

  const checks = [...decision.checks]
  const isSwitch = mode === 'planned' || mode === 'unplanned'
  const own = [group.database.slot, ...streamSlots]
  if (isSwitch) checks.push(...checkMissingSlots({ from, to, facts, own }), ...checkSynchronous(sites))
  if (isSwitch && measured.known) checks.push(...(await checkReplicationClients(primary, standby)))
  if (isSwitch) checks.push(...(await checkLogicalReplication({ mode, primary, standby, facts })))
  const readable = [primary, standby].find((site) => facts[site.name]?.role !== 'down')
  if (isSwitch && readable) checks.push(...(await checkUnloggedTables(readable, to)))
  // Skipped in an unplanned failover, where these checks would prolong the outage without changing the decision.
  if (mode === 'planned') checks.push(...(await checkRunningServers(config, group, [primary, standby], facts)))
  if ((mode === 'planned' || mode === 'rebuild') && !measured.streaming)
    checks.push({
      id: 'standby-streams',
      name: 'standby streams',
      ok: false,
      blocking: true,
      detail: `${to} does not stream from ${from}`,
    })
  const settings = mode === 'failback' ? [] : checkStandbySettings(name, from, to, facts)
  checks.push(...settings)
  if (isSwitch) checks.push(...checkReplay(mode, to, explainHeldReplay(measured, settings)))
  const records = await inspectingRecords
  checks.push(...records.flatMap((record) => record.checks))
  if (mode === 'planned' && group.clientConnection)
    checks.push(await checkClientConnection(group.clientConnection, signal))
  const steps = isSwitch ? planSteps({ config, group, from, to, mode }, skipSteps) : []
  if (mode === 'unplanned' && unreachable.includes(from))
    for (const step of steps) step.isInLostSite = step.host !== undefined && getHostSite(config, step.host) === from

  const { maxLag, approvals } = group
  const streamed = describeStreaming(config, group)
  const catchUp = `let ${to} catch up from ${mode === 'unplanned' ? 'the archive' : from}`
  const plan: Omit<FailoverPlan, 'hash'> = {
    group: name,
    from,
    to,
    fromHost: primary.host,
    toHost: standby.host,
    epoch,
    source: group.source,
    streamed,
    fromReachable: (facts[from]?.reachable ?? false) && !facts[from]?.cluster?.silentHosts.length,
    ...describeClusters(group, facts),
    lag,
    outage: mode === 'unplanned' ? selectOutageStart(facts[from], facts[to], request.observed) : undefined,
    synchronous: planSynchronous(sites),
    dnsCacheExpiresAt: isSwitch || measured.streaming ? undefined : await estimateDnsExpiry(group, primary),
    traffic: records.map(({ state }) => state),
    ...parseLagLimit(maxLag),
    checks,
    ...(steps.length > 0 && { steps }),
    replicas: isSwitch && facts[to]?.replicas?.length ? facts[to].replicas : undefined,
    text: [
      ...describeSteps(steps, 'before', mode),
      `fence ${from}`,
      streamed ? catchUp : `archive the remaining WAL of ${from}`,
      `promote ${to}`,
      ...describeSynchronousPlan(sites),
      ...group.traffic.map(({ record }) => `${record} to ${to}`),
      ...describeSteps(steps, 'after', mode),
      ...skipSteps.map((step) => `${step}: left out at the request of the operator`),
      ...(mode === 'unplanned' ? describeSignsOfLife(from, to, facts, ports[from]) : []),
      lag.text,
      ...listFindings(checks.filter(({ appliesIf }) => mode === 'unplanned' || !appliesIf)),
    ],
    approvals: { count: approvals.count, withinMs: parseDurationMs(approvals.within) },
  }
  return { ...plan, hash: blake3(JSON.stringify(plan)).toString('hex').slice(0, 12) }
}

function describeStreaming(config: Config, { source }: FailoverGroupConfig): FailoverPlan['streamed'] {
  if (source === undefined || !findWalStream(config, source)) return undefined
  const databases = Object.entries(config.sources).flatMap(([name, settings]) =>
    getTraits(settings).walSource === source ? name : [],
  )
  return { databases }
}

function describeClusters(group: FailoverGroupConfig, facts: FactsBySite): Pick<FailoverPlan, 'nodes' | 'silentHosts'> {
  if (!usesPatroni(group)) return {}
  const clusters = Object.entries(group.sites).flatMap(([site, { nodes }]) =>
    nodes ? [[site, nodes.map(({ host }) => host)]] : [],
  )
  return {
    nodes: Object.fromEntries(clusters),
    silentHosts: Object.values(facts).flatMap(({ cluster }) => cluster?.silentHosts ?? []),
  }
}

/**
 * Reports why the standby `to` does not replay. That blocks a planned switchover: clients would have no service while
 * the standby fails to catch up with the fenced primary.
 */
function checkReplay(mode: FailoverMode, to: string, problem: string | undefined): ReadinessCheck[] {
  if (!problem) return []
  const detail = `${to}: ${problem}`
  return [{ id: 'standby-replays', name: 'standby replays', ok: false, blocking: mode === 'planned', detail }]
}

/**
 * Explains why the standby does not replay. Advises resuming only if its settings are known to be high enough:
 * otherwise it would shut down.
 */
function explainHeldReplay({ isPaused, applyDelay }: ReplicationLag, [settings]: ReadinessCheck[]): string | undefined {
  if (isPaused && settings?.ok) return 'its replay is paused: select pg_wal_replay_resume();'
  if (isPaused)
    return `its replay is paused. Do not resume it while a setting ${settings ? 'is' : 'may be'} too low, because the server would shut down`
  return (
    applyDelay &&
    `its replay is delayed by ${applyDelay}: alter system set recovery_min_apply_delay = 0; select pg_reload_conf();`
  )
}

/**
 * Names the unlogged tables, whose rows are not replicated. A standby can list them too, because their definitions are
 * replicated.
 */
async function checkUnloggedTables(site: Site, to: string): Promise<ReadinessCheck[]> {
  const names = await listPhysicalOmissions(
    siteConnectionString(site),
    AbortSignal.timeout(UNLOGGED_TABLES_TIMEOUT_MS),
  ).then(
    (omissions) => omissions.map(omittedNames),
    (error: unknown) => [`cannot list them: ${messageOf(error)}`],
  )
  const describe = (tables: string) =>
    `their rows are not replicated, so they are empty on ${to} after the switch: ${tables}`
  return names.map((tables) => ({
    id: 'unlogged-tables',
    name: 'unlogged tables',
    ok: true,
    blocking: false,
    isAdvice: true,
    detail: describe(tables),
  }))
}

async function checkRunningServers(
  config: Config,
  group: FailoverGroupConfig,
  sites: Site[],
  facts: FactsBySite,
): Promise<FailoverPlan['checks']> {
  const running = sites.filter(({ name }) => ['primary', 'standby'].includes(facts[name]?.role ?? 'down'))
  const results = (
    await Promise.all(running.map((site) => checkServerHealth(site, findSiteArchive(config, group, site))))
  ).flat()
  const health = results.map(({ name, ok, detail, next }) => ({
    id: 'server-health',
    name,
    ok,
    blocking: false,
    detail: next ? `${detail}; ${next}` : detail,
  }))
  return [...health, ...running.flatMap(({ name }) => facts[name]?.replicaCheck ?? [])]
}

/**
 * Adds the address of each server that answers although its Holdfast worker is unreachable. In that case, the worker's
 * outage does not justify a failover.
 */
function addListenAddresses(
  { sites }: FailoverGroupConfig,
  facts: FactsBySite,
  ports: Record<string, PortState>,
): FactsBySite {
  const isSeenByStandby = Object.values(facts).some(({ peer }) => peer?.port === 'answers')
  const entries = Object.entries(facts).map(([name, own]) => {
    const isListening = !own.reachable && (ports[name] === 'answers' || isSeenByStandby)
    return [name, isListening ? { ...own, listenAddress: `${sites[name]?.address}:${sites[name]?.port}` } : own]
  })
  return Object.fromEntries(entries)
}

/**
 * Summarizes the replication lag for a failover plan. If the primary is down, the lag cannot be measured. The summary
 * still has `known: true` if the standby can recover the old primary's remaining WAL through the WAL archive, because
 * no data is then lost.
 */
function summarizeLag(
  lag: ReplicationLag,
  facts: FactsBySite,
  { from, to }: FailoverDecision,
  archived: boolean,
): FailoverPlan['lag'] {
  const { receivedLsn, replayedLsn, primaryLsn, bytes = 0, seconds: age } = lag
  const positions = { receivedLsn, replayedLsn, primaryLsn }
  if (lag.known) {
    const time = bytes > 0 && age !== undefined ? `, its last transaction is ${formatDuration(age)} old` : ''
    return { ...positions, known: true, bytes, seconds: age, text: `${bytes} bytes of WAL behind${time}` }
  }
  const old = facts[from]
  const standby = facts[to]
  const drainable = archived && old?.reachable && old.walReadable && old.role === 'down'
  if (drainable && standby?.role === 'standby' && standby.timeline === old.timeline)
    return {
      ...positions,
      known: true,
      text: `the old primary ${describeSiteRole(old)}. Its WAL can be read, and is archived first`,
    }
  return { ...positions, known: false, text: `unknown lag: ${lag.reason ?? 'no answer'}` }
}

/**
 * In an unplanned failover of a synchronous group, adds the proof that no commit is lost, or the reason why there is
 * none.
 */
function addProof(lag: FailoverPlan['lag'], sites: SynchronousInput): FailoverPlan['lag'] {
  if (sites.mode !== 'unplanned' || !planSynchronous(sites)) return lag
  const { isConfirmed, text } = assessCommitLoss(sites)
  return isConfirmed ? { ...lag, known: true, isConfirmed, text } : { ...lag, text: `${lag.text}. ${text}` }
}

/**
 * Estimates when DNS caches forget the site that the last failover left, from the test write that followed its DNS
 * change.
 */
async function estimateDnsExpiry({ traffic }: FailoverGroupConfig, primary: Site): Promise<string | undefined> {
  const write = traffic.length === 0 ? undefined : await readCanary(primary, FIRST_WRITE_NOTE).catch(() => undefined)
  if (!write) return undefined
  const changedAt = Math.min(Date.parse(write.at), Date.now())
  return new Date(changedAt + 1000 * Math.max(...traffic.map(({ ttl }) => ttl))).toISOString()
}

/**
 * Reads the DNS record that the failover will update, and checks that the update is possible. Problems are returned as
 * non-blocking checks, because an unreachable name server must not delay the shutdown of the old primary.
 */
async function inspectTraffic(config: TrafficConfig, signal: AbortSignal) {
  const check = (name: string, detail: string) => ({
    id: 'traffic',
    name: `traffic: ${name}`,
    ok: false,
    blocking: false,
    detail,
  })
  try {
    const traffic = await createDnsProvider(config)
    const failed = (await traffic.precheck({ signal })).filter(({ ok }) => !ok)
    return { state: await traffic.current({ signal }), checks: failed.map(({ name, detail }) => check(name, detail)) }
  } catch (error) {
    return { state: null, checks: [check(config.record, messageOf(error))] }
  }
}
