/**
 * Judges synchronous replication from the facts of both sites: whether it works after a switch, and whether a crash
 * lost no commit.
 */
import type { FailoverMode, FailoverPlan, SiteFacts, SynchronousState } from '../../contract/failover.ts'
import { formatDuration } from '../../core/format.ts'
import { parseLsn } from '../../core/wal/lsns.ts'
import {
  isSatisfiedBy,
  listsStandby,
  listStreaming,
  parseStandbyNames,
} from '../../postgres/replication/standby-names.ts'

/** The sites of a plan. `from` is the primary, or was the primary until it failed. */
export interface SynchronousInput {
  group: string
  mode: FailoverMode
  from: string
  to: string
  facts: Record<string, SiteFacts>
}

/** The scheduled readiness check renews the evidence every 30 minutes. */
const MAX_EVIDENCE_AGE_SECONDS = 40 * 60

const quoteSetting = (names: string) => `synchronous_standby_names = '${names}'`

/**
 * Returns the synchronous part of a plan, or undefined if neither site has or recently had `synchronous_standby_names`.
 */
export function planSynchronous({ mode, from, to, facts }: SynchronousInput): FailoverPlan['synchronous'] {
  const primary = facts[from]?.synchronous
  const standby = facts[to]?.synchronous
  if (!primary?.names && !standby?.names && !facts[to]?.evidence?.primary.names) return undefined
  const state = mode === 'planned' || mode === 'unplanned' ? standby : primary
  return { names: state?.names ?? '', isLifted: state?.isLifted ?? false }
}

/** Returns the lines of a plan that tell approvers what happens to synchronous replication. */
export function describeSynchronousPlan(input: SynchronousInput): string[] {
  const { group, mode, from, to } = input
  const names = planSynchronous(input)?.names
  if (!names) return []
  if (mode === 'planned') return [`start ${from} as the synchronous standby of ${to}; commits wait until it streams`]
  if (mode !== 'unplanned') return []
  return [
    `lift ${quoteSetting(names)} on ${to}: no standby confirms its commits until ${from} streams again (holdfast standby rebuild ${group})`,
  ]
}

/** Checks that synchronous replication works now and after a switch. Returns no check for an asynchronous group. */
export function checkSynchronous(input: SynchronousInput): FailoverPlan['checks'] {
  const { mode, from, to, facts } = input
  const primary = facts[from]?.synchronous
  const standby = facts[to]?.synchronous
  if (!primary?.names && !standby?.names) return []
  const check = (id: string, name: string, problem: string | undefined, fine: string, blocking = false) => [
    { id, name, ok: problem === undefined, blocking, detail: problem ?? fine },
  ]
  const now = primary
    ? check(
        'synchronous',
        'synchronous replication',
        findPresentProblem(input, primary),
        describePresent(input, primary),
      )
    : []
  if (!standby) return now
  const id = 'synchronous-after-switch'
  const name = 'synchronous replication after a switch'
  if (!standby.names) {
    const problem = `${to} has no synchronous_standby_names, so a switch would end synchronous replication. Set it on ${to} to list ${from}`
    return [...now, ...check(id, name, problem, '')]
  }
  const fine = `${to} has ${quoteSetting(standby.names)}`
  // An unplanned failover lifts the setting, so its clients do not hang.
  return [...now, ...check(id, name, findProblemAfterSwitch(input, standby), fine, mode === 'planned')]
}

function findPresentProblem(
  { group, from, to }: SynchronousInput,
  { names, isLifted, standbys }: SynchronousState,
): string | undefined {
  if (names === '')
    return `${from} has no synchronous_standby_names, unlike ${to}, so a crash can lose commits. Set it on ${from} to list ${to}`
  const streaming = listStreaming(standbys)
  const isSatisfied = isSatisfiedBy(names, streaming)
  const found = streaming.length === 0 ? 'no standby streams' : `the standbys stream as ${streaming.join(', ')}`
  if (isLifted)
    return `${quoteSetting(names)} is lifted on ${from}, so a crash can lose commits${isSatisfied ? '' : `; ${found}`}. It is restored when ${to} streams under a listed name: holdfast standby rebuild ${group}`
  if (isSatisfied) return undefined
  const next = `To release them: holdfast standby rebuild ${group}. If the host of ${to} is lost, clear the setting on ${from} until then`
  return `commits on ${from} hang, because it has ${quoteSetting(names)} and ${found}. ${next}`
}

function describePresent({ from, to }: SynchronousInput, primary: SynchronousState): string {
  const gap = findUnconfirmedCommits(from, to, primary)
  return gap === undefined
    ? `${to} confirms every commit of ${from}`
    : `a failover after a crash may need --accept-loss, because ${gap}`
}

