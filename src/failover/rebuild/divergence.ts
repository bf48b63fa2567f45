/** Finds the WAL position at which the two sites of a failover group diverged. */
import { readdir } from 'node:fs/promises'
import { join } from 'node:path'
import { isDeepStrictEqual } from 'node:util'
import { errors, ignoreErrorCodes } from '../../core/errors.ts'
import { parseHistory, parseLsn, parseSegmentTimeline } from '../../core/wal/lsns.ts'
import { type Client, queryValue } from '../../postgres/connection/client.ts'
import { ifMissing, pathExists } from '../../util/filesystem/missing-files.ts'
import { readSiteControlData } from '../control-data.ts'
import { readPosition, type Site, withSite } from '../site.ts'
import { findBranchLsn, historyFileName, readHistoryFile } from '../../postgres/replication/wal-files.ts'
import { type DivergencePoint, isDataDirReplaced, readOldDataRecord, standbySignalPath } from './old-data-dir.ts'
import { getRebuildPaths } from './progress-file.ts'

/**
 * Finds where a fenced site diverged from the current primary, using the primary's timeline history.
 *
 * @throws NOT_READY if `primary` is a standby, or both sites are on the same timeline.
 * @throws TARGET_AMBIGUOUS if the sites have different clusters or unrelated timelines.
 * @throws NOT_FOUND if the old site has no data.
 */
export async function findDivergence(old: Site, primary: Site): Promise<DivergencePoint> {
  const paths = getRebuildPaths(old.dataDir)
  const record = (await isDataDirReplaced(paths)) ? await readOldDataRecord(paths) : undefined
  const timeline = record?.timeline ?? (await readLatestTimeline(old))
  return withSite(primary, async (client) => {
    const { timeline: current, standby, lsn: end } = await readPosition(client)
    if (standby) throw errors.notReady(`site ${primary.name} is a standby, not the primary`, { object: primary.name })
    await requireSameSystem(client, old, primary)
    // Timeline 1 has no history file.
    const history =
      current === 1 ? '' : await queryValue(client, 'select pg_read_file($1)', join('pg_wal', historyFileName(current)))
    const ownHistory = await readHistoryFile(join(record ? paths.kept : old.dataDir, 'pg_wal'), timeline)

    // Either site may have started timelines of its own, even with the same numbers, so the first difference of the
    // histories counts.
    const own = parseHistory(ownHistory)
    const primaries = parseHistory(history)
    const index = own.findIndex((fork, at) => !isDeepStrictEqual(fork, primaries[at]))
    const ownFork = own[index]
    if (!ownFork && current === timeline)
      throw errors.notReady(
        `sites ${old.name} and ${primary.name} are both on timeline ${current}: neither was promoted`,
        {
          object: primary.name,
        },
      )
    const common = ownFork?.timeline ?? timeline
    const leftAt = common === current ? end : findBranchLsn(history, common)
    const lsn = ownFork && leftAt && parseLsn(ownFork.lsn) <= parseLsn(leftAt) ? ownFork.lsn : leftAt
    if (!lsn || (ownFork && common === current && lsn !== ownFork.lsn))
      throw errors.targetAmbiguous(
        `Cannot compare the sites: timeline ${timeline} of ${old.name} is not an ancestor of timeline ${current} of ${primary.name}`,
        { object: old.name, next: `clone ${old.name} from the primary: its timeline is unrelated` },
      )
    return { timeline, lsn }
  })
}

/**
 * Finds the WAL position at which the site `old` diverged from the primary, so that `old` can be rewound to that
 * position.
 *
 * Returns undefined if `old` has no data, has unrelated data, or is a standby on the primary's timeline. The caller
 * must then clone the primary instead of rewinding.
 */
export async function tryFindDivergence(old: Site, primary: Site): Promise<DivergencePoint | undefined> {
  const standby = await pathExists(standbySignalPath(old.dataDir))
  const divergence = findDivergence(old, primary).catch(ignoreErrorCodes('TARGET_AMBIGUOUS', 'NOT_FOUND'))
  return standby ? divergence.catch(ignoreErrorCodes('NOT_READY')) : divergence
}

/**
 * Throws TARGET_AMBIGUOUS if the two sites hold unrelated PostgreSQL clusters. Compares system identifiers, because
 * unrelated clusters can have the same timeline ID.
 */
async function requireSameSystem(client: Client, old: Site, primary: Site): Promise<void> {
  // A rebuild may have moved the data away. The timeline then comes from the record of the old data directory.
  const control = await readSiteControlData(old).catch(ignoreErrorCodes('NOT_FOUND'))
  if (
    !control ||
    control.systemId === (await queryValue(client, 'select system_identifier::text from pg_control_system()'))
  )
    return
  throw errors.targetAmbiguous(`site ${old.name} has a different database cluster than site ${primary.name}`, {
    object: old.dataDir,
    next: `if that cluster is not needed, move its data directory elsewhere`,
  })
}

/**
 * Returns true if the site has diverged from the primary, and false if both are on the same timeline.
 * @throws SOURCE_UNREACHABLE if the primary does not answer.
 */
export async function hasDiverged(site: Site, primary: Site): Promise<boolean> {
  const divergence = findDivergence(site, primary).catch(ignoreErrorCodes('TARGET_AMBIGUOUS'))
  return (await divergence.then(() => true, ignoreErrorCodes('NOT_READY'))) ?? false
}

/**
 * Returns the site's newest timeline, from its control file and history files. After a promotion the history file
 * exists immediately, but only the first checkpoint updates the control file.
 */
export async function readLatestTimeline(site: Site): Promise<number> {
  const control = await readSiteControlData(site)
  const names = await readdir(join(site.dataDir, 'pg_wal')).catch(ifMissing<string[]>([]))
  const histories = names.filter((name) => /^[0-9A-F]{8}\.history$/.test(name)).map(parseSegmentTimeline)
  return Math.max(control.timeline, ...histories)
}
