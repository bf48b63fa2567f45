/** The workflow that restores a recovery point to a new instance or in place. */
import { type ActivityInterfaceFor, isCancellation, proxyActivities, workflowInfo } from '@temporalio/workflow'
import type { BackupActivities, Resolved } from '../activities/backup.ts'
import type { ProofActivities } from '../activities/proof.ts'
import type { RecoverActivities } from '../activities/recover.ts'
import type { RestoreActivities } from '../activities/restore.ts'
import type { RestoreChoice, RestoreInput } from '../src/contract/inputs.ts'
import type { Ended } from '../src/contract/messages.ts'
import type { RestoreReport } from '../src/contract/results.ts'
import { restoreInPlace } from '../src/core/commands.ts'
import { ERRORS, type ErrorCode } from '../src/core/errors.ts'
import { runChild } from './lib/child.ts'
import { confirmedBy, failure, parseInput, partsOf } from './lib/failure.ts'
import { withLocks } from './lib/lock.ts'
import { cleanupOf, control, dataOn, undoOn } from './lib/options.ts'
import { type Place, wherever } from './lib/places.ts'
import { recorded, warnIfNotRecorded } from './lib/record.ts'
import { lookAtOther } from './lib/other-side.ts'
import { createSaga, type Saga, undoing } from './lib/saga.ts'
import { askAfterwards, rebuildProjections, stopApplications } from './lib/surroundings.ts'
import { requireReadable, whenReadable } from './lib/thaw.ts'
import { createView, type View } from './lib/view.ts'

const { resolveSource } = proxyActivities<BackupActivities>(control)
const { resolvePoint } = proxyActivities<ProofActivities>(control)

/**
 * Checks a recovery point and restores it. A restore in place stops the dependent applications, takes a safety backup, stages the data and
 * commits it. A failure before the commit is rolled back.
 *
 * @throws CONFIRM_MISMATCH if a restore in place is not confirmed with the fingerprint of the live system.
 * @throws INTEGRITY if no repository has the recovery point intact.
 */
export async function restore(given: RestoreInput): Promise<RestoreReport & Ended> {
  const input = parseInput('restore', given)
  const { source, target, requestedBy } = input
  const view = createView({ source, kind: `restore ${target}` })
  // A restore in place also locks the source, which blocks concurrent backups.
  const resources = [`points/${source}`, ...(target === 'live' ? [`source/${source}`] : [])]
  const locking = { work: 'restore', wait: true, what: `restore of ${source}`, view } as const
  const saga = createSaga((name) => view.step(name, 'undone'))
  return recorded(
    view,
    { workflow: 'restore', source, requestedBy },
    () =>
      whenReadable(view, (pinned) =>
        withLocks(resources, locking, async () => {
          const placed = await resolveSource({ source, repositoryOnly: target === 'beside', ...(target === 'live' && { live: true }) })
          const act = () =>
            undoing(saga, () => bringBack(pinned ? { ...input, recoveryPoint: pinned.id } : input, placed, view, saga)).catch((error) => {
              throw confirmedBy(error, (asked) => restoreInPlace({ ...input, ...asked }))
            })
          return placed.pair === undefined ? act() : withLocks([`group/${placed.pair}`], locking, act)
        }),
      ),
    ({ warnings }) => (warnings === undefined ? 'success' : 'degraded'),
  )
}

