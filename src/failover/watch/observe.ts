/** Decides from a series of probes whether a failover group has exactly one primary. Performs no I/O. */
import type { FailoverGroupConfig } from '../../config/schema.ts'
import type { GroupAlarm, GroupObservation, SiteProbe } from '../../contract/group-watch.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { adviseOnTwoPrimaries } from '../promotion-records.ts'
import { observeLag } from './lag.ts'

/** How long a group may have no primary before an alarm. A restart of the server usually takes less. */
const NO_PRIMARY_MS = 30_000
/**
 * How long a Patroni cluster may have no leader. With its default settings, it replaces a lost leader within 40
 * seconds.
 */
const ELECTION_MS = 60_000
/** An idle primary sends a message at least every 30 seconds, with PostgreSQL's default timeouts. */
const MAX_STREAM_SILENCE_MS = 35_000

/** One round of probes, and the runs that were acting on the group at that time. */
export interface ProbeRound {
  group: string
  config: Pick<FailoverGroupConfig, 'sites' | 'maxLag'>
  observedAt: string
  probes: Record<string, SiteProbe>
  /**
   * True while a switch or a restore in place has stopped the primary on purpose, and is not waiting for an operator.
   */
  isOutageExpected?: boolean
  /** The workflow ID of an open failover or failback. Another failover would be refused. */
  openSwitch?: string
  /**
   * The site that each DNS record of the group points to, if that is known. Read only while there are two primaries.
   */
  dnsTargets?: { record: string; site?: string }[]
}

const isTimeout = ({ state }: SiteProbe): boolean => state === 'hung' || state === 'unreachable'
const isCutOff = ({ state }: SiteProbe): boolean => state === 'rejecting' || state === 'unreachable'
const mayAcceptWrites = ({ state }: SiteProbe): boolean =>
  !['standby', 'read-only', 'stopped', 'leaderless'].includes(state)

/** Returns the names of the sites that are in the given state. */
export const listSitesInState = (sites: Record<string, SiteProbe>, state: SiteProbe['state']): string[] =>
  Object.keys(sites).filter((name) => sites[name]?.state === state)

/** Describes the state of each site, such as `east is stopped, west is standby`. */
export const describeSites = (sites: Record<string, SiteProbe>): string =>
  Object.entries(sites)
    .map(([name, { state, error }]) => `${name} is ${state}${error === undefined ? '' : ` (${error})`}`)
    .join(', ')

/** Adds a round of probes to the previous observation. An alarm ends only if a probe shows that its cause has ended. */
export function observeGroup(round: ProbeRound, previous?: GroupObservation): GroupObservation {
  const { observedAt, probes } = round
  const primaries = listSitesInState(probes, 'primary').length
  const isNewOutage = !previous?.alarms.some(({ code }) => code === 'noPrimary' || code === 'primaryUnreachable')
  const outageStart = (round.isOutageExpected && isNewOutage ? undefined : previous?.noPrimarySince) ?? observedAt
  const hadTwo =
    previous?.alarms.some(({ code }) => code === 'twoPrimaries') && Object.values(probes).every(mayAcceptWrites)
  const observation = {
    observedAt,
    sites: Object.fromEntries(
      Object.entries(probes).map(([name, probe]) => [
        name,
        ignoreBriefChange(probe, previous?.sites[name], observedAt),
      ]),
    ),
    lastPrimaryAt: primaries > 0 ? observedAt : previous?.lastPrimaryAt,
    noPrimarySince: primaries === 0 ? outageStart : undefined,
    twoPrimariesSince: primaries > 1 || hadTwo ? (previous?.twoPrimariesSince ?? observedAt) : undefined,
    unfencedSite: findUnfencedSite(probes, previous?.unfencedSite),
  }
  const { laggingSince, alarm } = observeLag(
    { ...observation, group: round.group, maxLag: round.config.maxLag },
    previous,
  )
  return { ...observation, laggingSince, alarms: [...listAlarms(round, observation), ...(alarm ? [alarm] : [])] }
}

/** Keeps the previous state of a site during an election, which is Patroni's routine work. */
function ignoreBriefChange(probe: SiteProbe, previous: SiteProbe | undefined, observedAt: string): SiteProbe {
  if (probe.state !== 'leaderless' || !previous || !['primary', 'standby'].includes(previous.state))
    return ignoreFirstTimeout(probe, previous)
  const { electingSince = observedAt } = previous
  return Date.parse(observedAt) - Date.parse(electingSince) < ELECTION_MS
    ? { ...previous, walLsn: undefined, electingSince }
    : probe
}

