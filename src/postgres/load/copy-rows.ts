/** Sends the rows of one table to a server. Runs in the worker's main thread, or in copy-rows-program.ts. */
import { pipeline } from 'node:stream/promises'
import { from as copyFrom } from 'pg-copy-streams'
import { HoldfastError } from '../../core/errors.ts'
import { type Client, closeSession } from '../connection/client.ts'
import { runAllOrStop } from '../../util/concurrency/parallel.ts'

/** Each of `sessionCount` sessions runs the SQL `begin`, which opens a transaction, and then the statement `copy`. */
export interface CopyPlan {
  begin: string
  copy: string
  sessionCount: number
}

/**
 * Loads one table through parallel COPY sessions, which commit only after `batches` has ended, and so after the last
 * object's digest has matched.
 *
 * @returns False if the server has rejected the rows. The table is then unchanged.
 */
export async function copyRows(
  { begin, copy, sessionCount }: CopyPlan,
  batches: AsyncGenerator<Buffer>,
  { signal, connect }: { signal: AbortSignal; connect(signal: AbortSignal): Promise<Client> },
): Promise<boolean> {
  const failed = new AbortController()
  const sessions: Client[] = []
  const fill = (client: Client) => async () => {
    await client.query(begin)
    // The iterator has no `return` method, so a session that ends does not close the generator that all sessions share.
    await pipeline({ [Symbol.asyncIterator]: () => ({ next: () => batches.next() }) }, client.query(copyFrom(copy)))
  }
  try {
    const stopped = AbortSignal.any([signal, failed.signal])
    while (sessions.length < sessionCount) sessions.push(await connect(stopped))
    const isFilled = await runAllOrStop(sessions.map(fill), async () => failed.abort()).then(
      () => true,
      (error: unknown) => (error instanceof HoldfastError || signal.aborted ? Promise.reject(error) : false),
    )
    if (isFilled) for (const client of sessions) await client.query('commit')
    return isFilled
  } finally {
    await Promise.all([batches.return(undefined).catch(() => {}), ...sessions.map(closeSession)])
  }
}
