/** Lets a replay cross a timeline switch at which a prepared transaction was open. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { parseLsn, segmentName, segmentNameInHistory, segmentNumberAt } from '../../core/wal/lsns.ts'
import { giveToPostgres } from '../../postgres/instance/isolated-instance.ts'
import { getRequiredSettings, readControlData } from './recovery-settings.ts'
import type { ArchivedWal } from './segment-reader.ts'

/**
 * Puts each segment in which a timeline forks into `pg_wal`, under the name that it has on the parent timeline. Does
 * nothing if the backup allows no prepared transactions.
 *
 * PostgreSQL fetches only the child's copy of that segment. It then looks for the PREPARE record in the parent's copy,
 * and exits if that is missing: findings/postgres-prepared-timeline-switch.sh.
 */
export async function provideForkSegments(
  { listing, timeline, base, fetch, binDir, osUser }: ArchivedWal,
  dataDir: string,
): Promise<void> {
  const forks = (listing.histories[timeline] ?? []).filter((fork) => fork.timeline >= base.timeline)
  if (forks.length === 0) return
  if (getRequiredSettings(await readControlData(dataDir, binDir, osUser))['max_prepared_transactions'] === '0') return
  for (const fork of forks) {
    const number = segmentNumberAt(parseLsn(fork.lsn), listing.segmentBytes)
    const name = segmentName({ timeline: fork.timeline, number }, listing.segmentBytes)
    const file = join(dataDir, 'pg_wal', name)
    const marker = join(dataDir, 'pg_wal', 'archive_status', `${name}.done`)
    if (!(await fetch(segmentNameInHistory(number, timeline, listing), file))) continue
    // The copy differs from the parent's real segment after the fork, so it must never be archived.
    await writeFile(marker, '')
    for (const path of [file, marker]) await giveToPostgres(path, osUser)
  }
}
