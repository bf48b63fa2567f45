/** Restores an event store to a new instance, and rewinds a restored store to a given event number. */
import { errors, messageOf } from '../../../core/errors.ts'
import type { Manifest } from '../../../core/records.ts'
import type { RestoreOutput, DriverRestoreOptions, ReplayStopTarget } from '../../job.ts'
import type { ArtifactSource } from '../../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../../core/progress.ts'
import { type Client, withClient } from '../../../postgres/client.ts'
import { destroyInstance } from '../../../postgres/instance.ts'
import { listRelations } from '../../../postgres/relations.ts'
import { restoreScratch } from '../restore.ts'
import { type EventsSourceConfig, type ResolvedEventsConfig, toLogicalConfig } from './config.ts'
import { readLogSize, readRecordedLog, readRecordedWatermark } from './event-log.ts'
import { buildTriggerToggles, columnAsText, filterTablesBySchema, quoteQualifiedName } from './sql.ts'
import { checkInvariants } from './verify.ts'

export interface EventsRestoreOptions {
  dir: string
  to?: ReplayStopTarget
  choice?: DriverRestoreOptions
}

export async function restore(
  config: ResolvedEventsConfig,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  { dir, to, choice = {} }: EventsRestoreOptions,
): Promise<RestoreOutput> {
  if (choice.parts || choice.mode)
    throw errors.inputInvalid('--part and --mode need --in-place: a new instance gets the whole recovery point', {
      object: choice.parts ? 'parts' : 'mode',
      next: 'add --in-place, or leave them out',
    })
  const sequence = to ? requireTargetSequence(to) : choice.toSequence
  if (sequence !== undefined) requireSettled(manifest, sequence)
  const restored = await restoreScratch(toLogicalConfig(config), context, manifest, source, { dir })
  if (sequence === undefined) return restored
  try {
    context.onProgress({ phase: 'cut' })
    await rewindToEvent(config, restored.target.connection, manifest, sequence)
  } catch (error) {
    await destroyInstance(dir)
    throw error
  }
  return { ...restored, stoppedAt: { sequence: String(sequence), paused: false }, notes: describeRewind(config, manifest, sequence) }
}

function requireTargetSequence(target: ReplayStopTarget): number {
  if (target.sequence !== undefined) return target.sequence
  const given = Object.keys(target).filter((key) => key !== 'timeline')
  throw errors.inputInvalid(`Cannot recover an event store by ${given.join(', ') || 'nothing'}: it needs the sequence of an event`, {
    object: 'target',
    next: 'add --sequence, like --sequence 12345; to recover by time, use a source with the driver postgres-physical',
  })
}

/**
 * Selects the oldest recovery point whose log is settled up to the target event, so that data outside the log is as close as possible to
 * that event.
 *
 * @throws TARGET_OUT_OF_RANGE if no recovery point covers the event.
 */
export function planEventRecovery(
  target: ReplayStopTarget,
  manifests: readonly Manifest[],
): { label: string; timeline: number; pointId: string } {
  const sequence = requireTargetSequence(target)
  const points = manifests.filter(({ inventory }) => inventory?.['event log']).toSorted((a, b) => (a.createdAt < b.createdAt ? -1 : 1))
  const first = points.find((manifest) => readRecordedLog(manifest).settled >= BigInt(sequence))
  if (first) return { label: first.id, timeline: 1, pointId: first.id }
  const newest = points.at(-1)
  if (!newest)
    throw errors.targetOutOfRange('Cannot recover to an event: no recovery point has an event log', {
      object: 'sequence',
      next: 'take a backup first',
    })
  requireSettled(newest, sequence)
  return { label: newest.id, timeline: 1, pointId: newest.id }
}

/**
 * Checks that the recovery point is known to contain every committed event up to `sequence`.
 *
 * @throws TARGET_OUT_OF_RANGE if `sequence` is past its settled event number, or if the recovery point was imported.
 */
export function requireSettled(manifest: Manifest, sequence: number): void {
  const object = `${manifest.source}/${manifest.id}`
  if (manifest.imported)
    throw errors.targetOutOfRange(
      `Cannot restore ${object} up to event ${sequence}: it was imported, and does not say up to which event its log is complete`,
      { object, next: 'restore it without --to-sequence, or choose a recovery point that Holdfast took' },
    )
  const { max, settled, inFlightNumbers } = readRecordedLog(manifest)
  if (BigInt(sequence) <= settled) return
  const why =
    settled < max
      ? `its log ends at ${max}, but is certainly complete only up to ${settled}: the events ${inFlightNumbers} may have been committed later`
      : `its log ends at ${max}`
  throw errors.targetOutOfRange(`Cannot restore ${object} up to event ${sequence}: ${why}`, {
    object,
    next: `choose a later recovery point, or an event up to ${settled}`,
  })
}

/** A lens that has processed events after the target. It cannot be rewound, so it must be emptied and rebuilt. */
export interface LensAheadOfTarget {
  lens: string
  projector: string
  /** The last processed event. Undefined if the projector has no watermark. */
  seen?: bigint
  projection?: string
}