/** A single timeout may come from a stall of the probing process. */
const ignoreFirstTimeout = (probe: SiteProbe, previous?: SiteProbe): SiteProbe =>
  isTimeout(probe) && previous && !isTimeout(previous) && !previous.isRetrying
    ? { ...previous, isRetrying: true }
    : probe

function findUnfencedSite(probes: ProbeRound['probes'], previous?: string): string | undefined {
  return Object.keys(probes).find((site) => {
    const other = Object.entries(probes).find(([name]) => name !== site)?.[1]
    if (probes[site]?.state === 'standby') return false
    // Only the promoted site has the record, so the previous result stands while that site does not answer.
    return other?.timeline === undefined
      ? site === previous && other?.state !== 'standby'
      : other.pendingFence?.method === 'attested'
  })
}

function* listAlarms(round: ProbeRound, observation: Omit<GroupObservation, 'alarms'>): Generator<GroupAlarm> {
  const { group, config, observedAt, probes } = round
  const { noPrimarySince = observedAt, twoPrimariesSince = observedAt, unfencedSite } = observation
  // Needs two rounds, because the probes of one round can fall before and after a switch.
  if (twoPrimariesSince < observedAt) {
    const unknown = {
      advice: `Both accepted writes, and neither was seen to stop: ${describeSites(probes)}`,
      command: undefined,
    }
    const { advice, command = `holdfast standby check ${group}` } =
      listSitesInState(probes, 'primary').length > 1 ? adviseOnTwoPrimaries(group, probes, config.sites) : unknown
    yield {
      code: 'twoPrimaries',
      text: `${group} has two primaries`,
      detail: `${describeDns(round)}. ${advice}`,
      command,
    }
  }
  const outageMs = Date.parse(observedAt) - Date.parse(noPrimarySince)
  const isElecting = Object.values(observation.sites).some(
    ({ state, electingSince }) => state === 'primary' && electingSince,
  )
  if (outageMs >= NO_PRIMARY_MS && !isElecting) yield describeOutage(round, noPrimarySince, outageMs)
  if (unfencedSite !== undefined)
    yield {
      code: 'fenceUnverified',
      text: `The fence of ${unfencedSite}, the old primary of ${group}, is not verified`,
      detail: `operators attested it, so ${unfencedSite} may still accept writes. The worker on its host completes the fence as soon as it reaches the other site or Temporal. If that host is lost, rebuild the standby on a new host`,
      command: `holdfast worker --roles host:${config.sites[unfencedSite]?.host}`,
    }
}

function describeDns({ dnsTargets = [] }: ProbeRound): string {
  const targets = dnsTargets.map(({ record, site }) =>
    site ? `${record} points to ${site}` : `it is unknown where ${record} points`,
  )
  return `DNS: ${targets.join(', ') || 'unknown, because the group has no record under traffic'}`
}

function describeOutage({ group, probes, openSwitch }: ProbeRound, since: string, outageMs: number): GroupAlarm {
  const [standby = ''] = listSitesInState(probes, 'standby')
  const [lost = '', { state = 'standby' } = {}] = Object.entries(probes).find(([name]) => name !== standby) ?? []
  const check = `holdfast standby check ${group}`
  const detail = `${describeSites(probes)}, since ${since}`
  // The status `streaming` outlasts the connection, so only a message from after the first failed probe counts.
  const isStreaming = (probes[standby]?.silentMs ?? outageMs) < Math.min(outageMs, MAX_STREAM_SILENCE_MS)
  if (Object.values(probes).every(isCutOff))
    return { code: 'primaryUnreachable', text: `Holdfast cannot reach any site of ${group}`, detail, command: check }
  if (isStreaming && isCutOff({ state })) {
    const text = `Holdfast cannot reach ${lost}, the primary of ${group}, but ${standby} still streams from it`
    return {
      code: 'primaryUnreachable',
      text,
      detail: `${detail}. Clients may be unaffected, so repair the connection first`,
      command: check,
    }
  }
  // The loss cannot be measured without the primary. The plan shows the approver the known facts about the loss.
  const failover = standby
    ? `holdfast failover ${group} --accept-loss --reason '${lost} is ${state}' --to ${standby}`
    : check
  const command = openSwitch === undefined ? failover : `holdfast run show ${quoteShellArg(openSwitch)}`
  return { code: 'noPrimary', text: `${group} has no primary`, detail, command }
}
