/** Builds the plan of a failover, failback or standby rebuild: direction, readiness checks, replication lag and DNS state. */
import { blake3 } from '@napi-rs/blake-hash'
import type { FailoverGroupConfig, TrafficConfig } from '../../src/config/schema.ts'
import type { FailoverMode, FailoverPlan, SiteFacts } from '../../src/contract/failover.ts'
import { formatDuration, parseDurationSeconds, parseSizeBytes } from '../../src/core/format.ts'
import { messageOf } from '../../src/core/errors.ts'
import { type ReplicationLag, measureLag } from '../../src/failover/replication.ts'
import { checkServerHealth } from '../../src/failover/checks/server-health.ts'
import type { Site } from '../../src/failover/site.ts'
import { checkMissingSlots, decideFailover, type FailoverDecision } from '../../src/failover/plan.ts'
import { isListening } from '../../src/failover/fence/connection-probes.ts'
import { createDnsProvider, type DnsRecordState } from '../../src/failover/dns/provider.ts'
import { createWalCommands, getFailoverGroup, resolveSite } from './sites.ts'
import { withProgress } from '../runtime/context.ts'
import type { Services } from '../runtime/services.ts'

/** The state of each site, by site name. */
export type FactsBySite = Record<string, SiteFacts>

export function createPlanActivities({ config }: Pick<Services, 'config'>) {
  return {
    /** Returns the plan that operators approve. Its `hash` identifies it in approvals. Changes nothing. */
    async planSwitch({ group, mode, facts }: { group: string; mode: FailoverMode; facts: FactsBySite }): Promise<FailoverPlan> {
      return withProgress(async ({ signal }) => {
        const found = getFailoverGroup(config, group)
        const judged: FailoverDecision = decideFailover({
          group,
          mode,
          home: found.primary,
          facts: await probeUnreachableSites(found, facts, signal),
        })
        const { from, to } = judged
        const old = await resolveSite(found, from, signal)
        const lag = await measureLag(facts[from]?.role === 'primary' ? old : undefined, await resolveSite(found, to, signal))
        const shown = summarizeLag(lag, facts, judged, createWalCommands(config, found, old) !== undefined)
        const checks = [...judged.checks]
        if (mode === 'planned' || mode === 'unplanned') checks.push(...checkMissingSlots({ from, to, facts, own: found.database.slot }))
        // Skipped in an unplanned failover, where these checks would prolong the outage without changing the decision.
        if (mode === 'planned') checks.push(...(await checkRunningServers([old, await resolveSite(found, to, signal)], facts)))
        if ((mode === 'planned' || mode === 'rebuild') && !lag.streaming)
          checks.push({ name: 'standby streams', ok: false, blocks: true, detail: `${to} does not stream from ${from}` })
        if ((mode === 'planned' || mode === 'unplanned') && lag.held)
          // Blocks a planned switchover: clients would have no service while the standby fails to catch up with the fenced primary.
          checks.push({ name: 'standby replays', ok: false, blocks: mode === 'planned', detail: `${to}: ${lag.held}` })
        // A rebuild does not change DNS. A failed DNS check must not cause a healthy standby to be rebuilt.
        const moved = mode === 'rebuild' ? [] : found.traffic
        const traffic = await Promise.all(moved.map((one) => inspectTraffic(one, signal)))
        checks.push(...traffic.flatMap((one) => one.checks))
        const plan: Omit<FailoverPlan, 'hash'> = {
          group,
          from,
          to,
          fromHost: found.sites[from]?.host ?? '',
          toHost: found.sites[to]?.host ?? '',
          epoch: judged.epoch,
          ...(found.source !== undefined && { source: found.source }),
          fromReachable: facts[from]?.reachable ?? false,
          fromRunning: facts[from]?.running ?? false,
          lag: shown,
          traffic: traffic.map((one) => one.state),
          ...(/[smhd]$/.test(found.maxLag)
            ? { maxLagSeconds: parseDurationSeconds(found.maxLag) }
            : { maxLagBytes: parseSizeBytes(found.maxLag) }),
          checks,
          text: [
            `fence ${from}`,
            `archive what ${from} wrote last`,
            `promote ${to}`,
            ...found.traffic.map((t) => `${t.record} to ${to}`),
            shown.text,
            ...checks.filter((f) => !f.ok).map((f) => `${f.name}: ${f.detail}`),
          ],
          ...(found.objectives && { rtoObjectiveSeconds: parseDurationSeconds(found.objectives.rto) }),
          approvals: { count: found.approvals.count, withinMs: parseDurationSeconds(found.approvals.within) * 1000 },
        }
        return {
          ...plan,
          hash: blake3(Buffer.from(JSON.stringify(plan)))
            .toString('hex')
            .slice(0, 12),
        }
      })
    },
  }
}

