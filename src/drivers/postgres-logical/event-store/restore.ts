/** Restores an event store to a new instance, and rewinds a restored store to a given event number. */
import { errors, hasErrorCode, messageOf } from '../../../core/errors.ts'
import type { Manifest } from '../../../core/records/schemas.ts'
import type { Warning } from '../../../core/warnings.ts'
import { type Client, withClient } from '../../../postgres/connection/client.ts'
import { withUserSearchPath } from '../../../postgres/connection/session-settings.ts'
import type { ReplayStopTarget, RestoreJob, RestoreOutput } from '../../../driver-kit/job.ts'
import type { EventsConfig, EventStoreConfig } from '../../../postgres/dump-config.ts'
import { restoreDatabase } from '../../../postgres/restore/restore-dump.ts'
import {
  findEventColumnProblems,
  findOverlapProblems,
  findPatternProblems,
  findProjectorProblems,
  listTableNames,
  requireNames,
} from '../../../postgres/event-store/configured-names.ts'
import {
  listRecordedProjectors,
  readLogSize,
  readRecordedLog,
  readRecordedWatermark,
} from '../../../postgres/event-store/event-log.ts'
import {
  coversTable,
  listCatalogTables,
  listLenses,
  listViewsToRefresh,
  matchesTable,
  warnOfUncoveredTables,
} from '../../../postgres/event-store/lenses.ts'
import { buildTriggerToggles, columnAsText, quoteEventNames } from '../../../postgres/event-store/sql.ts'
import { withTableWriter } from './table-writer.ts'
import { checkInvariants } from './verify.ts'
import { formatFailedCheck } from '../../../driver-kit/checks.ts'

export async function restoreEventStore(job: RestoreJob<EventStoreConfig>): Promise<RestoreOutput> {
  const { config, manifest, stopAt } = job
  const sequence = stopAt ? requireTargetSequence(stopAt) : job.options.sequence
  if (sequence !== undefined) requireRewindable(config.events, manifest, sequence)
  const restored = await restoreDatabase(job, { loadsAllRows: true })
  if (sequence === undefined) return restored
  job.onProgress({ phase: 'rewind' })
  const target = { ...restored.target }
  const rewind = (role?: string) => rewindToEvent(config.events, target.connection, manifest, sequence, role)
  const rewindWarnings = await rewind('holdfast_rewind').catch((error: unknown) => {
    if (!hasErrorCode(error, 'SOURCE_UNFIT') || !error.details['hasNoSafeWriter']) throw error
    target.isUntrusted = true
    return rewind()
  })
  const warnings = [...(restored.warnings ?? []), ...rewindWarnings]
  return {
    ...restored,
    target,
    stoppedAt: { sequence: String(sequence), paused: false },
    notes: describeRewind(config.events, manifest, sequence),
    warnings: warnings.length > 0 ? warnings : undefined,
  }
}

function requireTargetSequence(target: ReplayStopTarget): number {
  if (target.sequence !== undefined) return target.sequence
  const given = Object.keys(target).filter((key) => key !== 'timeline')
  throw errors.inputInvalid(
    `Cannot recover an event store by ${given.join(', ') || 'nothing'}: the target must be an event number`,
    {
      object: 'target',
      next: 'add a target like --target sequence=12345; to recover by time, use a source with the driver postgres-physical',
    },
  )
}

/**
 * Selects the backup for recovering an event store to a given event number: the oldest backup that has every event up
 * to that number. The recovery deletes later events, but cannot undo later changes to ordinary tables. The oldest
 * backup has the fewest such changes.
 *
 * @throws TARGET_OUT_OF_RANGE if no recovery point covers the event.
 */
