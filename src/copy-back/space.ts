/** A copy-back that fills the disk of the live server would stop every application on it. */
import { HoldfastError } from '../core/errors.ts'
import { bytes } from '../core/readable.ts'
import { databaseSpace } from '../drivers/postgres-common/server-space.ts'
import type { RowsToCopy } from './rows.ts'
import { type Sessions, valuesOf } from './sessions.ts'

/** An estimate: the temporary table, the table, its indexes, and the WAL of those two. */
const COPIES = 5

/** Throws SPACE_SHORT. Only a superuser can ask a server for its free space. */
export async function requireSpace({ restored, live }: Sessions, all: readonly RowsToCopy[]): Promise<void> {
  let need = 0
  for (const { from } of all) need += COPIES * Number(await valuesOf(restored, `select coalesce(sum(pg_column_size(t.*)), 0) from ${from}`))
  // A server without a shell or `df` cannot tell. That is no reason to keep the rows from it.
  const space = await databaseSpace(live).catch(() => undefined)
  if (space && space.free < need)
    throw new HoldfastError(
      'SPACE_SHORT',
      `Cannot copy back: ${space.name} on the live server has ${bytes(space.free)} free, and the rows need about ${bytes(need)}`,
      { object: space.name, next: 'free space there or enlarge the disk, then copy back again' },
    )
}
