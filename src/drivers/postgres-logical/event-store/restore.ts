/** Restores an event store to a new instance, and rewinds a restored store to a given event number. */
import { errors, messageOf } from '../../../core/errors.ts'
import type { Manifest } from '../../../core/records.ts'
import { withClient } from '../../../postgres/client.ts'
import { listRelations } from '../../../postgres/table-selection.ts'
import type { ReplayStopTarget, RestoreJob, RestoreOutput } from '../../job.ts'
import type { EventsConfig, EventStoreConfig } from '../config.ts'
import { restoreDatabase } from '../restore.ts'
import { readLogSize, readRecordedLog, readRecordedWatermark } from './event-log.ts'
import { buildTriggerToggles, columnAsText, filterTablesBySchema, quoteEventNames } from './sql.ts'
import { checkInvariants } from './verify.ts'

export async function restoreEventStore(job: RestoreJob<EventStoreConfig>): Promise<RestoreOutput> {
  const { config, manifest, stopAt } = job
  const sequence = stopAt ? requireTargetSequence(stopAt) : job.options.toSequence
  if (sequence !== undefined) requireSettled(manifest, sequence)
  // The option `tables` is dropped, because an event store is always restored with all its rows.
  const restored = await restoreDatabase({ ...job, options: {} })
  if (sequence === undefined) return restored
  job.onProgress({ phase: 'rewind' })
  await rewindToEvent(config.events, restored.target.connection, manifest, sequence)
  return { ...restored, stoppedAt: { sequence: String(sequence), paused: false }, notes: describeRewind(config.events, manifest, sequence) }
}

function requireTargetSequence(target: ReplayStopTarget): number {
  if (target.sequence !== undefined) return target.sequence
  const given = Object.keys(target).filter((key) => key !== 'timeline')
  throw errors.inputInvalid(`Cannot recover an event store by ${given.join(', ') || 'nothing'}: the target must be an event number`, {
    object: 'target',
    next: 'add --sequence, like --sequence 12345; to recover by time, use a source with the driver postgres-physical',
  })
}

/**
 * Selects the backup for recovering an event store to a given event number: the oldest backup that has every event up to that number. The
 * recovery deletes later events, but cannot undo later changes to ordinary tables. The oldest backup has the fewest such changes.
 *
 * @throws TARGET_OUT_OF_RANGE if no recovery point covers the event.
 */
export function planEventRecovery(target: ReplayStopTarget, manifests: readonly Manifest[]) {
  const sequence = requireTargetSequence(target)
  const points = manifests.filter(({ inventory }) => inventory?.['event log']).toSorted((a, b) => (a.createdAt < b.createdAt ? -1 : 1))
  const selected = points.find((manifest) => readRecordedLog(manifest).settled >= BigInt(sequence)) ?? points.at(-1)
  if (!selected)
    throw errors.targetOutOfRange('Cannot recover to an event: no recovery point has an event log', {
      object: 'sequence',
      next: 'take a backup first',
    })
  requireSettled(selected, sequence)
  return { label: selected.id, timeline: 1, pointId: selected.id }
}

/**
 * Checks that a recovery point of an event store contains every committed event up to the event number `sequence`.
 *
 * @throws TARGET_OUT_OF_RANGE if any of these events may be missing. Always thrown for an imported recovery point, which does not record
 *   how complete its event log is.
 */
export function requireSettled(manifest: Manifest, sequence: number): void {
  const object = `${manifest.source}/${manifest.id}`
  if (manifest.imported)
    throw errors.targetOutOfRange(
      `Cannot restore ${object} up to event ${sequence}: it was imported, and does not record how far its event log is complete`,
      { object, next: 'restore it without --to-sequence, or choose a recovery point that Holdfast took' },
    )
  const { max, settled, inFlightNumbers } = readRecordedLog(manifest)
  if (BigInt(sequence) <= settled) return
  const reason =
    settled < max
      ? `its event log ends at ${max}, but is known to be complete only up to ${settled}: the events ${inFlightNumbers} may have been committed later`
      : `its event log ends at ${max}`
  throw errors.targetOutOfRange(`Cannot restore ${object} up to event ${sequence}: ${reason}`, {
    object,
    next: `choose a later recovery point, or an event up to ${settled}`,
  })
}

/**
 * Returns the read models (called lenses) that may contain the effects of events after the event number `sequence`. These effects cannot be
 * undone, so the read models must be emptied and rebuilt. `position` is the last event that a read model processed, if recorded.
 */