export function planEventRecovery(target: ReplayStopTarget, manifests: readonly Manifest[]) {
  const sequence = requireTargetSequence(target)
  const points = manifests
    .filter(({ inventory }) => inventory?.['event log'])
    .toSorted((a, b) => (a.createdAt < b.createdAt ? -1 : 1))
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
 * @throws TARGET_OUT_OF_RANGE if any of these events may be missing. Always thrown for an imported recovery point,
 *   which does not record how complete its event log is.
 */
function requireSettled(manifest: Manifest, sequence: number): void {
  const object = `${manifest.source}/${manifest.id}`
  if (manifest.imported)
    throw errors.targetOutOfRange(
      `Cannot restore ${object} up to event ${sequence}: it was imported, and does not record how far its event log is complete`,
      { object, next: 'restore it without --target, or choose a recovery point that Holdfast took' },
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
 * Checks from the manifest alone that a recovery point can be rewound to the event number `sequence`.
 *
 * @throws TARGET_OUT_OF_RANGE if an event up to that number may be missing.
 * @throws SOURCE_UNFIT if a projector, schema or table of a lens matches nothing in the recovery point.
 */
export function requireRewindable(events: EventsConfig, manifest: Manifest, sequence: number): void {
  requireSettled(manifest, sequence)
  const lenses = listLenses(events)
  const patterns = lenses.flatMap((lens) => lens.patterns)
  requireNames(
    `restore ${manifest.source}/${manifest.id} up to event ${sequence}`,
    [
      ...findProjectorProblems(lenses, listRecordedProjectors(manifest)),
      ...findPatternProblems(patterns, Object.keys(manifest.content?.tables ?? {})),
    ],
    'make events.lenses of the source match this recovery point, or restore it without a target event',
  )
}

/**
 * Returns the read models (called lenses) that may contain the effects of events after the event number `sequence`.
 * These effects cannot be undone, so the read models must be emptied and rebuilt. `position` is the last event that a
 * read model processed, if recorded.
 */
function findLensesAhead(events: EventsConfig, manifest: Manifest, sequence: number) {
  const tables = Object.entries(manifest.content?.tables ?? {})
  return listLenses(events).flatMap((lens) => {
    const positions = lens.projectors.flatMap((projector) => readRecordedWatermark(manifest, projector) ?? [])
    const position = positions.sort((a, b) => Number(a - b)).at(-1)
    const hasRows = () => tables.some(([name, { rows }]) => rows > 0 && matchesTable(lens.patterns, name))
    return (position === undefined ? hasRows() : position > BigInt(sequence)) ? [{ ...lens, position }] : []
  })
}

/**
 * Rewinds a restored event store to the event number `target` in one transaction. Deletes later events and their outbox
 * rows, moves the projectors' positions back, and empties the lenses (read models) that contain the effects of later
 * events. The SQL sequence is not reset, so event numbers are never reused. Materialized views of the changed tables
 * are refreshed.
 *
 * @param role - Required on a live server: the name for a temporary login, in case the tables can run user-defined
 *   code.
 * @returns A warning if the database has tables that no lens covers.
 */
export async function rewindToEvent(
  events: EventsConfig,
  connection: string,
  manifest: Manifest,
  target: number,
  role?: string,
): Promise<Warning[]> {
  requireRewindable(events, manifest, target)
  const { table, sequence, outbox, watermarks } = quoteEventNames(events)
  const ahead = findLensesAhead(events, manifest, target)
  const tables = await withClient(connection, {}, async (client) => {
    const all = await listCatalogTables(client)
    const problems = [...(await findEventColumnProblems(client, events)), ...findOverlapProblems(events, ahead, all)]
    requireNames(`remove the events after ${target}`, problems)
    return all
  })
  const patterns = ahead.flatMap((lens) => lens.patterns)
  const emptied = tables.filter((candidate) => candidate.isPopulated && coversTable(patterns, candidate))
  const lensTables = listTableNames(emptied)
  const written = [table, outbox.table, watermarks.table, ...emptied.map(({ name }) => name)]
  const rewind = async (client: Client) => {
    await client.query('begin; set local statement_timeout = 0; set local idle_in_transaction_session_timeout = 0')
    const triggers = await buildTriggerToggles(client, written)
    const views = await listViewsToRefresh(client, written)
    await client.query(triggers.off)
    try {
      // No CASCADE, which would silently empty other tables that refer to a lens.
      if (lensTables.length > 0) await client.query(`truncate ${lensTables.join(', ')}`)
      const setWatermark = `update ${watermarks.table} set ${watermarks.sequence}`
      const projectors = ahead.flatMap((lens) => lens.projectors)
      await client.query(`${setWatermark} = 0 where ${columnAsText(events.watermarks.projector)} = any($1)`, [
        projectors,
      ])
      await client.query(`${setWatermark} = $1 where ${watermarks.sequence} > $1`, [target])
      await client.query(`delete from ${outbox.table} where ${outbox.sequence} > $1`, [target])
      await client.query(`delete from ${table} where ${sequence} > $1`, [target])
    } catch (error) {
      throw errors.sourceUnfit(`Cannot remove the events after ${target}: ${messageOf(error)}`, {
        object: events.table,
        cause: error,
        next: 'restore to a new instance without --target, and find the rows that reference these events',
      })
    }
    await client.query(triggers.on)
    for (const view of views) await client.query(withUserSearchPath(`refresh materialized view ${view}`))

    const { max } = await readLogSize(client, events)
    const failed = (await checkInvariants(client, events, max)).filter(({ ok }) => !ok)
    const failures = failed.map(formatFailedCheck)
    if (failed.length > 0) throw errors.verifyFailed(failures.join('; '), { object: events.table })
    await client.query('commit')
    const remaining = await listCatalogTables(client)
    for (const name of listTableNames(remaining)) if (lensTables.includes(name)) await client.query(`analyze ${name}`)
    if (readRecordedLog(manifest).max <= BigInt(target)) return []
    return warnOfUncoveredTables(
      events,
      remaining,
      'dependents',
      `these tables may still have the effects of events after ${target}`,
    )
  }
  const rewindAs = (writer: string) => withClient(writer, {}, rewind)
  return role === undefined ? rewindAs(connection) : withTableWriter({ connection, tables: written, role }, rewindAs)
}

/**
 * Returns notes for the operator after an event store was rewound. The notes name the lenses (read models) to rebuild,
 * and any other projectors that had processed the deleted events.
 */
export function describeRewind(events: EventsConfig, manifest: Manifest, sequence: number): string[] {
  const ahead = findLensesAhead(events, manifest, sequence)
  const own = new Set(listLenses(events).flatMap(({ projectors }) => projectors))
  const others = listRecordedProjectors(manifest).filter(
    (projector) => !own.has(projector) && (readRecordedWatermark(manifest, projector) ?? 0n) > BigInt(sequence),
  )
  return [
    ...ahead.map(({ name, projectors, position, projections }) => {
      const processed = position === undefined ? 'that its watermark does not show' : `up to ${position}`
      const rebuild =
        projections.map((projection) => `holdfast projection rebuild ${projection}`).join(' && ') || 'run its projector'
      return `${name} had processed events ${processed}, so it was emptied, and the watermark of ${projectors.join(' and ')} is 0. To rebuild it: ${rebuild}`
    }),
    ...others.map(
      (projector) =>
        `${projector} was set back to ${sequence}. Any data that it stores elsewhere still has the removed events`,
    ),
    `event numbers are not reused: numbering continues after the removed events`,
  ]
}
