/** A worker may die between the commit and its answer. The next attempt asks the server what became of that transaction. */
import { readFile, rename, writeFile } from 'node:fs/promises'
import { HoldfastError } from '../core/errors.ts'
import type { Client } from '../drivers/postgres-common/connect.ts'
import { queryColumn } from './sessions.ts'

/**
 * Records the open transaction's ID and result in a file. Call it before the commit: if the worker dies, the next attempt asks the server
 * whether that transaction committed.
 */
export async function writeReceipt(live: Client, file: string, result: unknown): Promise<void> {
  const [transaction] = await queryColumn(live, 'select txid_current()')
  await writeFile(`${file}.${transaction}`, JSON.stringify({ transaction, result }), { flush: true })
  await rename(`${file}.${transaction}`, file)
}

/** Returns the result of an earlier attempt if it committed. Throws SOURCE_LOCKED while its transaction is still open. */
export async function findCommittedResult<T>(live: Client, file: string): Promise<T | undefined> {
  const text = await readFile(file, 'utf8').catch((error: NodeJS.ErrnoException) => {
    if (error.code !== 'ENOENT') throw error
  })
  if (text === undefined) return undefined
  const { transaction, result } = JSON.parse(text) as { transaction: string; result: T }
  const [status] = await queryColumn(live, 'select txid_status($1)', transaction)
  if (status === 'in progress')
    throw new HoldfastError('SOURCE_LOCKED', `An earlier attempt to copy back is still open, as transaction ${transaction}`)
  return status === 'committed' ? result : undefined
}
