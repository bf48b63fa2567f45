import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { run } from '../../process/run.ts'
import { markArchived } from './archive-status.ts'
import type { ArchivePush } from './drain.ts'
import { readTimelineBranchPoint } from './promote.ts'
import { readPosition, type Site, siteUser, withSite } from './site.ts'
import { type ArchiveGet, holdsSegment, readSegmentBytes } from './wal-files.ts'
import { parseLsn, segmentName, segmentStart } from './wal-position.ts'

/**
 * The search stops after finding this many archived segments. One is not enough, because pgBackRest archives in parallel and a crash can
 * leave gaps.
 */
const ARCHIVED_SEGMENTS_TO_FIND = 4

/**
 * Archives the segments that the promoted site received from the failed primary and that are missing from the archive. Without them,
 * point-in-time recovery cannot cross the failover. The server never archives them, because a standby marks all received segments as
 * archived.
 *
 * @returns The names of the segments, oldest first.
 */
export async function archiveInheritedWal(site: Site, archive: { push: ArchivePush; get: ArchiveGet }): Promise<string[]> {
  const walDir = join(site.dataDir, 'pg_wal')
  const fork = await readTimelineBranchPoint(site, (await withSite(site, readPosition)).timeline)
  const bytes = (await readSegmentBytes(walDir)) ?? 0
  const work = await mkdtemp(join(tmpdir(), 'holdfast-inherited-'))
  const missing: string[] = []
  try {
    let found = 0
    for (let at = segmentStart(parseLsn(fork.lsn), bytes) - BigInt(bytes); found < ARCHIVED_SEGMENTS_TO_FIND; at -= BigInt(bytes)) {
      const name = segmentName(fork.timeline, at, bytes)
      if (at <= 0n || !(await holdsSegment(join(walDir, name), at))) break
      if (await archive.get(name, join(work, name))) found++
      else missing.unshift(name)
    }
  } finally {
    await rm(work, { recursive: true, force: true })
  }
  for (const name of missing) {
    const command = archive.push({ name, path: join(walDir, name), pgPath: site.dataDir })
    await run({ user: siteUser(site), cwd: '/', ...command }, { signal: site.signal, timeoutMs: 120_000 })
    await markArchived(walDir, name)
  }
  return missing
}
