/**
 * Repeats a statement of a load that has failed because it had too little `maintenance_work_mem`, or asked for too much
 * memory.
 */
import { errors, messageOf } from '../../core/errors.ts'
import { type Client, queryValue } from '../connection/client.ts'
import { parseServerError, type ServerError } from './server-errors.ts'

/** The settings with which a statement needs no dynamic shared memory, and only the memory of one process. */
export const NO_PARALLEL_WORKERS = { max_parallel_maintenance_workers: '0', max_parallel_workers_per_gather: '0' }

/**
 * Lowers the session's memory to PostgreSQL's defaults or below. A scratch instance has Holdfast's tuning in its
 * configuration file.
 */
const REDUCE_MEMORY_SQL = `select set_config(name, least(boot_val::int8, reset_val::int8)::text, false) from pg_settings
  where name in ('maintenance_work_mem', 'work_mem') union all select set_config(key, value, false) from json_each_text($1)`

/**
 * Throws a retryable PROCESS_FAILED if the server has run out of memory, which must not be reported as a rejected
 * object.
 */
export function rethrowOutOfMemory(error: ServerError | undefined): void {
  if (error?.kind !== 'out-of-memory') return
  throw errors.processFailed(`Cannot restore the whole dump: ${error.message}`, {
    retryable: true,
    next: 'give the server more memory, then restore again',
  })
}

/**
 * Matches an error that names the required amount, such as pgvector's "memory required is 191 MB, maintenance_work_mem
 * is 128 MB".
 */
const MEMORY_REQUIRED = /^[^"]*?\b(\d+ ?[kMG]B)\b[^"]*\bmaintenance_work_mem\b/

/**
 * Runs `statement` outside a transaction, and repeats it with the `maintenance_work_mem` that its error names. The
 * limit is half of `effective_cache_size`, which is a server's only description of its memory. A scratch instance sets
 * it to the worker's memory.
 *
 * If the server runs out of memory, repeats the statement with the default memory and without parallel workers. The
 * session keeps the changed settings.
 *
 * @throws The statement's error. If the limit is the cause, the message says so.
 */
export async function withRequiredMemory(client: Client, statement: () => Promise<unknown>): Promise<void> {
  const tried = new Set<string>()
  let isReduced = false
  // A build can ask several times, once for each of its phases.
  for (;;) {
    const failure = await statement().then(
      () => undefined,
      (error: unknown) => ({ error }),
    )
    if (!failure) return

    if (!isReduced && parseServerError(messageOf(failure.error)).kind === 'out-of-memory') {
      // This fails if the statement has aborted a transaction of its own. The first error is then the useful one.
      await client.query(REDUCE_MEMORY_SQL, [NO_PARALLEL_WORKERS]).catch(() => Promise.reject(failure.error))
      isReduced = true
      // The build may ask again for an amount that only its parallel workers could not get.
      tried.clear()
      continue
    }

    const amount = MEMORY_REQUIRED.exec(messageOf(failure.error))?.[1]
    if (amount === undefined || tried.has(amount)) throw failure.error
    tried.add(amount)
    const isRaised = await queryValue<string | undefined>(
      client,
      `select set_config('maintenance_work_mem', $1, false) where pg_size_bytes($1) <= pg_size_bytes(current_setting('effective_cache_size')) / 2`,
      amount,
    )
    if (isRaised) continue
    const available = await queryValue(client, 'show effective_cache_size')
    throw new Error(
      `${messageOf(failure.error)}, and a restore uses at most half of effective_cache_size, which is ${available}`,
    )
  }
}
