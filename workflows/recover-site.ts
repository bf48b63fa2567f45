/** The workflow that restores a whole recovery set after a total loss. */
import { isCancellation, proxyActivities } from '@temporalio/workflow'
import type { SetActivities } from '../activities/backup/sets.ts'
import type { RecoverSiteInput } from '../src/contract/inputs.ts'
import type { RunCompletion } from '../src/contract/messages.ts'
import type { RecoveredMember, RestoreReport, SiteRecoveryResult } from '../src/contract/results.ts'
import { NEW_INSTANCE_FINGERPRINT, type SetMember, type SetRecord } from '../src/core/sets.ts'
import { runChild } from './lib/child.ts'
import { workflowFailure, parseInput, rootFailure, explainMissingWorker } from './lib/failure.ts'
import { withLocks } from './lib/lock.ts'
import { CONTROL_OPTIONS, dataOptions } from './lib/activities.ts'
import { withAuditRecord } from './lib/audit.ts'
import { createProgressReporter, type ProgressReporter } from './lib/run.ts'

/** Warns against a new backup of the set: it would become the newest set, although the restored systems may be incomplete. */
const INCOMPLETE_SET_HINT =
  'repair the source that the message names, then restore only that one: docs/total-loss.md; do not back up the set before that'

const controlActivities = proxyActivities<SetActivities>(CONTROL_OPTIONS)

/**
 * Restores all members of a recovery set in dependency order. Needs only the configuration, the keys and the repositories.
 *
 * @throws CONFIRM_MISMATCH until `confirm` matches the digest of the target systems.
 * @throws SET_INCOMPLETE if a required member could not be restored.
 */
export async function recoverSite(given: RecoverSiteInput): Promise<SiteRecoveryResult & RunCompletion> {
  const input = parseInput('recoverSite', given)
  const { set, requestedBy } = input
  const view = createProgressReporter({ group: set, kind: 'recoverSite' })
  return withAuditRecord(
    view,
    { workflow: 'recoverSite', requestedBy },
    () =>
      withLocks([`set/${set}`], { work: 'restore', wait: true, what: `recovery of the set ${set}`, view }, () =>
        recoverMembers(input, view),
      ),
    ({ warnings }) => (warnings.length > 0 ? 'degraded' : 'success'),
  )
}

async function recoverMembers(input: ReturnType<typeof parseInput<'recoverSite'>>, view: ProgressReporter): Promise<SiteRecoveryResult> {
  const started = Date.now()
  const { set, recoverySet, confirm, requestedBy } = input
  view.phase('check')
  const { unread = [], ...record } = await controlActivities.findSet({ set, ...(recoverySet !== undefined && { recoverySet }) })
  const plan = await controlActivities.planSet({ set, restored: true })
  const targets = await readTargetFingerprints(record, new Map(plan.members.map(({ name, host }) => [name, host])))
  const { digest } = await controlActivities.computeConfirmationDigest({ recoverySet: record.id, targets })
  if (confirm !== digest) {
    const targetList = targets.map(({ source, fingerprint }) => `${source}: ${fingerprint}`).join('; ')
    throw workflowFailure(
      'CONFIRM_MISMATCH',
      [`Restoring ${record.id} replaces ${targetList}, which needs a confirmation`, ...unread].join('; '),
      {
        object: digest,
        next: `if these are the systems to restore: holdfast set restore ${set} ${record.id} --confirm ${digest}`,
        details: { fingerprint: digest, targets },
      },
    )
  }
  view.phase('restore')
  const members: RecoveredMember[] = []
  for (const member of record.members) {
    const target = targets.find(({ source }) => source === member.source)
    const to = plan.members.find(({ name }) => name === member.source)?.to
    const how = { confirm: target?.fingerprint, requestedBy, ...(to !== undefined && { to }) }
    members.push(await restoreMember(member, members, how, view))
  }
  const lost = members.filter(({ problem }) => problem !== undefined)
  const problems = lost.map(({ source, problem }) => `${source} was not restored: ${problem}`)
  const required = (source: string) => record.members.find((one) => one.source === source)?.required === true
  if (lost.some(({ source }) => required(source)))
    throw workflowFailure('SET_INCOMPLETE', [...problems, ...unread].join('; '), {
      object: record.id,
      next: INCOMPLETE_SET_HINT,
      details: { members },
    })
  const warnings = [
    ...unread,
    ...problems,
    ...members.flatMap(({ source, warnings: own }) => own.map((warning) => `${source}: ${warning}`)),
  ]
  return { set, recoverySet: record.id, members, seconds: (Date.now() - started) / 1000, warnings }
}

type MemberTarget = { source: string; fingerprint: string }

/** Reads the fingerprint of each target system, which also detects unreachable systems before anything changes. */
async function readTargetFingerprints(record: SetRecord, hosts: ReadonlyMap<string, string | undefined>): Promise<MemberTarget[]> {
  const backedUp = record.members.filter(({ id }) => id !== undefined)
  return Promise.all(
    backedUp.map(async ({ source }) => {
      const host = hosts.get(source)
      const { fingerprintOf } = proxyActivities<SetActivities>(dataOptions(host, 'restore'))
      const request = fingerprintOf.executeWithOptions({ summary: source }, [{ source }]).catch((error: unknown) => {
        throw explainMissingWorker(error, source, host)
      })
      return { source, fingerprint: await request }
    }),
  )
}

/** Returns the warning for a member on a new instance, which stays isolated until an operator makes it the primary. */
const describeNewInstance = ({ instance, host, connection }: RestoreReport): string =>
  `restored to the new instance ${instance}${host === undefined ? '' : ` on ${host}`} (${connection}). Make it the new primary by hand: docs/total-loss.md`

/** Restores one member. Skips it if it has no recovery point, or if a member that it depends on was not restored. */
async function restoreMember(
  { source, id, after, problem }: SetMember,
  before: readonly RecoveredMember[],
  { confirm, requestedBy, ...how }: { confirm: string | undefined; requestedBy: string; to?: string },
  view: ProgressReporter,
): Promise<RecoveredMember> {
  const started = Date.now()
  const missing = after.find((name) => before.find((one) => one.source === name)?.problem !== undefined)
  if (id === undefined || missing !== undefined) {
    const why =
      missing === undefined
        ? `the set has no recovery point of it: ${problem ?? 'not taken'}`
        : `it needs ${missing}, which was not restored`
    view.step(source, 'skipped', why)
    return { source, seconds: 0, warnings: [], problem: why }
  }
  view.step(source, 'running', id)
  // No safety backup is needed: the target systems are new, and the operator has confirmed their fingerprints.
  const inPlaceOptions = confirm === NEW_INSTANCE_FINGERPRINT ? {} : { target: 'in-place', safetyBackup: false, confirm, ...how }
  try {
    const restored = await runChild('restore', source, { source, recoveryPoint: id, ...inPlaceOptions, requestedBy })
    view.step(source, 'done', id)
    const warnings = [...(restored.warnings ?? []), ...(confirm === NEW_INSTANCE_FINGERPRINT ? [describeNewInstance(restored)] : [])]
    return { source, recoveryPoint: id, seconds: (Date.now() - started) / 1000, warnings }
  } catch (error) {
    if (isCancellation(error)) throw error
    const { message } = rootFailure(error)
    view.step(source, 'failed', message)
    return { source, recoveryPoint: id, seconds: (Date.now() - started) / 1000, warnings: [], problem: message }
  }
}
