/** Searches the WAL for a table's transactions while a browser or an agent waits. */
import { randomUUID } from 'node:crypto'
import type { TableTransactions } from '../contract/undo.ts'
import { messageOf } from '../core/errors.ts'
import { createSilentContext } from '../core/progress.ts'
import { hasSearchableWal } from '../drivers/registry.ts'
import { appendToAuditLogs } from '../repository/catalog/audit-replication.ts'
import { listTableTransactions } from '../restore/undo/search-wal.ts'
import { createSemaphore } from '../util/concurrency/semaphore.ts'
import type { WebContext } from './api.ts'
import type { Principal } from './roles.ts'

const BRIEF_SEARCH_BYTES = 256 * 1024 ** 2

const searches = createSemaphore(1)

/**
 * Writes an audit record, and searches the newest 256 MB of WAL, or with `isFurther` as much as a restore does. One
 * search runs at a time. The calling route must have the effect `probes`.
 *
 * @returns Undefined for a source without WAL. If the audit log is not writable, a `problem` instead of a search.
 */
export async function searchTableBriefly(
  context: Pick<WebContext, 'config' | 'services' | 'client'>,
  person: Principal,
  { source, table, isFurther }: { source: string; table: string; isFurther?: boolean },
  signal: AbortSignal,
): Promise<TableTransactions | undefined> {
  const { config, services } = context
  if (!hasSearchableWal(config, source)) return undefined

  // The search decrypts the WAL and opens sessions on the live database, so the record comes first.
  const at = new Date().toISOString()
  const identity = {
    workflow: 'searchWal',
    subject: source,
    workflowId: `search-wal/${source}/${at}`,
    runId: randomUUID(),
  }
  const report = { source, table, requestedBy: person.name, authentication: person.by }
  const preferred = config.sources[source]?.repository
  try {
    await appendToAuditLogs(services, config, { ...identity, at, outcome: 'started', report }, { preferred })
  } catch (error) {
    return {
      problem: `The WAL cannot be searched from here, because the audit log is not writable: ${messageOf(error)}. A restore of the table searches it on a worker`,
    }
  }

  const query = { source, tables: [table], maxBytes: isFurther ? undefined : BRIEF_SEARCH_BYTES }
  return searches.run(() => listTableTransactions({ ...context, ...createSilentContext(signal) }, query), { signal })
}
