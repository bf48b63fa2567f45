/**
 * Turns a fenced site into a streaming standby: by rejoining after a clean switchover, or by exporting its lost writes and rebuilding it.
 */
import type { FailoverPlan, LostWrites, StandbyReport } from '../../src/contract/failover.ts'
import { workflowFailure, rootFailure } from '../lib/failure.ts'
import { activitiesOnHost } from '../lib/activities.ts'
import type { StepRunner } from './step-runner.ts'
import type { ProgressReporter } from '../lib/run.ts'

/** Uses a 12-hour timeout, because these activities may copy a whole data directory. */
const longActivitiesOnHost = (host: string) => activitiesOnHost(host, { close: '12h' })

/** The report for a site without lost writes. */
export const NO_LOST_WRITES: LostWrites = { known: true, transactions: 0, tables: [], exported: [], bytes: 0 }

interface RebuildSiteOptions {
  view: ProgressReporter
  run: StepRunner
  /** True if all data of the site came from the primary. Nothing is exported, and the old data is not kept. */
  worthless?: boolean
}

type LostWritesExport = Pick<StandbyReport, 'lost'> & { whole: boolean }

/** Exports the writes that exist only on this site. If the export is incomplete, an operator decides before the site changes. */
async function runLostWritesExport(
  { group, epoch, from: primary, to: site, toHost }: FailoverPlan,
  run: StepRunner,
): Promise<LostWritesExport> {
  let found: LostWrites | undefined
  const exported = await run<LostWrites>({
    name: 'exportLostWrites',
    lostWhenSkipped: 'some writes that only the old primary has were not exported; its old data is kept',
    act: async () => {
      found = undefined
      found = await longActivitiesOnHost(toHost).exportLostWrites.executeWithOptions({ summary: site }, [{ group, site, primary, epoch }])
      requireCompleteExport(site, found)
      return found
    },
    say: (r) => `${r.transactions} transactions`,
  })
  const skipped = { known: false, why: 'skipped by an operator', transactions: 0, tables: [], exported: [], bytes: 0 }
  return { lost: exported ?? found ?? skipped, whole: exported !== undefined }
}

function requireCompleteExport(site: string, { known, why, transactions, warnings = [] }: LostWrites): void {
  const next =
    'repair what the message names, then run: holdfast run retry-step <run> <step> --reason <text>; or continue without it, and keep the old data: holdfast run skip-step <run> <step> --reason <text>'
  if (!known)
    throw workflowFailure('SOURCE_UNFIT', `Holdfast cannot tell which writes exist only on ${site}: ${why}`, { object: site, next })
  if (warnings.length === 0) return
  const what = `Cannot export all of the ${transactions} transactions that exist only on ${site}`
  throw workflowFailure('SOURCE_UNFIT', `${what}: ${warnings.join('; ')}`, { object: site, next, details: { warnings } })
}

/** Rebuilds the plan's `to` site as a standby of its `from` site. Uses a rewind, and falls back to a new clone if the rewind fails. */
export async function rebuildSite(
  plan: FailoverPlan,
  { view, run, worthless }: RebuildSiteOptions,
): Promise<Pick<StandbyReport, 'methodReason' | 'lost' | 'kept'> & { method: 'rewind' | 'reclone' }> {
  const { group, epoch, from: primary, fromHost, to: site, toHost } = plan
  const input = { group, site, primary, epoch, ...(worthless && { worthless }) }
  view.phase('export')
  const { lost, whole } = worthless ? { lost: NO_LOST_WRITES, whole: true } : await runLostWritesExport(plan, run)
  view.phase('rebuild')
  let method: 'rewind' | 'reclone' = 'rewind'
  let methodReason: string | undefined
  let rebuilt: { kept?: string } | undefined
  await run({
    name: 'rebuildStandby',
    act: async () => {
      try {
        rebuilt = await longActivitiesOnHost(toHost).rewindOldPrimary.executeWithOptions({ summary: site }, [input])
      } catch (error) {
        const { code, message } = rootFailure(error)
        if (code !== 'REWIND_FAILED') throw error
        method = 'reclone'
        methodReason = message
        rebuilt = await longActivitiesOnHost(toHost).recloneOldPrimary.executeWithOptions({ summary: site }, [input])
      }
    },
    say: () => method,
  })
  await run({
    name: `awaitStreaming ${site}`,
    act: () => longActivitiesOnHost(fromHost).awaitStreaming.executeWithOptions({ summary: site }, [{ group, site, primary, epoch }]),
  })
  // Deletes the old data as soon as the site streams. If a later step ended the run first, the leftover would block the next rebuild.
  const kept = whole ? await removeOldData(plan, run) : rebuilt?.kept
  return { method, ...(methodReason !== undefined && { methodReason }), lost, ...(kept !== undefined && { kept }) }
}

/** Deletes the old data of a rebuilt site. Returns its directory if it is kept because the export was incomplete. */
export async function removeOldData({ group, to: site, toHost }: FailoverPlan, run: StepRunner): Promise<string | undefined> {
  const left = await run<{ kept?: string }>({
    name: 'removeKept',
    lostWhenSkipped: 'the copy of the old data was not deleted: it takes space, and the next failback needs it to be gone',
    act: () => longActivitiesOnHost(toHost).removeKept.executeWithOptions({ summary: site }, [{ group, site }]),
    say: (r) => (r?.kept === undefined ? 'removed' : `${r.kept} is kept, because not all of it was exported`),
  })
  return left?.kept
}

export interface RejoinOptions {
  plan: FailoverPlan
  run: StepRunner
  view: ProgressReporter
}

/** Makes the demoted site a standby after a clean switchover, which needs no rewind. Returns true once it streams. */
export async function rejoinAsStandby({ plan, run, view }: RejoinOptions): Promise<boolean> {
  const { group, from: site, fromHost: host, to: primary, toHost: primaryHost, epoch } = plan
  view.phase('rejoin')
  const standbyActivities = activitiesOnHost(host, { close: '10m' })
  const primaryActivities = activitiesOnHost(primaryHost, { close: '10m' })
  const lostWhenSkipped = 'the failover group has no standby'
  await run({
    name: `rejoin ${site}`,
    lostWhenSkipped,
    act: () => standbyActivities.rejoinStandby.executeWithOptions({ summary: site }, [{ group, site, primary, epoch }]),
  })
  const streaming = await run<{ streaming: boolean; slot: string }>({
    name: `awaitStreaming ${site}`,
    lostWhenSkipped,
    act: () => primaryActivities.awaitStreaming.executeWithOptions({ summary: site }, [{ group, site, primary, epoch }]),
    say: (r) => `slot ${r.slot}`,
  })
  return streaming?.streaming ?? false
}
