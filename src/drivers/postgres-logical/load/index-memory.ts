/** Repeats a statement whose index build fails for lack of `maintenance_work_mem`. */
import { messageOf } from '../../../core/errors.ts'
import { type Client, queryValue } from '../../../postgres/client.ts'

/** Matches an error that names the required amount, such as pgvector's "memory required is 191 MB, maintenance_work_mem is 128 MB". */
const MEMORY_REQUIRED = /^[^"]*?\b(\d+ ?[kMG]B)\b[^"]*\bmaintenance_work_mem\b/

/**
 * Runs `statement` outside a transaction, and repeats it with the `maintenance_work_mem` that its error names. The limit is half of
 * `effective_cache_size`, which is a server's only description of its memory. A scratch instance sets it to the worker's memory.
 *
 * @throws The statement's error. If the limit is the cause, the message says so.
 */
export async function withRequiredMemory(client: Client, statement: () => Promise<unknown>): Promise<void> {
  const tried = new Set<string>()
  // A build can ask several times, once for each of its phases.
  for (;;) {
    const failure = await statement().then(
      () => undefined,
      (error: unknown) => ({ error }),
    )
    if (!failure) return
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
    throw new Error(`${messageOf(failure.error)}, and a restore uses at most half of effective_cache_size, which is ${available}`)
  }
}
