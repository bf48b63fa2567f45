/**
 * Read-only checks that an event store can be backed up and matches its configuration. A mismatch degrades the backup,
 * but never prevents it.
 */
import { type Client, withClient } from '../../../postgres/connection/client.ts'
import type { Job, PreflightResult, SourcePreflightCheck } from '../../../driver-kit/job.ts'
import { adviceCheck, noteCheck, warningCheck } from '../../../driver-kit/checks.ts'
import type { EventsConfig, EventStoreConfig } from '../../../postgres/dump-config.ts'
import { preflightDatabase } from '../preflight.ts'
import {
  findEventColumnProblems,
  findOverlapProblems,
  findPatternProblems,
  findProjectorProblems,
  listTableNames,
  NAMES_ADVICE,
} from '../../../postgres/event-store/configured-names.ts'
import { findEventSequence, listProjectors } from '../../../postgres/event-store/event-log.ts'
import {
  formatNames,
  listCatalogTables,
  listEventTables,
  listLenses,
  listUncoveredTables,
  UNCOVERED_ADVICE,
} from '../../../postgres/event-store/lenses.ts'

export async function preflightEventStore(job: Job<EventStoreConfig>): Promise<PreflightResult> {
  const { events } = job.config
  const result = await preflightDatabase(job)
  // Without the grants, reading the watermarks would throw and hide the check that names the missing grants.
  if (result.checks.some(({ name, ok }) => name === 'grants' && !ok)) return result
  await withClient(job.connection, {}, async (client) => {
    await client.query('set lock_timeout = 10000')
    const problems = await findEventColumnProblems(client, events)
    result.checks.push(
      warningCheck(
        'events',
        problems.length === 0,
        problems.join('; ') || listEventTables(events).join(', '),
        NAMES_ADVICE,
      ),
    )
    if (problems.length === 0)
      result.checks.push(await checkEventSequence(client, events), ...(await checkLenses(client, events)))
  })
  return result
}

async function checkEventSequence(client: Client, events: EventsConfig): Promise<SourcePreflightCheck> {
  const sequence = await findEventSequence(client, events)
  const ok = sequence?.cache === '1' && sequence.increment === '1'
  const detail = ok
    ? 'the event sequence has cache 1 and increment 1'
    : 'Holdfast cannot tell which event numbers are still uncommitted, so it assumes that any gap may be filled later'
  return noteCheck(
    'sequence',
    ok,
    detail,
    `use a sequence with cache 1 and increment 1 for ${events.table}.${events.sequence}`,
  )
}

async function checkLenses(client: Client, events: EventsConfig): Promise<SourcePreflightCheck[]> {
  const lenses = listLenses(events)
  const tables = await listCatalogTables(client)
  const projectors = await listProjectors(client, events)
  const patterns = lenses.flatMap((lens) => lens.patterns)
  const problems = [
    ...findProjectorProblems(lenses, projectors),
    ...findPatternProblems(patterns, listTableNames(tables)),
    ...findPatternProblems(events.otherTables, [
      ...new Set(tables.flatMap(({ name, ancestors }) => [name, ...ancestors])),
    ]),
    ...findOverlapProblems(events, lenses, tables),
  ]
  const detail = problems.join('; ') || formatNames(lenses.map(({ name }) => name))
  const uncovered = listUncoveredTables(events, tables)
  const coverage = uncovered.length === 0 ? 'every table is accounted for' : `no lens covers ${formatNames(uncovered)}`
  const checks = [
    warningCheck('lenses', problems.length === 0, detail, NAMES_ADVICE),
    adviceCheck('derived data', uncovered.length === 0, coverage, UNCOVERED_ADVICE),
  ]
  if (projectors.length > 0 || lenses.length === 0) return checks
  return [
    ...checks,
    adviceCheck(
      'projectors',
      false,
      `${events.watermarks.table} is empty, so their names were not checked`,
      'start them',
    ),
  ]
}
