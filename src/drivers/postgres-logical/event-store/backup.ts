/**
 * Backs up an event store from one exported snapshot. In addition to the logical dump, stores SQL scripts of the event
 * log, the projector watermarks and each lens (the tables that a projector fills).
 */
import { errors, messageOf } from '../../../core/errors.ts'
import type { Artifact, Inventory } from '../../../core/records/schemas.ts'
import { type Client, withClient } from '../../../postgres/connection/client.ts'
import { withTablesOnly } from '../../../postgres/connection/session-settings.ts'
import type { BackupJob } from '../../../driver-kit/job.ts'
import type { BackupOutput } from '../../../core/records/driver-results.ts'
import { backUpDatabase } from '../backup.ts'
import { type EventStoreConfig, listParts } from '../../../postgres/dump-config.ts'
import type { DumpPart } from '../../../postgres/dump/pg-dump.ts'
import { addLastEvents } from '../../../postgres/event-store/processed-events.ts'
import { readGraphs } from './age-graphs.ts'
import { findEventColumnProblems, NAMES_ADVICE, requireNames } from '../../../postgres/event-store/configured-names.ts'
import {
  describeLog,
  readEventLog,
  readWatermarks,
  waitForSettledSequence,
} from '../../../postgres/event-store/event-log.ts'
import {
  type CatalogTable,
  coversTable,
  describeMissedPartitions,
  type Lens,
  listCatalogTables,
  listLenses,
  MISSING_LENSES_KEY,
  matchesTable,
  toDumpPattern,
} from '../../../postgres/event-store/lenses.ts'

export async function backUpEventStore(job: BackupJob<EventStoreConfig>): Promise<BackupOutput> {
  const { events } = job.config
  // The dump of a repair has only the rows of some tables.
  if (job.request.rowsOf) return backUpDatabase(job)

  // A missing or renamed table must not leave the events without a backup.
  const problems = await withClient(job.connection, { signal: job.signal }, (on) => findEventColumnProblems(on, events))
  if (problems.length > 0)
    return backUpDatabase(job, async ({ omissions }) => {
      const next = `It can be restored only as a whole. Restore the tables, or ${NAMES_ADVICE}`
      omissions.add({ id: 'separate-dump', cause: 'unavailable', reason: problems.join('; '), next }, [
        'the separate dumps of the event log and the lenses',
      ])
      return { artifacts: [] }
    })

  job.onProgress({ phase: 'wait for open transactions' })
  const boundary = await waitForSettledSequence(job)
  return backUpDatabase(job, async ({ read, store, omissions, signal, onWarning }) => {
    // An owner may have added an index since the preflight. The snapshot would not show it, but the planner uses it.
    const requireSafeTables = async () =>
      requireNames(
        'back up the event store',
        await withClient(job.connection, { signal }, (on) => findEventColumnProblems(on, events)),
      )
    const readState = async (client: Client) => {
      const log = await readEventLog(client, events, boundary, requireSafeTables)
      await requireSafeTables()
      const watermarks = await readWatermarks(client, events)
      await requireSafeTables()
      const recorded = { ...(await addLastEvents(client, events, watermarks)), ...(await readGraphs(client)) }
      return { log, recorded, tables: await listCatalogTables(client) }
    }
    const { log, recorded, tables } = await read((client) => withTablesOnly(client, () => readState(client)))
    const reason = boundary.unsettledReason ?? 'transactions were open during the backup'
    if (log.inFlight.length > 0)
      onWarning({
        id: 'source-changed',
        message: `the event log ends at ${log.max}, but is known to be complete only up to ${log.settled}: ${reason}`,
      })

    const inventory: Inventory = { ...describeLog(log), ...recorded }
    const lensPatterns = listLenses(events).flatMap(({ patterns }) => patterns)
    const missing = lensPatterns.filter((pattern) => !tables.some(({ name }) => matchesTable([pattern], name)))
    if (missing.length > 0) inventory[MISSING_LENSES_KEY] = { tables: missing.join(' ') }

    const artifacts: Artifact[] = []
    for (const { lens, ...part } of listScriptParts(job.config, tables)) {
      job.onProgress({ phase: part.part })
      try {
        if (lens?.patterns.every((pattern) => missing.includes(pattern)))
          throw errors.sourceUnfit('it has no tables', { object: part.part })
        const missed = lens && describeMissedPartitions(lens, tables)
        if (missed) throw errors.sourceUnfit(missed, { object: part.part })
        artifacts.push(...(await store(part)))
        if (lens) inventory[`part ${part.part}`] = { outcome: 'stored', tables: lens.patterns.join(' ') }
      } catch (error) {
        if (part.required || signal.aborted) throw error
        inventory[`part ${part.part}`] = { outcome: 'failed' }
        omissions.add({ id: 'separate-dump', cause: 'unavailable', reason: messageOf(error) }, [
          `the separate dump of ${part.part}`,
        ])
      }
    }
    return { artifacts, inventory }
  })
}

function listScriptParts(config: EventStoreConfig, tables: readonly CatalogTable[]) {
  const { table, outbox, watermarks } = config.events
  // pg_dump does not include the partitions of a named table.
  const select = (...names: string[]) => [
    ...new Set([...names, ...tables.filter((candidate) => coversTable(names, candidate)).map(({ name }) => name)]),
  ]
  const all: (DumpPart & { lens?: Lens })[] = [
    { part: 'eventlog', role: 'eventlog', required: true, tables: select(table, outbox.table) },
    { part: 'watermarks', role: 'watermarks', required: true, tables: select(watermarks.table) },
    ...listLenses(config.events).map((lens) => {
      return { part: lens.name, role: 'lens', required: false, tables: lens.patterns.map(toDumpPattern), lens }
    }),
  ]
  const parts: string[] = listParts(config)
  return all.filter(({ role }) => parts.includes(role === 'lens' ? 'lenses' : role))
}