export function findLensesAhead(config: EventsSourceConfig, manifest: Manifest, sequence: number): LensAheadOfTarget[] {
  return Object.entries(config.lenses).flatMap(([lens, { projector, projection }]) => {
    const seen = readRecordedWatermark(manifest, projector)
    const ahead = seen === undefined ? countLensRows(lens, manifest) > 0 : seen > BigInt(sequence)
    return ahead ? [{ lens, projector, ...(seen !== undefined && { seen }), ...(projection !== undefined && { projection }) }] : []
  })
}

function countLensRows(lens: string, { content }: Manifest): number {
  const tables = content?.tables ?? {}
  return filterTablesBySchema(lens, Object.keys(tables)).reduce((sum, table) => sum + (tables[table]?.rows ?? 0), 0)
}

/**
 * Rewinds a restored event store to event `sequence` in one transaction: deletes later events and outbox rows, lowers the watermarks, and
 * empties the lenses that are ahead. The SQL sequence is not reset, so event numbers are never reused.
 */
export async function rewindToEvent(config: EventsSourceConfig, connection: string, manifest: Manifest, sequence: number): Promise<void> {
  requireSettled(manifest, sequence)
  const ahead = findLensesAhead(config, manifest, sequence)
  await withClient(connection, {}, async (client) => {
    await client.query('begin; set local statement_timeout = 0; set local idle_in_transaction_session_timeout = 0')
    const lenses =
      ahead.length > 0
        ? (await listRelations(client, { schemas: ahead.map(({ lens }) => `"${lens}"`) })).filter(({ kind }) => kind === 'table')
        : []
    const { events } = config
    const { outbox, watermarks } = events
    const triggers = await buildTriggerToggles(client, [
      ...[events.table, outbox.table, watermarks.table].map(quoteQualifiedName),
      ...lenses.map(({ name }) => name),
    ])
    await client.query(triggers.off)
    try {
      // No CASCADE, which would silently empty other tables that refer to a lens.
      if (lenses.length > 0) await client.query(`truncate ${lenses.map(({ name }) => name).join(', ')}`)
      const mark = quoteQualifiedName(watermarks.sequence)
      await client.query(
        `update ${quoteQualifiedName(watermarks.table)} set ${mark} = 0 where ${columnAsText(watermarks.projector)} = any($1)`,
        [ahead.map(({ projector }) => projector)],
      )
      await client.query(`update ${quoteQualifiedName(watermarks.table)} set ${mark} = $1 where ${mark} > $1`, [sequence])
      await client.query(`delete from ${quoteQualifiedName(outbox.table)} where ${quoteQualifiedName(outbox.sequence)} > $1`, [sequence])
      await client.query(`delete from ${quoteQualifiedName(events.table)} where ${quoteQualifiedName(events.sequence)} > $1`, [sequence])
    } catch (error) {
      throw errors.sourceUnfit(`Cannot remove the events after ${sequence}: ${messageOf(error)}`, {
        object: events.table,
        cause: error,
        next: 'restore to a new instance without --to-sequence, and find what refers to these events',
      })
    }
    await client.query(triggers.on)
    await requireInvariants(client, config)
    await client.query('commit')
    for (const { name } of lenses) await client.query(`analyze ${name}`)
  })
}

async function requireInvariants(client: Client, config: EventsSourceConfig): Promise<void> {
  const { max } = await readLogSize(client, config.events)
  const failed = (await checkInvariants(client, config, max)).filter(({ ok }) => !ok)
  if (failed.length === 0) return
  throw errors.verifyFailed(failed.map(({ name, expected, actual }) => `${name}: expected ${expected}, found ${actual}`).join('; '), {
    object: config.events.table,
  })
}

/** Returns notes for the operator on which lenses must be rebuilt, and which other projectors had processed the deleted events. */
export function describeRewind(config: EventsSourceConfig, manifest: Manifest, sequence: number): string[] {
  const ahead = findLensesAhead(config, manifest, sequence)
  const own = new Set(Object.values(config.lenses).map(({ projector }) => projector))
  const others = Object.keys(manifest.inventory ?? {})
    .flatMap((key) => /^watermark (.*)$/s.exec(key)?.[1] ?? [])
    .filter((projector) => !own.has(projector) && (readRecordedWatermark(manifest, projector) ?? 0n) > BigInt(sequence))
  return [
    ...ahead.map(
      ({ lens, projector, seen, projection }) =>
        `${lens} had processed events ${seen === undefined ? 'that its watermark does not show' : `up to ${seen}`}, so it was emptied, and the watermark of ${projector} is 0. To rebuild it: ${projection === undefined ? 'run its projector' : `holdfast projection rebuild ${projection} --set from_global_seq=0 --set world_id=all`}`,
    ),
    ...others.map((projector) => `${projector} was set back to ${sequence}. If it keeps data elsewhere, that still has the removed events`),
    `event numbers are not used twice: the next event follows the removed ones`,
  ]
}
