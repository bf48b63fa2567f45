/** Lets a switch continue, or roll back, with settings that were corrected in the configuration after its plan. */
import { applyChanges, describeChange, isStepChange, type TargetChange } from '../../src/contract/run-targets.ts'
import { siteWorker } from '../lib/activity-options.ts'
import { workflowFailure } from '../lib/failure.ts'
import { getTargets, setTargets, withTargets } from '../lib/run-context.ts'
import { verifyFenceAgain } from './fence-or-attest.ts'
import { listSiteHosts } from './patroni-nodes.ts'
import type { SwitchJob } from './step-runner.ts'

/**
 * Checks the corrected sites, waits for a new approval, verifies the fence again, and makes `changes` part of the run's
 * targets.
 *
 * @throws NOT_READY, FENCE_UNVERIFIED or REJECTED. The targets are then unchanged.
 */
export async function correctTarget(job: SwitchJob, changes: TargetChange[]): Promise<void> {
  const { run, operator, plan, requestedBy, reason } = job
  const [previous, previousPlan] = [getTargets() ?? {}, run.view.plan]
  const text = changes.map(describeChange)

  // Nobody is asked to approve a correction that cannot be used.
  await checkSites(job, changes)
  try {
    const action = `${operator.isRollingBack() ? 'Roll back' : 'Continue'} the switch of ${plan.group} from ${plan.from} to ${plan.to} with a corrected configuration`
    const preview = { action, loss: ['Nothing more than in the approved plan.'], notes: text }
    // Each request has its own hash, so that a late approval cannot apply to another correction.
    await operator.awaitApproval(
      { ...plan, hash: `${plan.hash}c${run.view.log.length}`, text: [...text, ...plan.text] },
      { requestedBy, reason, preview, refresh: async () => preview },
    )

    // The servers may have changed during the approval.
    await checkSites(job, changes)
    setTargets(applyChanges(previous, changes))
    if (!changes.every(isStepChange) && !operator.isRollingBack()) await verifyFenceAgain(job)
  } catch (error) {
    setTargets(previous)
    run.view.plan = previousPlan
    throw error
  }
  run.setStep(['note', 'correction'], 'done', text.join('; '))
}

/** Requires that each corrected site is the server that the run has inspected, or a standby that may replace it. */
async function checkSites(job: SwitchJob, changes: TargetChange[]): Promise<void> {
  const { run, operator, plan, mode } = job
  const { group, from, fromHost, to, toHost } = plan
  const refuse = (problem: string) => workflowFailure('NOT_READY', problem, { object: group })
  const targets = applyChanges(getTargets() ?? {}, changes)
  const identify = (site: string, host: string) =>
    siteWorker(host).identifySite(withTargets({ group, site }, targets), site)

  // A host and a data directory identify a server. Another standby is safe only before the point of no return, and only
  // if it must still prove that it has all WAL, as in a planned switch, or will not be promoted.
  const ofServers = changes.filter((change) => !isStepChange(change))
  const moved = ofServers.filter(
    ({ setting, before, after }) => !before || !after || !/\.(address|port)$/.test(setting),
  )
  const canReplaceStandby = !run.view.isIrreversible && (mode === 'planned' || operator.isRollingBack())
  const other = moved.find(({ setting }) => !canReplaceStandby || setting !== `sites.${to}.dataDir`)
  if (other) throw refuse(`${describeChange(other)}, but this run must keep the same server`)

  // The new address must lead to the server in the site's data directory. Only a fenced server may be silent.
  for (const [site, firstHost] of [[from, fromHost] as const, [to, toHost] as const]) {
    if (!ofServers.some(({ setting }) => setting.startsWith(`sites.${site}.`))) continue
    for (const host of listSiteHosts(plan, site, firstHost)) {
      const { address, dataDir, isLocal, running } = await identify(site, host)
      if (isLocal === false) throw refuse(`the server at ${address} does not run in ${dataDir} on ${host}`)
      if (isLocal === undefined && (running || site === to)) throw refuse(`${site} does not answer at ${address}`)
    }
  }

  if (moved.length === 0) return
  const [old, standby] = [await identify(from, fromHost), await identify(to, toHost)]
  if (standby.role !== 'standby' || standby.systemId === undefined || standby.systemId !== old.systemId)
    throw refuse(`the server in ${standby.dataDir} is not a standby of ${from}`)
}
