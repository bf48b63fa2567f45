/** Makes in the live namespace what is missing, and says what an operator has to do now. */
import type { Manifest } from '../../core/records.ts'
import { until } from '../../process/wait.ts'
import type { InPlaceCommitContext, InPlaceCommitResult } from '../driver.ts'
import type { NamespaceSession } from '../../temporal/namespace-session.ts'
import { addMissingSearchAttributes, describeArchival, findNamespace, registerNamespace, updateNamespace } from './namespace.ts'
import { createScheduleIfMissing, describeOpenRuns, type NamespaceSettings, type NamespaceRestoreSelection } from './recreate.ts'
import { findSchedule, isRestoredFrom, isPaused, buildRestoredState, updateSchedule } from './schedules.ts'

export interface ApplySettingsJob {
  session: NamespaceSession
  manifest: Manifest
  settings: NamespaceSettings
  wanted: NamespaceRestoreSelection
  filling: InPlaceCommitContext
}

/** Creates the missing namespace, search attributes and schedules, and returns follow-up notes for the operator. */
export async function applySettings(job: ApplySettingsJob): Promise<InPlaceCommitResult> {
  const { session, settings, filling } = job
  const { signal } = filling.context
  if (!(await findNamespace(session))) await registerNamespace(session, settings.namespace, signal)
  else if (filling.choice.mode === 'replace') await updateNamespace(session, settings.namespace)
  await addMissingSearchAttributes(session, settings.attributes, signal)
  const left = await applySchedules(job)
  return { database: session.namespace, notes: buildOperatorNotes(job, left) }
}

/** Creates or replaces the schedules. Returns the IDs of existing schedules that were left unchanged. */
async function applySchedules({
  session,
  manifest,
  settings,
  wanted,
  filling: { choice, context, dir },
}: ApplySettingsJob): Promise<string[]> {
  const point = `${manifest.source}/${manifest.id}`
  const how = { point, running: wanted.running, dir }
  const left: string[] = []
  for (const [parts, record] of settings.schedules.entries()) {
    if (parts % 50 === 0) context.onProgress({ phase: 'schedules', parts })
    if (await createScheduleIfMissing(session, record, how)) continue
    if (choice.mode === 'replace') {
      await updateSchedule(session, record, point, wanted.running)
      // The server acknowledges an update before the schedule's workflow applies it.
      const { notes, paused = false } = buildRestoredState(record, point, wanted.running)
      const isApplied = async () => {
        const found = await findSchedule(session, record.id)
        return found !== undefined && found.schedule.state?.notes === notes && isPaused(found) === paused
      }
      await until(isApplied, { timeoutMs: 60_000, what: `the schedule ${record.id} to show its restored state`, signal: context.signal })
    } else {
      const found = await findSchedule(session, record.id)
      if (found && !isRestoredFrom(found, point)) left.push(record.id)
    }
  }
  return left
}

function buildOperatorNotes({ session, manifest, settings, wanted }: ApplySettingsJob, unchangedIds: string[]): string[] {
  const on = `--address ${session.address} --namespace ${session.namespace}`
  const paused = settings.schedules.filter((record) => !isPaused(record)).length
  const archival = describeArchival(settings.namespace)
  const some = (ids: string[]) => ids.slice(0, 10).join(', ')
  return [
    ...(wanted.schedules && !wanted.running && paused > 0
      ? [`${paused} schedules are now paused. To start one: temporal schedule toggle ${on} --unpause --schedule-id <id>`]
      : []),
    ...(unchangedIds.length > 0 ? [`${unchangedIds.length} existing schedules were not changed: ${some(unchangedIds)}`] : []),
    ...(archival === undefined ? [] : [`archival was on, and must be set up again: ${archival}`]),
    ...describeOpenRuns(manifest),
    'closed runs cannot be restored to a namespace. Their histories are in the recovery point, where you can read and replay them',
  ]
}