function findProblemAfterSwitch(
  { from, to, facts }: SynchronousInput,
  { names, standbys }: SynchronousState,
): string | undefined {
  const primary = facts[from]?.synchronous ?? facts[to]?.evidence?.primary
  const ownName = primary?.ownNames.find((name) => listsStandby(names, name)) ?? from
  // Further standbys of the primary are expected to follow it to the other site.
  const others = [...standbys, ...(primary?.standbys ?? [])]
    .filter(({ isOtherSite }) => !isOtherSite)
    .map(({ name }) => name)
  if (isSatisfiedBy(names, [ownName, ...others])) return undefined
  const reason = listsStandby(names, ownName)
    ? `needs ${parseStandbyNames(names).count} standbys, and fewer exist`
    : `does not list ${from}, which streams as ${(primary?.ownNames ?? [from]).join(' or ')}`
  return `commits on ${to} would hang: its ${quoteSetting(names)} ${reason}. On ${to}: alter system set ${quoteSetting(`ANY 1 ("${from}", "${to}")`)}; select pg_reload_conf()`
}

/** Returns the reason why the primary could acknowledge a commit without the other site, or undefined if it cannot. */
export function findUnconfirmedCommits(from: string, to: string, primary: SynchronousState): string | undefined {
  const { names, isLifted, standbys, exceptions, ownNames } = primary
  if (names === '') return `${from} has no synchronous_standby_names`
  if (isLifted) return `synchronous_standby_names is lifted on ${from}`
  if (exceptions.length > 0) return exceptions.join(', ')
  const standby = standbys.find(({ isOtherSite, isStreaming }) => isOtherSite && isStreaming)
  if (!standby || !listsStandby(names, standby.name)) return `${to} does not stream as a synchronous standby of ${from}`
  const { count, names: listed } = parseStandbyNames(names)
  // A listed standby that is not connected counts too, because it may connect at any time.
  const connected = standbys
    .filter((other) => other !== standby && listsStandby(names, other.name))
    .map(({ name }) => name.toLowerCase())
  const known = [...ownNames, standby.name, ...connected].map((name) => name.toLowerCase())
  const candidates = connected.length + listed.filter((name) => !known.includes(name)).length
  if (listed.includes('*') || candidates >= count)
    return `${quoteSetting(names)} lets other standbys confirm a commit in place of ${to}`
  return undefined
}

/**
 * Decides whether the standby has every commit that the failed primary acknowledged.
 *
 * @returns `isConfirmed`, and a text with the assumptions behind the confirmation, or the reason why it cannot be
 *   confirmed.
 */
export function assessCommitLoss(input: SynchronousInput, now = Date.now()): { isConfirmed: boolean; text: string } {
  const { group, from, to, facts } = input
  const refuse = (reason: string) => ({
    isConfirmed: false,
    text: `Holdfast cannot show that ${to} confirmed every commit: ${reason}`,
  })
  const { evidence, synchronous: standby } = facts[to] ?? {}
  if (!evidence || !standby)
    return refuse(`no readiness check has recorded the settings of ${from} (holdfast standby check ${group})`)
  const { at, primary, standbyStartedAt } = evidence
  const age = (now - Date.parse(at)) / 1000
  // Holdfast lifts the setting only after it has stopped the standby, so this also rules out every lift since the
  // check.
  if (standby.startedAt !== standbyStartedAt) return refuse(`${to} was restarted after the last readiness check`)
  if (age > MAX_EVIDENCE_AGE_SECONDS)
    return refuse(
      `the last readiness check is ${formatDuration(age)} old, and the limit is ${formatDuration(MAX_EVIDENCE_AGE_SECONDS)}`,
    )
  const gap = findUnconfirmedCommits(from, to, primary)
  if (gap !== undefined) return refuse(`at the last readiness check, ${gap}`)
  const present = facts[from]?.synchronous ?? facts[from]?.storedSynchronous
  if (present && (present.isLifted || present.names !== primary.names))
    return refuse(`synchronous_standby_names of ${from} has changed since the last readiness check`)
  // The standby has the present settings of roles and databases, because they are replicated.
  const [exception] = [...(present?.exceptions ?? []), ...standby.exceptions]
  if (exception !== undefined) return refuse(exception)
  if (parseLsn(standby.flushedLsn) < parseLsn(primary.flushedLsn))
    return refuse(`${to} has not received all WAL that ${from} had written at the last readiness check`)
  const assumptions = `no session lowered synchronous_commit, and the settings of ${from} were not changed after the check at ${at}`
  return { isConfirmed: true, text: `${to} had to confirm every commit of ${from}, provided that ${assumptions}` }
}