function findLensesAhead({ lenses }: EventsConfig, manifest: Manifest, sequence: number) {
  const tables = manifest.content?.tables ?? {}
  const hasRows = (lens: string) => filterTablesBySchema(lens, Object.keys(tables)).some((table) => tables[table]?.rows)
  return Object.entries(lenses)
    .map(([lens, config]) => ({ lens, ...config, position: readRecordedWatermark(manifest, config.projector) }))
    .filter(({ lens, position }) => (position === undefined ? hasRows(lens) : position > BigInt(sequence)))
}

/**
 * Rewinds a restored event store to the event number `target` in one transaction. Deletes later events and their outbox rows, moves the
 * projectors' positions back, and empties the lenses (read-model schemas) that contain the effects of later events. The SQL sequence is not
 * reset, so event numbers are never reused.
 */
export async function rewindToEvent(events: EventsConfig, connection: string, manifest: Manifest, target: number): Promise<void> {
  requireSettled(manifest, target)
  const { table, sequence, outbox, watermarks } = quoteEventNames(events)
  const ahead = findLensesAhead(events, manifest, target)
  await withClient(connection, {}, async (client) => {
    await client.query('begin; set local statement_timeout = 0; set local idle_in_transaction_session_timeout = 0')
    const relations = ahead.length > 0 ? await listRelations(client, { schemas: ahead.map(({ lens }) => `"${lens}"`) }) : []
    const lensTables = relations.filter(({ kind }) => kind === 'table').map(({ name }) => name)
    const triggers = await buildTriggerToggles(client, [table, outbox.table, watermarks.table, ...lensTables])
    await client.query(triggers.off)
    try {
      // No CASCADE, which would silently empty other tables that refer to a lens.
      if (lensTables.length > 0) await client.query(`truncate ${lensTables.join(', ')}`)
      const setWatermark = `update ${watermarks.table} set ${watermarks.sequence}`
      const projectors = ahead.map(({ projector }) => projector)
      await client.query(`${setWatermark} = 0 where ${columnAsText(events.watermarks.projector)} = any($1)`, [projectors])
      await client.query(`${setWatermark} = $1 where ${watermarks.sequence} > $1`, [target])
      await client.query(`delete from ${outbox.table} where ${outbox.sequence} > $1`, [target])
      await client.query(`delete from ${table} where ${sequence} > $1`, [target])
    } catch (error) {
      throw errors.sourceUnfit(`Cannot remove the events after ${target}: ${messageOf(error)}`, {
        object: events.table,
        cause: error,
        next: 'restore to a new instance without --to-sequence, and find the rows that reference these events',
      })
    }
    await client.query(triggers.on)

    const { max } = await readLogSize(client, events)
    const failed = (await checkInvariants(client, events, max)).filter(({ ok }) => !ok)
    const problems = failed.map(({ name, expected, actual }) => `${name}: expected ${expected}, found ${actual}`)
    if (failed.length > 0) throw errors.verifyFailed(problems.join('; '), { object: events.table })
    await client.query('commit')
    for (const name of lensTables) await client.query(`analyze ${name}`)
  })
}

/**
 * Returns notes for the operator after an event store was rewound. The notes name the lenses (read-model schemas) to rebuild, and any other
 * projectors that had processed the deleted events.
 */
export function describeRewind(events: EventsConfig, manifest: Manifest, sequence: number): string[] {
  const ahead = findLensesAhead(events, manifest, sequence)
  const own = new Set(Object.values(events.lenses).map(({ projector }) => projector))
  const others = Object.keys(manifest.inventory ?? {})
    .flatMap((key) => /^watermark (.*)$/s.exec(key)?.[1] ?? [])
    .filter((projector) => !own.has(projector) && (readRecordedWatermark(manifest, projector) ?? 0n) > BigInt(sequence))
  return [
    ...ahead.map(
      ({ lens, projector, position, projection }) =>
        `${lens} had processed events ${position === undefined ? 'that its watermark does not show' : `up to ${position}`}, so it was emptied, and the watermark of ${projector} is 0. To rebuild it: ${projection === undefined ? 'run its projector' : `holdfast projection rebuild ${projection} --set from_global_seq=0 --set world_id=all`}`,
    ),
    ...others.map(
      (projector) => `${projector} was set back to ${sequence}. Any data that it stores elsewhere still has the removed events`,
    ),
    `event numbers are not reused: numbering continues after the removed events`,
  ]
}
