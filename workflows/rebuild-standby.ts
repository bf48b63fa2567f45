/** The workflow that rebuilds the standby site of a failover group. */
import { isCancellation, proxyActivities, workflowInfo } from '@temporalio/workflow'
import type { HostActivities } from '../activities/host.ts'
import type { PairActivities } from '../activities/pair.ts'
import type { PairPlan, StandbyReport } from '../src/contract/failover.ts'
import type { RebuildStandbyInput } from '../src/contract/inputs.ts'
import type { Ended } from '../src/contract/messages.ts'
import { failure, parseInput, rootFailure } from './lib/failure.ts'
import { stepsOn } from './lib/hosts.ts'
import { withLocks } from './lib/lock.ts'
import { planFor } from './lib/look.ts'
import { control } from './lib/options.ts'
import { NOTHING, rebuildSide, removeKept } from './lib/rebuild.ts'
import { recorded } from './lib/record.ts'
import { createSteering } from './lib/steering.ts'
import { createStepRunner, plainSteps, type StepRunner } from './lib/steps.ts'
import { createView, type View } from './lib/view.ts'

type Had = Awaited<ReturnType<HostActivities['lookAtRetired']>>['had']
const HAD: Record<Had, string> = { nothing: 'new data', standby: 'a standby', own: 'data that may exist nowhere else' }
/** Time within which a standby that was merely stopped resumes streaming. */
const BACK_MS = 30_000

const { describeGroup } = proxyActivities<PairActivities>(control)

/**
 * Makes the non-primary site a streaming standby, while the primary keeps serving clients. Use it after a restore in place, a lost disk,
 * missing WAL, or a failover to the configured primary site.
 */
export async function rebuildStandby(given: RebuildStandbyInput): Promise<StandbyReport & Ended> {
  const { group, requestedBy, streamed } = parseInput('rebuildStandby', given)
  const view = createView({ group, kind: 'rebuildStandby' })
  const lost: string[] = []
  // A child run never waits for an operator. Its parent reports the failure.
  const run = workflowInfo().parent ? plainSteps(view) : createStepRunner(view, createSteering(view), lost)
  return recorded(
    view,
    { workflow: 'rebuildStandby', group, requestedBy },
    async () => {
      const started = Date.now()
      const { sites } = await describeGroup({ group })
      const resource = `group/${group}`
      const what = `rebuild of the standby of ${group}`
      return withLocks([resource], { work: 'rebuild', wait: false, what }, async () => {
        view.phase('readiness')
        const survey = await planFor(group, sites, 'rebuild')
        const rebuilt = await rebuild(survey, { view, run, streamed })
        view.phase('ended')
        return { group, primary: survey.from, standby: survey.to, ...rebuilt, seconds: (Date.now() - started) / 1000 }
      })
    },
    ({ lost: writes }) => (lost.length > 0 || !writes.known ? 'degraded' : 'success'),
  )
}

type Rebuilt = Pick<StandbyReport, 'method' | 'methodReason' | 'lost' | 'kept'>

interface How {
  view: View
  run: StepRunner
  /** True if the site streamed until it was fenced, so all its data came from the primary. */
  streamed: boolean
}

async function rebuild(survey: PairPlan, { view, run, streamed }: How): Promise<Rebuilt> {
  const { group, to: site, toHost, findings } = survey
  const broken = findings.filter(({ ok }) => !ok)
  if (broken.length === 0) return nothingToDo(survey, run)
  const silent = broken.find(({ name }) => name === 'host answers')
  if (silent)
    throw failure('NOT_READY', `${group}: ${silent.detail}`, {
      object: site,
      next: `start a worker there: holdfast worker --roles host:${toHost}`,
    })
  view.phase('fence')
  await retire(survey, run)
  if (streamed) return rebuildSide(survey, { view, run, worthless: true })
  const had = await lookAt(survey, run)
  if (had === 'standby' && (await comesBack(survey, view))) return nothingToDo(survey, run)
  if (had === 'standby') await retire(survey, run)
  return rebuildSide(survey, { view, run, worthless: had !== 'own' })
}

const retire = ({ group, to: site, toHost, epoch }: PairPlan, run: StepRunner) =>
  run<void>({
    name: `fence ${site}`,
    act: () => stepsOn(toHost).retireStandby.executeWithOptions({ summary: `${site}, epoch ${epoch}` }, [{ group, site, epoch }]),
  })

/** Classifies the data of the fenced site. If an operator skips this step, assumes that the data exists nowhere else. */
async function lookAt({ group, from: primary, to: site, toHost }: PairPlan, run: StepRunner): Promise<Had> {
  const found = await run<{ had: Had }>({
    name: `check ${site}`,
    lostWhenSkipped: 'data that only this site has is exported if possible; otherwise its old data is kept',
    act: () => stepsOn(toHost).lookAtRetired.executeWithOptions({ summary: site }, [{ group, site, primary }]),
    say: ({ had }) => HAD[had],
  })
  return found?.had ?? 'own'
}

/** Starts the standby and returns true if it streams. This can save hours of copying. */
async function comesBack({ group, from: primary, fromHost, to: site, toHost, epoch }: PairPlan, view: View): Promise<boolean> {
  const step = `start ${site}`
  view.step(step, 'running')
  try {
    await stepsOn(toHost).unfence.executeWithOptions({ summary: site }, [{ group, site, epoch }])
    await stepsOn(fromHost, { close: '1m' }).awaitStreaming.executeWithOptions({ summary: site }, [
      { group, site, primary, epoch, timeoutMs: BACK_MS },
    ])
    view.step(step, 'done', 'it streams')
    return true
  } catch (error) {
    if (isCancellation(error)) throw error
    view.step(step, 'failed', rootFailure(error).message)
    return false
  }
}

/** Handles a healthy standby. Only deletes old data that an interrupted rebuild may have left. */
async function nothingToDo(survey: PairPlan, run: StepRunner): Promise<Rebuilt> {
  const kept = await removeKept(survey, run)
  return { method: 'none', lost: NOTHING, ...(kept !== undefined && { kept }) }
}
