/** A copy-back that fills the disk of the live server would stop every application on it. */
import { HoldfastError } from '../core/errors.ts'
import { formatBytes } from '../core/readable.ts'
import { readTablespaceFreeSpace } from '../drivers/postgres-common/server-space.ts'
import type { RowsToCopy } from './rows.ts'
import { type TableRestoreSessions, queryColumn } from './sessions.ts'

/** Estimated disk usage as a multiple of the row size: the temporary table, the target table, its indexes, and the WAL for the last two. */
const DISK_USAGE_FACTOR = 5

/** Throws SPACE_SHORT if the rows could fill the live server's disk and stop its applications. Requires a superuser. */
export async function requireLiveDiskSpace({ restored, live }: TableRestoreSessions, all: readonly RowsToCopy[]): Promise<void> {
  let need = 0
  for (const { from } of all)
    need += DISK_USAGE_FACTOR * Number(await queryColumn(restored, `select coalesce(sum(pg_column_size(t.*)), 0) from ${from}`))
  // A server without a shell or `df` cannot report its free space. Skip the check in that case.
  const space = await readTablespaceFreeSpace(live).catch(() => undefined)
  if (space && space.free < need)
    throw new HoldfastError(
      'SPACE_SHORT',
      `Cannot copy back: ${space.name} on the live server has ${formatBytes(space.free)} free, and the rows need about ${formatBytes(need)}`,
      { object: space.name, next: 'free space there or enlarge the disk, then copy back again' },
    )
}
