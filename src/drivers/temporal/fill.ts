/** Makes in the live namespace what is missing, and says what an operator has to do now. */
import type { Manifest } from '../../core/records.ts'
import { until } from '../../process/wait.ts'
import type { Filling, Swapped } from '../driver.ts'
import type { Session } from '../../temporal/namespace-session.ts'
import { addAttributes, archivalOf, findNamespace, registerNamespace, updateNamespace } from './namespace.ts'
import { createMissing, openRunsNotes, type Settings, type Wanted } from './recreate.ts'
import { findSchedule, isOurs, isPaused, restoredState, updateSchedule } from './schedules.ts'

export interface Fill {
  session: Session
  manifest: Manifest
  settings: Settings
  wanted: Wanted
  filling: Filling
}

/** Creates the missing namespace, search attributes and schedules, and returns follow-up notes for the operator. */
export async function fill(on: Fill): Promise<Swapped> {
  const { session, settings, filling } = on
  const { signal } = filling.context
  if (!(await findNamespace(session))) await registerNamespace(session, settings.namespace, signal)
  else if (filling.choice.mode === 'replace') await updateNamespace(session, settings.namespace)
  await addAttributes(session, settings.attributes, signal)
  const left = await fillSchedules(on)
  return { database: session.namespace, notes: notesOf(on, left) }
}

/** Creates or replaces the schedules. Returns the IDs of existing schedules that were left unchanged. */
async function fillSchedules({ session, manifest, settings, wanted, filling: { choice, context, dir } }: Fill): Promise<string[]> {
  const point = `${manifest.source}/${manifest.id}`
  const how = { point, running: wanted.running, dir }
  const left: string[] = []
  for (const [parts, record] of settings.schedules.entries()) {
    if (parts % 50 === 0) context.onProgress({ phase: 'schedules', parts })
    if (await createMissing(session, record, how)) continue
    if (choice.mode === 'replace') {
      await updateSchedule(session, record, point, wanted.running)
      // The server acknowledges an update before the schedule's workflow applies it.
      const { notes, paused = false } = restoredState(record, point, wanted.running)
      const isApplied = async () => {
        const found = await findSchedule(session, record.id)
        return found !== undefined && found.schedule.state?.notes === notes && isPaused(found) === paused
      }
      await until(isApplied, { timeoutMs: 60_000, what: `the schedule ${record.id} to show its restored state`, signal: context.signal })
    } else {
      const found = await findSchedule(session, record.id)
      if (found && !isOurs(found, point)) left.push(record.id)
    }
  }
  return left
}

function notesOf({ session, manifest, settings, wanted }: Fill, left: string[]): string[] {
  const on = `--address ${session.address} --namespace ${session.namespace}`
  const paused = settings.schedules.filter((record) => !isPaused(record)).length
  const archival = archivalOf(settings.namespace)
  const some = (ids: string[]) => ids.slice(0, 10).join(', ')
  return [
    ...(wanted.schedules && !wanted.running && paused > 0
      ? [`${paused} schedules are now paused. To start one: temporal schedule toggle ${on} --unpause --schedule-id <id>`]
      : []),
    ...(left.length > 0 ? [`${left.length} existing schedules were not changed: ${some(left)}`] : []),
    ...(archival === undefined ? [] : [`archival was on, and must be set up again: ${archival}`]),
    ...openRunsNotes(manifest),
    'closed runs cannot be restored to a namespace. Their histories are in the recovery point, where you can read and replay them',
  ]
}
