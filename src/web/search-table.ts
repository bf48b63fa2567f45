/** Searches the WAL for a table's transactions while a browser or an agent waits. */
import { createSilentContext } from '../core/progress.ts'
import { listTableTransactions } from '../restore/undo/search-wal.ts'
import { createSemaphore } from '../util/concurrency/semaphore.ts'
import type { WebContext } from './api.ts'

const BRIEF_SEARCH_BYTES = 256 * 1024 ** 2

const searches = createSemaphore(1)

/**
 * Searches the newest 256 MB of WAL, or with `isFurther` as much as a restore does. One search runs at a time. Returns
 * undefined for a source without WAL.
 */
export function searchTableBriefly(
  context: Pick<WebContext, 'config' | 'services' | 'client'>,
  { source, table, isFurther }: { source: string; table: string; isFurther?: boolean },
  signal: AbortSignal,
) {
  const query = { source, tables: [table], maxBytes: isFurther ? undefined : BRIEF_SEARCH_BYTES }
  return searches.run(() => listTableTransactions({ ...context, ...createSilentContext(signal) }, query), { signal })
}