async function bringBack(
  input: ReturnType<typeof parseInput<'restore'>>,
  { host, pair }: Resolved,
  view: View,
  saga: Saga,
): Promise<RestoreReport> {
  const { source, target, confirm } = input
  const choice = choiceOf(input)
  const heavy = proxyActivities<RestoreActivities & ProofActivities>(dataOn(host, 'restore'))
  const undo = proxyActivities<RestoreActivities & RecoverActivities>(cleanupOf(undoOn(host)))
  const { id, place: first, ready, warnings } = await findPoint(input, heavy, view)
  const other = pair === undefined ? undefined : await lookAtOther({ group: pair, host, view, saga })
  const around = ready.around ?? { applications: [], projections: [] }
  // Applications stop before the safety backup, so that it contains their last writes.
  const applications = await stopApplications(around, saga, view)
  const safety = target === 'live' && input.safetyBackup ? await safetyBackup(input, id, view) : undefined
  view.phase('restore')
  const wanted = { source, id, target, ...choice }
  const { result, place, instance, elsewhere } = await stage(wanted, first, input.repository !== undefined, { heavy, undo, saga })
  warnings.push(...elsewhere, ...(result.warnings ?? []))
  const restored = { ...result, ...place, ...(warnings.length > 0 && { warnings }) }
  if (target === 'beside') return restored
  await other?.fence()
  view.phase('swap')
  const swapped = await heavy.swapIn.executeWithOptions({ summary: ready.fingerprint }, [
    { source, id, instance, confirm: confirm ?? '', ...(restored.oid !== undefined && { oid: restored.oid }), ...place, ...choice },
  ])
  other?.swapped()
  if (ready.around) view.phase('applications')
  const started = [...(await applications.start()), ...(await rebuildProjections(around, view))]
  const asked = await askAfterwards(ready.afterwards ?? [], view, (name) =>
    heavy.askAfterwards.executeWithOptions({ summary: name }, [{ source, name }]),
  )
  const standby = (await other?.follow(input.requestedBy)) ?? { notes: [], warnings: [] }
  const said = [...warnings, ...(swapped.warnings ?? []), ...started, ...asked, ...standby.warnings]
  const notes = [...(swapped.notes ?? []), ...standby.notes]
  return {
    ...restored,
    ...swapped,
    ...(notes.length > 0 && { notes }),
    ...(said.length > 0 && { warnings: said }),
    ...(safety !== undefined && { safetyBackup: safety }),
  }
}

interface Wanted {
  source: string
  id: string
  target: RestoreInput['target']
  choice?: RestoreChoice
}

interface Staging {
  heavy: ActivityInterfaceFor<Pick<RestoreActivities, 'restoreAside'>>
  undo: ActivityInterfaceFor<Pick<RestoreActivities, 'removeAside'> & Pick<RecoverActivities, 'discardInstance'>>
  saga: Saga
}

/**
 * Restores to a new instance or a staging area, from the first repository that has the recovery point intact. This reads all data and
 * compares its digests, so damage is found before live data is replaced.
 */
async function stage(wanted: Wanted, first: Place, fixed: boolean, { heavy, undo, saga }: Staging) {
  const { source, id, target, choice } = wanted
  const name = `restore-${workflowInfo().runId.slice(-12)}`
  let made: Place & { instance: string } = { ...first, instance: name }
  const remove = () =>
    target === 'live'
      ? undo.removeAside({ source, id, ...made, ...(choice && { choice }) })
      : undo.discardInstance({ source, instance: made.instance })
  saga.undoBy(target === 'live' ? 'removeAside' : 'discardInstance', remove)
  let tries = 0
  const { result, place, warnings } = await wherever({ source, id, place: first, fixed }, async (at) => {
    if (tries > 0) {
      // Cleans up through the new repository, because the failed one may be unable to provide the manifest.
      made = { ...at, instance: made.instance }
      await remove()
    }
    // Uses a new instance name per repository, so that a stale attempt cannot delete the new instance.
    made = { ...at, instance: `${name}${tries++ || ''}` }
    return heavy.restoreAside.executeWithOptions({ summary: `${id} ${target}` }, [{ ...wanted, ...made }])
  })
  return { result, place, instance: made.instance, elsewhere: warnings }
}

type Heavy = Pick<RestoreActivities, 'checkRestore'> & Pick<ProofActivities, 'proveRestore'>

interface Chosen {
  id: string
  place: Place
  ready: Awaited<ReturnType<Heavy['checkRestore']>>
  warnings: string[]
}

