/** Restores an event store to a new instance, and rewinds a restored store to a given event number. */
import { errors, hasErrorCode, messageOf } from '../../../core/errors.ts'
import { getHistoryTime, type Manifest } from '../../../core/records/schemas.ts'
import { toWarnings, type Warning } from '../../../core/warnings.ts'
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
  findLogShortfall,
  hasRecordedLog,
  listRecordedProjectors,
  readLogSize,
  readRecordedLog,
  readRecordedWatermarks,
} from '../../../postgres/event-store/event-log.ts'
import {
  coversTable,
  type Lens,
  listCatalogTables,
  listLenses,
  listViewsToRefresh,
  MISSING_LENSES_KEY,
  matchesTable,
  warnOfUncoveredTables,
} from '../../../postgres/event-store/lenses.ts'
import { buildTriggerToggles, columnAsText, quoteEventNames } from '../../../postgres/event-store/sql.ts'
import { warnOfDerivedTables } from '../../../postgres/event-store/derived-tables.ts'
import {
  addSharingLenses,
  formatRebuildCommands,
  listLensProjectors,
} from '../../../postgres/event-store/shared-projectors.ts'
import { withTableWriter } from './table-writer.ts'
import { checkInvariants } from './verify.ts'
import { formatFailedCheck } from '../../../driver-kit/checks.ts'

export async function restoreEventStore(job: RestoreJob<EventStoreConfig>): Promise<RestoreOutput> {
  const { config, manifest, stopAt } = job
  const sequence = stopAt ? requireTargetSequence(stopAt) : job.options.sequence
  if (sequence !== undefined) requireRewindable(config.events, manifest, sequence)
  const restored = await restoreDatabase(job, { loadsAllRows: true })
  if (sequence === undefined)
    return {
      ...restored,
      warnings: [
        ...(restored.warnings ?? []),
        ...warnOfDerivedTables(config.events, manifest.source, job.options.tables ?? []),
      ],
    }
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
    notes: [...(restored.notes ?? []), ...describeRewind(config.events, manifest, sequence, { isLive: false })],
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
      next: 'add a target like --target sequence=12345; for a moment, use --time',
    },
  )
}

const hasRows = ({ content }: Manifest, { patterns }: Lens): boolean =>
  Object.entries(content?.tables ?? {}).some(([table, { rows }]) => rows > 0 && matchesTable(patterns, table))

const hasLens = ({ content }: Manifest, { patterns }: Lens): boolean =>
  Object.keys(content?.tables ?? {}).some((table) => matchesTable(patterns, table))

/**
 * Selects the backup for recovering an event store to a given event number: the oldest backup that has every event up
 * to that number. The recovery deletes later events, but cannot undo later changes to ordinary tables. The oldest
 * backup has the fewest such changes. A backup that lacks a lens is used only if no other has the event.
 *
 * @throws TARGET_OUT_OF_RANGE if no recovery point covers the event.
 */
export function planEventRecovery(events: EventsConfig, target: ReplayStopTarget, manifests: readonly Manifest[]) {
  const sequence = requireTargetSequence(target)
  const points = manifests
    .filter(hasRecordedLog)
    .toSorted((a, b) => Date.parse(getHistoryTime(a)) - Date.parse(getHistoryTime(b)))
  const withEvent = points.filter((manifest) => findLogShortfall(manifest, sequence) === undefined)
  const hasAllLenses = (manifest: Manifest) => listLenses(events).every((lens) => hasLens(manifest, lens))
  const selected = withEvent.find(hasAllLenses) ?? withEvent[0]
  if (selected) return { label: selected.id, timeline: 1, pointId: selected.id }

  const newest = points.at(-1)
  const source = manifests[0]?.source ?? 'SOURCE'
  const reason = newest ? `. The newest is ${newest.id}, and ${findLogShortfall(newest, sequence)}` : ''
  throw errors.targetOutOfRange(`No recovery point has the event ${sequence}${reason}`, {
    object: 'sequence',
    next: `if the live database has that event, take a backup, and repeat the command: holdfast backup ${source}`,
  })
}

/**
 * Checks from the manifest alone that a recovery point can be rewound to the event number `sequence`.
 *
 * @throws TARGET_OUT_OF_RANGE if an event up to that number may be missing.
 * @throws SOURCE_UNFIT if a projector, schema or table of a lens matches nothing in the recovery point.
 */
export function requireRewindable(events: EventsConfig, manifest: Manifest, sequence: number): void {
  const object = `${manifest.source}/${manifest.id}`
  const shortfall = findLogShortfall(manifest, sequence)
  if (shortfall)
    throw errors.targetOutOfRange(`Cannot restore ${object} up to event ${sequence}: ${shortfall}`, {
      object,
      next: 'leave out the recovery point, so that Holdfast selects one with that event. Or restore it without --target',
    })

  // The backup has warned of the lenses that it did not find. A projector may lack a watermark during a rebuild,
  // but not if an unknown name has one instead, or if nothing explains the rows of its lens.
  const lenses = listLenses(events)
  const missing = String(manifest.inventory?.[MISSING_LENSES_KEY]?.['tables'] ?? '').split(' ')
  const patterns = lenses.flatMap((lens) => lens.patterns).filter((pattern) => !missing.includes(pattern))
  const recorded = listRecordedProjectors(manifest)
  const hasUnknownName = recorded.some((name) => !listLensProjectors(lenses).includes(name))
  const isUnexplained = (lens: Lens) =>
    hasRows(manifest, lens) && !lens.projectors.some((name) => recorded.includes(name))
  requireNames(
    `restore ${object} up to event ${sequence}`,
    [
      ...findProjectorProblems(hasUnknownName ? lenses : lenses.filter(isUnexplained), recorded),
      ...findPatternProblems(patterns, Object.keys(manifest.content?.tables ?? {})),
    ],
    'make events.lenses of the source match this recovery point, or restore it without a target event',
  )
}

