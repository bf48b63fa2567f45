/** The workflow that recovers a source to a point in time on a new instance. */
import { type ActivityInterfaceFor, proxyActivities, workflowInfo } from '@temporalio/workflow'
import type { BackupActivities } from '../activities/backup.ts'
import type { Base } from '../activities/find-base.ts'
import type { ProofActivities } from '../activities/proof.ts'
import type { RecoverActivities } from '../activities/recover.ts'
import type { PitrInput } from '../src/contract/inputs.ts'
import type { Ended } from '../src/contract/messages.ts'
import type { RecoveryReport } from '../src/contract/results.ts'
import { parseInput } from './lib/failure.ts'
import { withLocks } from './lib/lock.ts'
import { cleanupOf, control, dataOn, undoOn } from './lib/options.ts'
import { type Place, wherever } from './lib/places.ts'
import { recorded } from './lib/record.ts'
import { createSaga, type Saga, undoing } from './lib/saga.ts'
import { requireReadable, whenReadable } from './lib/thaw.ts'
import { createView, type View } from './lib/view.ts'

const { resolveSource } = proxyActivities<BackupActivities>(control)

/**
 * Restores a base backup to a new instance and replays WAL up to the target. The report shows where replay stopped, and the commands that
 * copy tables back.
 */
export async function pointInTimeRecovery(given: PitrInput): Promise<RecoveryReport & Ended> {
  const input = parseInput('pointInTimeRecovery', given)
  const { source } = input
  const view = createView({ source, kind: 'pitr' })
  const saga = createSaga((name) => view.step(name, 'undone'))
  view.phase('recover')
  return recorded(
    view,
    { workflow: 'pointInTimeRecovery', source },
    () =>
      whenReadable(view, () =>
        withLocks([`points/${source}`], { work: 'restore', wait: true, what: `point-in-time recovery of ${source}`, view }, () =>
          undoing(saga, () => recover(input, view, saga)),
        ),
      ),
    ({ warnings = [] }) => (warnings.length > 0 ? 'degraded' : 'success'),
  )
}

type Input = ReturnType<typeof parseInput<'pointInTimeRecovery'>>
type Origin = Place & { base: Base }
type Steps = ActivityInterfaceFor<RecoverActivities & ProofActivities>

async function recover(input: Input, view: View, saga: Saga): Promise<RecoveryReport> {
  const { source, target } = input
  const { host } = await resolveSource({ source, repositoryOnly: true })
  const heavy = proxyActivities<RecoverActivities & ProofActivities>(dataOn(host, 'restore'))
  const undo = proxyActivities<RecoverActivities>(cleanupOf(undoOn(host)))
  const { workflowId, runId } = workflowInfo()
  const run = async (instance: string, origin: Origin) => {
    saga.undoBy('discardInstance', () => undo.discardInstance({ source, instance }))
    view.step('recoverToPoint', 'running', JSON.stringify(target))
    const recovered = await heavy.recoverToPoint.executeWithOptions({ summary: JSON.stringify(target) }, [
      { ...input, ...origin, instance, workflowId, runId },
    ])
    view.step('recoverToPoint', 'done', `stopped at ${stopOf(recovered.stoppedAt)}`)
    return recovered
  }
  return fromPlaces(input, heavy, `pitr-${runId.slice(-12)}`, run)
}

/** Selects the base backup, and runs the recovery from the first repository that has it intact. */
async function fromPlaces(
  input: Input,
  heavy: Steps,
  instance: string,
  run: (instance: string, origin: Origin) => Promise<RecoveryReport>,
): Promise<RecoveryReport> {
  const { source, target, repository: named } = input
  const found = await heavy.planRecovery.executeWithOptions({ summary: JSON.stringify(target) }, [
    { source, target, ...(named !== undefined && { repository: named }) },
  ])
  const { repository, instead, archived, ...base } = found
  const first: Place = repository === undefined ? {} : { repository }
  if (archived !== undefined) await requireReadable({ source, id: base.id, ...first, archived }, true)
  let looks = 0
  const { result, place, warnings } = await wherever(
    { source, id: base.id, place: first, fixed: named !== undefined },
    // Uses a new instance name per repository, so that a stale attempt cannot delete the new instance.
    (at) => run(`${instance}${looks++ || ''}`, { base, ...at }),
  )
  const said = [...(instead === undefined ? [] : [instead]), ...warnings, ...(result.warnings ?? [])]
  return { ...result, ...place, warnings: said }
}

const stopOf = ({ time, lsn, sequence }: RecoveryReport['stoppedAt']) => (sequence === undefined ? (time ?? lsn) : `event ${sequence}`)
