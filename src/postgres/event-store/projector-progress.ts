/** Reads how far a projector has come in each stream of events, so that a rebuild can be observed. */
import { type Client, queryRows } from '../connection/client.ts'
import { withTablesOnly } from '../connection/session-settings.ts'
import { quoteIdentifier } from '../sql/quote.ts'
import type { EventStream, ProjectorWatermarks } from '../../applications/rebuild-projection.ts'
import type { EventsConfig } from '../dump-config.ts'
import { findColumnProblems, requireNames } from './configured-names.ts'
import { listProjectors } from './event-log.ts'
import { formatNames, listLenses } from './lenses.ts'
import { columnAsText, quoteEventNames } from './sql.ts'

/**
 * Lists the streams of the event log, and returns a reader for the projector's watermark in each stream. Read-only.
 *
 * @param per - The columns that identify a stream in both the event log and the watermarks table. If empty, the whole
 *   log is one stream.
 * @throws SOURCE_UNFIT if the projector or a column does not exist, or the projector has several watermarks in one
 *   stream.
 */
export async function openProjectorWatermarks(
  client: Client,
  events: EventsConfig,
  { projector, per }: { projector: string; per: string[] },
): Promise<ProjectorWatermarks> {
  const refuseIf = (problems: string[]) =>
    requireNames(
      `observe the rebuild by ${projector}`,
      problems,
      'correct "watermark" of the projection in holdfast.yaml',
    )
  const { table, sequence, watermarks } = quoteEventNames(events)
  const query = <Row extends object>(sql: string, ...values: unknown[]) =>
    withTablesOnly(client, () => queryRows<Row>(client, sql, ...values))
  refuseIf(
    await findColumnProblems(client, [
      [events.table, [events.sequence, ...per]],
      [events.watermarks.table, [events.watermarks.projector, events.watermarks.sequence, ...per]],
    ]),
  )
  const existing = await listProjectors(client, events)
  const configured = listLenses(events).flatMap(({ projectors }) => projectors)
  // A failed rebuild may have deleted the watermarks of a lens's projector. Its name is doubtful only if an unknown
  // name exists instead.
  const mayBeDeleted =
    existing.every((name) => configured.includes(name)) && (existing.length === 0 || configured.includes(projector))
  if (!existing.includes(projector) && !mayBeDeleted)
    refuseIf([`it has no watermark (projectors: ${formatNames(existing)})`])

  const key = `array[${per.map(columnAsText).join(', ')}]::text[]`
  const found = await query<{ values: string[]; last: string }>(
    `select ${key} as values, format('%s', max(${sequence})) as last from ${table}
     group by ${per.map(quoteIdentifier).join(', ') || '()'} having count(*) > 0 order by 1`,
  )
  const streams = found.map(({ values, last }) => ({
    key: Object.fromEntries(per.map((column, index) => [column, values[index] ?? ''])),
    lastEvent: BigInt(last),
  }))
  const read = async (selected: readonly EventStream[]) => {
    const rows = await query<{ values: string[]; position: string; version: string }>(
      `select ${key} as values, format('%s', ${watermarks.sequence}) as position, xmin::text as version
       from ${watermarks.table} where ${columnAsText(events.watermarks.projector)} = $1`,
      projector,
    )
    const byStream = Map.groupBy(rows, ({ values }) => JSON.stringify(values))
    return selected.map((stream) => {
      const [row, second] = byStream.get(JSON.stringify(per.map((column) => stream.key[column]))) ?? []
      if (second)
        refuseIf(['it has several watermarks for one stream, so "per" must name the columns that distinguish them'])
      return { position: BigInt(row?.position ?? 0), version: row?.version ?? '' }
    })
  }
  return { projector, streams, read }
}