/** Selects the recovery point and a repository in which the restore's checks pass and all objects have the right size and checksum. */
async function findPoint(input: ReturnType<typeof parseInput<'restore'>>, heavy: ActivityInterfaceFor<Heavy>, view: View): Promise<Chosen> {
  const { source, target, confirm } = input
  const named: Place = input.repository === undefined ? {} : { repository: input.repository }
  const {
    id,
    warnings = [],
    repository,
    instead,
    archived,
  } = await resolvePoint({ source, recoveryPoint: input.recoveryPoint, sound: true, ...named })
  if (archived !== undefined) await requireReadable({ source, id, ...(repository !== undefined && { repository }), archived }, true)
  const { workflowId, runId } = workflowInfo()
  const at = { source, id, fixed: input.repository !== undefined }
  view.phase('check')
  const checked = await wherever({ ...at, place: repository === undefined ? {} : { repository } }, (place) =>
    heavy.checkRestore.executeWithOptions({ summary: id }, [
      { source, id, target, ...(confirm !== undefined && { confirm }), ...place, ...choiceOf(input) },
    ]),
  )
  view.phase('verify')
  const listed = await wherever(
    { ...at, place: checked.place },
    (place) =>
      heavy.proveRestore.executeWithOptions({ summary: `${id} list` }, [
        { source, id, depth: 'list', keep: false, workflowId, runId, ...place },
      ]),
    ({ ok, failures }) => (ok ? undefined : failures.join('; ')),
  )
  if (!listed.result.ok) throw failure('INTEGRITY', `Cannot restore ${id}: ${listed.result.failures.join('; ')}`, { object: id })
  const said = [
    ...(instead === undefined ? [] : [instead]),
    ...warnings,
    ...checked.warnings,
    ...listed.warnings,
    ...warnIfNotRecorded(listed.result),
  ]
  const { notRecorded } = listed.result
  // The safety backup goes to the same repository as that record. Refusing here keeps the dependent applications running.
  if (notRecorded && listed.place.repository === undefined && target === 'live' && input.safetyBackup)
    throw safetyBackupFailed(input, id, notRecorded)
  return { id, place: listed.place, ready: checked.result, warnings: said }
}

/** Collects the restore options from the input. Omits `choice` if none is set. */
function choiceOf({ parts, tables, into, mode, to, toSequence }: RestoreInput): { choice?: RestoreChoice } {
  const choice = {
    ...(parts && { parts }),
    ...(tables && { tables }),
    ...(into !== undefined && { into }),
    ...(mode && { mode }),
    ...(to !== undefined && { to }),
    ...(toSequence !== undefined && { toSequence }),
  }
  return Object.keys(choice).length > 0 ? { choice } : {}
}

/** Backs up the live data that is about to be replaced, and returns the id of that recovery point. */
async function safetyBackup(input: ReturnType<typeof parseInput<'restore'>>, id: string, view: View): Promise<string> {
  const { source, requestedBy } = input
  view.phase('safety backup')
  try {
    const description = `before the restore of ${id} by ${requestedBy}`
    return (await runChild('backup', 'safety', { source, kind: 'pre_restore', description })).id
  } catch (error) {
    throw isCancellation(error) ? error : safetyBackupFailed(input, id, partsOf(error))
  }
}

/** Keeps the code of the cause, and offers the same restore without a safety backup. */
function safetyBackupFailed(
  input: ReturnType<typeof parseInput<'restore'>>,
  id: string,
  cause: { code: string; message: string; next?: string | undefined },
): Error {
  const code = cause.code in ERRORS ? (cause.code as ErrorCode) : 'PROCESS_FAILED'
  const command = restoreInPlace({ ...input, recoveryPoint: id, safetyBackup: false })
  return failure(
    code,
    `Cannot restore ${input.source} in place, and nothing was replaced: the safety backup cannot be taken: ${cause.message}`,
    {
      object: input.source,
      next: `${cause.next ?? 'fix that, then start the restore again'}. To restore without a backup of the live data: ${command}`,
    },
  )
}