/**
 * Returns the lenses that a rewind to the event number `sequence` empties: those that may have the effects of later
 * events, and those that share a projector with them. `position` is the last event that a lens has processed, if
 * recorded. `isMissing` is true if the recovery point has none of its tables, so that only its watermarks are reset.
 */
export function findLensesAhead(events: EventsConfig, manifest: Manifest, sequence: number) {
  const findPosition = ({ projectors }: Lens) =>
    projectors
      .flatMap((projector) => readRecordedWatermarks(manifest, projector)?.most ?? [])
      .sort((a, b) => Number(a - b))
      .at(-1)
  const ahead = listLenses(events).filter((lens) => {
    const position = findPosition(lens)
    return position === undefined ? hasRows(manifest, lens) : position > BigInt(sequence)
  })
  return addSharingLenses(events, ahead).map((lens) => ({
    ...lens,
    position: findPosition(lens),
    isMissing: !hasLens(manifest, lens),
  }))
}

/**
 * Rewinds a restored event store to the event number `target` in one transaction. Deletes later events and their outbox
 * rows, moves the projectors' positions back, and empties the lenses (read models) that contain the effects of later
 * events. The SQL sequence is not reset. Materialized views of the changed tables are refreshed.
 *
 * @param role - Required on a live server: the name for a temporary login, in case the tables can run user-defined
 *   code.
 * @returns Warnings if the log has no event `target`, or the database has tables that no lens covers.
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
      await client.query(`delete from ${outbox.table} where ${outbox.sequence} > $1`, [target])
      await client.query(`delete from ${table} where ${sequence} > $1`, [target])
    } catch (error) {
      throw errors.sourceUnfit(`Cannot remove the events after ${target}: ${messageOf(error)}`, {
        object: events.table,
        cause: error,
        next: 'restore to a new instance without --target, and find the rows that reference these events',
      })
    }

    // The target need not be the number of an event.
    const { max } = await readLogSize(client, events)
    const setWatermark = `update ${watermarks.table} set ${watermarks.sequence}`
    const isOfEmptiedLens = `${columnAsText(events.watermarks.projector)} = any($1)`
    await client.query(`${setWatermark} = 0 where ${isOfEmptiedLens}`, [listLensProjectors(ahead)])
    await client.query(`${setWatermark} = $1 where ${watermarks.sequence} > $1`, [String(max)])
    await client.query(triggers.on)
    for (const view of views) await client.query(withUserSearchPath(`refresh materialized view ${view}`))

    const failed = (await checkInvariants(client, events, max)).filter(({ ok }) => !ok)
    const failures = failed.map(formatFailedCheck)
    if (failed.length > 0) throw errors.verifyFailed(failures.join('; '), { object: events.table })
    await client.query('commit')
    const remaining = await listCatalogTables(client)
    for (const name of listTableNames(remaining)) if (lensTables.includes(name)) await client.query(`analyze ${name}`)
    const isShort = max < BigInt(target)
    const warnings = toWarnings(
      'point-choice',
      isShort
        ? `${manifest.id} has no event ${target}, so the log ends at ${max}. If a restore has removed that event, name a recovery point from before that restore`
        : undefined,
    )
    if (readRecordedLog(manifest).max <= BigInt(target)) return warnings
    const effect = `these tables may still have the effects of events after ${target}`
    return [...warnings, ...warnOfUncoveredTables(events, remaining, 'dependents', effect)]
  }
  const rewindAs = (writer: string) => withClient(writer, {}, rewind)
  return role === undefined ? rewindAs(connection) : withTableWriter({ connection, tables: written, role }, rewindAs)
}

/**
 * Returns notes for the operator after an event store was rewound. The notes name the lenses (read models) to rebuild,
 * and any other projectors that had processed the deleted events.
 *
 * @param isLive - False for a new instance or a copy. A rebuild would then clear the lenses of the live system instead.
 */
export function describeRewind(
  events: EventsConfig,
  manifest: Manifest,
  sequence: number,
  { isLive }: { isLive: boolean },
): string[] {
  const own = listLensProjectors(listLenses(events))
  const others = listRecordedProjectors(manifest).filter(
    (projector) =>
      !own.includes(projector) && (readRecordedWatermarks(manifest, projector)?.most ?? 0n) > BigInt(sequence),
  )
  const describeCause = (position: bigint | undefined) => {
    if (position === undefined) return 'had processed events that its watermark does not show'
    return position > BigInt(sequence)
      ? `had processed events up to ${position}`
      : 'shares a projector with an emptied lens'
  }
  return [
    ...findLensesAhead(events, manifest, sequence).map((lens) => {
      const reset = `the watermark of ${lens.projectors.join(' and ')} is 0`
      if (lens.isMissing)
        return `${manifest.id} has no tables of ${lens.name}, and ${reset}. Create them before the projector starts`
      const rebuild = isLive
        ? (formatRebuildCommands(events, [lens]) ?? 'run its projector')
        : 'run a separate projector against this copy of the database'
      return `${lens.name} ${describeCause(lens.position)}, so it was emptied, and ${reset}. To rebuild it: ${rebuild}`
    }),
    ...others.map(
      (projector) =>
        `${projector} was set back to ${sequence}${isLive ? '. Any data that it stores elsewhere still has the removed events' : ''}`,
    ),
  ]
}
