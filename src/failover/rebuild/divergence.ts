/** Finds the WAL position at which the two sites of a failover group diverged. */
import { readdir, readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, HoldfastError } from '../../core/errors.ts'
import { readSiteControlData } from '../control-data.ts'
import { exists, isDataDirReplaced, readOldDataRecord, standbySignalPath, type DivergencePoint } from './old-data-dir.ts'
import { getRebuildPaths } from './state.ts'
import type { Client } from '../../postgres/client.ts'
import { ifMissing } from '../../repository/stores/missing-files.ts'
import { readPosition, type Site, withSite } from '../site.ts'
import { findBranchLsn, historyFileName, findParentTimeline, parseLsn } from '../wal-files.ts'

/**
 * Finds where a fenced site diverged from the current primary, using the primary's timeline history.
 *
 * @throws NOT_READY if `primary` is a standby, or both sites are on the same timeline.
 * @throws TARGET_AMBIGUOUS if the sites have different clusters or unrelated timelines.
 * @throws NOT_FOUND if the old site has no data.
 */
export async function findDivergence(old: Site, primary: Site): Promise<DivergencePoint> {
  const folders = getRebuildPaths(old.dataDir)
  const noted = (await isDataDirReplaced(folders)) ? await readOldDataRecord(folders) : undefined
  const timeline = noted?.timeline ?? (await readLatestTimeline(old))
  return withSite(primary, async (client) => {
    const { timeline: current, standby, lsn: end } = await readPosition(client)
    if (standby) throw errors.notReady(`site ${primary.name} is a standby, not the primary`, { object: primary.name })
    await requireSameSystem(client, old, primary)
    if (current === timeline)
      throw errors.notReady(`sites ${old.name} and ${primary.name} are both on timeline ${current}: neither was promoted`, {
        object: primary.name,
      })
    const history = await readTimelineHistory(client, current)
    const endOfTimeline = (one: number) => (one === current ? end : findBranchLsn(history, one)) ?? '0/0'
    const lsn =
      findBranchLsn(history, timeline) ?? (await findManualPromotionLsn(noted ? folders.kept : old.dataDir, timeline, endOfTimeline))
    if (!lsn)
      throw errors.targetAmbiguous(
        `Cannot compare the sites: timeline ${timeline} of ${old.name} is not an ancestor of timeline ${current} of ${primary.name}`,
        { object: old.name, next: `copy ${old.name} anew from the primary: its data belongs to another branch` },
      )
    return { timeline, lsn }
  })
}

/**
 * Handles a site that was promoted by hand while the primary kept running. Returns the position at which its timeline branched off the
 * primary's history.
 */
async function findManualPromotionLsn(
  dataDir: string,
  timeline: number,
  endOfTimeline: (timeline: number) => string,
): Promise<string | undefined> {
  const parent = findParentTimeline(await readFile(join(dataDir, 'pg_wal', historyFileName(timeline)), 'utf8').catch(ifMissing('')))
  return parent && parseLsn(endOfTimeline(parent.timeline)) >= parseLsn(parent.lsn) ? parent.lsn : undefined
}

/**
 * Like `findDivergence`, but returns undefined if the site can only be recloned: its data is missing or unrelated, or it is a standby on
 * the primary's timeline.
 */
export async function tryFindDivergence(old: Site, primary: Site): Promise<DivergencePoint | undefined> {
  const standby = await exists(standbySignalPath(old.dataDir))
  const none = ['TARGET_AMBIGUOUS', 'NOT_FOUND', ...(standby ? ['NOT_READY'] : [])]
  return findDivergence(old, primary).catch((error: unknown) => {
    if (error instanceof HoldfastError && none.includes(error.code)) return undefined
    throw error
  })
}

/** Compares the system identifiers. A cluster that a package created on a new host is also on timeline 1, but is unrelated. */
async function requireSameSystem(client: Client, old: Site, primary: Site): Promise<void> {
  const { systemId } = await readSiteControlData(old).catch((error: unknown) => {
    // A rebuild may have moved the data away. The timeline then comes from the record of the old data directory.
    if (error instanceof HoldfastError && error.code === 'NOT_FOUND') return { systemId: undefined }
    throw error
  })
  const { rows } = await client.query<{ id: string }>('select system_identifier::text as id from pg_control_system()')
  if (systemId === undefined || systemId === rows[0]?.id) return
  throw errors.targetAmbiguous(`site ${old.name} has a different database cluster than site ${primary.name}`, {
    object: old.dataDir,
    next: `find out who needs that cluster; if nobody does, move it away`,
  })
}

/** Reads the history file of a timeline from the server. Timeline 1 has none. */
async function readTimelineHistory(client: Client, timeline: number): Promise<string> {
  if (timeline === 1) return ''
  const { rows } = await client.query<{ history: string }>('select pg_read_file($1) as history', [
    join('pg_wal', historyFileName(timeline)),
  ])
  return rows[0]?.history ?? ''
}

/**
 * Returns true if the site has diverged from the primary, and false if both are on the same timeline.
 * @throws SOURCE_UNREACHABLE if the primary does not answer.
 */
export async function hasDiverged(site: Site, primary: Site): Promise<boolean> {
  return findDivergence(site, primary).then(
    () => true,
    (error: unknown) => {
      if (error instanceof HoldfastError && error.code === 'TARGET_AMBIGUOUS') return true
      if (error instanceof HoldfastError && error.code === 'NOT_READY') return false
      throw error
    },
  )
}

/**
 * Returns the site's newest timeline. After a promotion the history file exists immediately, but the control file is updated only by the
 * first checkpoint.
 */
async function readLatestTimeline(site: Site): Promise<number> {
  const control = await readSiteControlData(site)
  const names = await readdir(join(site.dataDir, 'pg_wal')).catch(ifMissing<string[]>([]))
  const histories = names.filter((name) => /^[0-9A-F]{8}\.history$/.test(name)).map((name) => Number.parseInt(name.slice(0, 8), 16))
  return Math.max(control.timeline, ...histories)
}
