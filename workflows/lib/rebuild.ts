/**
 * Turns a fenced site into a streaming standby: by rejoining after a clean switchover, or by exporting its lost writes and rebuilding it.
 */
import type { LostWrites, PairPlan, StandbyReport } from '../../src/contract/failover.ts'
import { failure, rootFailure } from './failure.ts'
import { stepsOn } from './hosts.ts'
import type { StepRunner } from './steps.ts'
import type { View } from './view.ts'

/** Uses a 12-hour timeout, because these activities may copy a whole data directory. */
const hours = (host: string) => stepsOn(host, { close: '12h' })

/** The report for a site without lost writes. */
export const NOTHING: LostWrites = { known: true, transactions: 0, tables: [], exported: [], bytes: 0 }

interface How {
  view: View
  run: StepRunner
  /** True if all data of the site came from the primary. Nothing is exported, and the old data is not kept. */
  worthless?: boolean
}

type Export = Pick<StandbyReport, 'lost'> & { whole: boolean }

/** Exports the writes that exist only on this site. If the export is incomplete, an operator decides before the site changes. */
async function exportLost({ group, epoch, from: primary, to: site, toHost }: PairPlan, run: StepRunner): Promise<Export> {
  let found: LostWrites | undefined
  const exported = await run<LostWrites>({
    name: 'exportLostWrites',
    lostWhenSkipped: 'some writes that only the old primary has were not exported; its old data is kept',
    act: async () => {
      found = undefined
      found = await hours(toHost).exportLostWrites.executeWithOptions({ summary: site }, [{ group, site, primary, epoch }])
      requireWhole(site, found)
      return found
    },
    say: (r) => `${r.transactions} transactions`,
  })
  const skipped = { known: false, why: 'skipped by an operator', transactions: 0, tables: [], exported: [], bytes: 0 }
  return { lost: exported ?? found ?? skipped, whole: exported !== undefined }
}

function requireWhole(site: string, { known, why, transactions, warnings = [] }: LostWrites): void {
  const next =
    'repair what the message names, then run: holdfast retry-step <run> <step> --reason <text>; or continue without it, and keep the old data: holdfast skip-step <run> <step> --reason <text>'
  if (!known) throw failure('SOURCE_UNFIT', `Holdfast cannot tell which writes exist only on ${site}: ${why}`, { object: site, next })
  if (warnings.length === 0) return
  const what = `Cannot export all of the ${transactions} transactions that exist only on ${site}`
  throw failure('SOURCE_UNFIT', `${what}: ${warnings.join('; ')}`, { object: site, next, details: { warnings } })
}

/** Rebuilds the plan's `to` site as a standby of its `from` site. Uses a rewind, and falls back to a new clone if the rewind fails. */
export async function rebuildSide(
  survey: PairPlan,
  { view, run, worthless }: How,
): Promise<Pick<StandbyReport, 'methodReason' | 'lost' | 'kept'> & { method: 'rewind' | 'reclone' }> {
  const { group, epoch, from: primary, fromHost, to: site, toHost } = survey
  const input = { group, site, primary, epoch, ...(worthless && { worthless }) }
  view.phase('export')
  const { lost, whole } = worthless ? { lost: NOTHING, whole: true } : await exportLost(survey, run)
  view.phase('rebuild')
  let method: 'rewind' | 'reclone' = 'rewind'
  let methodReason: string | undefined
  let made: { kept?: string } | undefined
  await run({
    name: 'rebuildStandby',
    act: async () => {
      try {
        made = await hours(toHost).rewindOldPrimary.executeWithOptions({ summary: site }, [input])
      } catch (error) {
        const { code, message } = rootFailure(error)
        if (code !== 'REWIND_FAILED') throw error
        method = 'reclone'
        methodReason = message
        made = await hours(toHost).recloneOldPrimary.executeWithOptions({ summary: site }, [input])
      }
    },
    say: () => method,
  })
  await run({
    name: `awaitStreaming ${site}`,
    act: () => hours(fromHost).awaitStreaming.executeWithOptions({ summary: site }, [{ group, site, primary, epoch }]),
  })
  // Deletes the old data as soon as the site streams. If a later step ended the run first, the leftover would block the next rebuild.
  const kept = whole ? await removeKept(survey, run) : made?.kept
  return { method, ...(methodReason !== undefined && { methodReason }), lost, ...(kept !== undefined && { kept }) }
}

/** Deletes the old data of a rebuilt site. Returns its directory if it is kept because the export was incomplete. */
export async function removeKept({ group, to: site, toHost }: PairPlan, run: StepRunner): Promise<string | undefined> {
  const left = await run<{ kept?: string }>({
    name: 'removeKept',
    lostWhenSkipped: 'the copy of the old data was not deleted: it takes space, and the next failback needs it to be gone',
    act: () => hours(toHost).removeKept.executeWithOptions({ summary: site }, [{ group, site }]),
    say: (r) => (r?.kept === undefined ? 'removed' : `${r.kept} is kept, because not all of it was exported`),
  })
  return left?.kept
}
