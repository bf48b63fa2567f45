/** Describes what a restore in place removes from a live event store. */
import { plural } from '../../../core/format.ts'
import { recordChange } from '../../../driver-kit/confirm-in-place.ts'
import type { RestoreDiff } from '../../../driver-kit/driver.ts'
import type { RestoreJob } from '../../../driver-kit/job.ts'
import { type Client, queryRow, withClient } from '../../../postgres/connection/client.ts'
import { withDatabase } from '../../../postgres/connection/conninfo.ts'
import { withTablesOnly } from '../../../postgres/connection/session-settings.ts'
import type { EventsConfig, EventStoreConfig } from '../../../postgres/dump-config.ts'
import { findColumnProblems } from '../../../postgres/event-store/configured-names.ts'
import { hasRecordedLog, readRecordedLog } from '../../../postgres/event-store/event-log.ts'
import { formatNames, matchesTable } from '../../../postgres/event-store/lenses.ts'
import { quoteEventNames } from '../../../postgres/event-store/sql.ts'
import { estimateLoss } from '../../../postgres/restore/estimate-loss.ts'
import { locateTarget } from '../../../postgres/restore/restore-target.ts'
import { findLensesAhead } from './restore.ts'

const COUNT_TIMEOUT_MS = 10_000

/** Compares the live database with the result of the restore, which for a rewind differs from the recovery point. */
export async function diffEventStore(job: Omit<RestoreJob<EventStoreConfig>, 'dir'>): Promise<RestoreDiff> {
  const { config, manifest, options, signal } = job
  const { events } = config
  const { live, isCopy } = await locateTarget(job)
  const connection = withDatabase(job.connection, live)
  const { sequence } = options
  const emptied =
    sequence === undefined ? [] : findLensesAhead(events, manifest, sequence).filter(({ isMissing }) => !isMissing)

  // The row counts of the backup say nothing about the tables that the rewind changes afterwards.
  const rewound = sequence === undefined ? [] : [events.table, events.outbox.table]
  const patterns = [...rewound, ...emptied.flatMap((lens) => lens.patterns)]
  const parents = manifest.content?.partitionParents ?? {}
  const isSkipped = (table: string | undefined): boolean =>
    table !== undefined && (matchesTable(patterns, table) || isSkipped(parents[table]))
  const others = await estimateLoss({ ...job, isDump: true, connection, isSkipped })
  if (!hasRecordedLog(manifest)) return others

  const last = sequence === undefined ? readRecordedLog(manifest).max : BigInt(sequence)
  const lost = await withClient(connection, { signal }, (client) => describeLaterEvents(client, events, last))
  const own: RestoreDiff = { ...others, changes: [] }
  for (const table of rewound) recordChange(own, 'changed', table, `loses the rows after event ${last}`)
  for (const { name } of emptied) recordChange(own, 'changed', name, 'is emptied')

  const names = formatNames(emptied.map(({ name }) => name))
  const estimate = [
    ...(isCopy || !lost ? [] : [lost]),
    ...(emptied.length > 0 ? [`All rows of ${names}. These lenses are emptied, and must be rebuilt.`] : []),
    ...(sequence === undefined ? [] : [`All other tables go back to their state in ${manifest.id}.`]),
    ...(others.estimate ?? []),
  ]
  return { ...own, changes: [...own.changes, ...others.changes], estimate }
}

/** Returns a sentence with the number of live events after `last`, or undefined if there are none. */
async function describeLaterEvents(client: Client, events: EventsConfig, last: bigint): Promise<string | undefined> {
  const { table, sequence } = quoteEventNames(events)
  const unknown = `All events after ${last}. They could not be counted.`
  if ((await findColumnProblems(client, [[events.table, [events.sequence]]])).length > 0) return unknown

  await client.query(`set statement_timeout = ${COUNT_TIMEOUT_MS}`)
  const sql = `select count(*)::float8, format('%s', max(e.${sequence})) as max from ${table} e where e.${sequence} > $1`
  const count = () => queryRow<{ count: number; max: string }>(client, sql, String(last))
  const later = await withTablesOnly(client, count).catch(() => undefined)
  if (!later) return unknown
  if (later.count === 0) return undefined
  return `${plural(later.count, 'event')} after event ${last}, up to ${later.max}, and all that are written until the restore.`
}