async function checkRunningServers(sites: Site[], facts: FactsBySite): Promise<FailoverPlan['checks']> {
  const running = sites.filter(({ name }) => ['primary', 'standby'].includes(facts[name]?.role ?? 'down'))
  const found = (await Promise.all(running.map(checkServerHealth))).flat()
  return found.map(({ name, ok, detail, next }) => ({ name, ok, blocks: false, detail: next ? `${detail}; ${next}` : detail }))
}

/**
 * Probes the database port of each site whose worker is unreachable. A stopped worker does not justify a failover if the server still runs.
 */
async function probeUnreachableSites(group: FailoverGroupConfig, facts: FactsBySite, signal: AbortSignal): Promise<FactsBySite> {
  const probes = Object.entries(facts).map(async ([name, side]) => {
    if (side.reachable) return [name, side] as const
    const site = await resolveSite(group, name, signal)
    return [name, (await isListening(site)) ? { ...side, listensAt: `${site.address}:${site.port}` } : side] as const
  })
  return Object.fromEntries(await Promise.all(probes))
}

/**
 * Summarizes the lag for the plan. A stopped primary counts as known lag if its WAL is readable, an archive exists and the standby is on
 * the same timeline. That WAL is drained before the promotion, and the run waits for an operator if the standby cannot replay it.
 */
function summarizeLag(lag: ReplicationLag, facts: FactsBySite, { from, to }: FailoverDecision, archived: boolean): FailoverPlan['lag'] {
  const { receivedLsn, replayedLsn, primaryLsn } = lag
  const at = { ...(receivedLsn && { receivedLsn }), ...(replayedLsn && { replayedLsn }), ...(primaryLsn && { primaryLsn }) }
  const { bytes = 0, seconds: age } = lag
  if (lag.known) {
    const time = bytes > 0 && age !== undefined ? `, its last transaction is ${formatDuration(age)} old` : ''
    return { ...at, known: true, bytes, ...(age !== undefined && { seconds: age }), text: `${bytes} bytes of WAL behind${time}` }
  }
  const [old, standby] = [facts[from], facts[to]]
  const drainable = archived && old?.reachable && old.walReadable && old.role === 'down'
  if (drainable && standby?.role === 'standby' && standby.timeline === old.timeline)
    return { ...at, known: true, text: 'the old primary is down, but its WAL can be read, and is archived first' }
  return { ...at, known: false, text: `unknown lag: ${lag.why ?? 'no answer'}` }
}

/**
 * Reads a DNS record and runs its checks. Failures do not block the plan, because an unreachable name server must not delay fencing. The
 * record is read again when it is updated.
 */
async function inspectTraffic(
  config: TrafficConfig,
  signal: AbortSignal,
): Promise<{ state: DnsRecordState | null; checks: FailoverPlan['checks'] }> {
  const check = (name: string, detail: string) => ({ name: `traffic: ${name}`, ok: false, blocks: false, detail })
  try {
    const traffic = await createDnsProvider(config)
    const broken = (await traffic.precheck({ signal })).filter(({ ok }) => !ok)
    return { state: await traffic.current({ signal }), checks: broken.map(({ name, detail }) => check(name, detail)) }
  } catch (error) {
    return { state: null, checks: [check(config.record, messageOf(error))] }
  }
}
