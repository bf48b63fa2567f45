/**
 * Gives a rewound site the WAL that the primary has recycled since the failover. A standby without a `restore_command`
 * would wait for that WAL for ever.
 */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, messageOf } from '../../core/errors.ts'
import { formatBytes } from '../../core/format.ts'
import { parseHistory, parseLsn, segmentEnd, segmentNameInHistory, segmentNumberAt } from '../../core/wal/lsns.ts'
import type { ArchiveReader } from '../../driver-kit/capabilities.ts'
import { type Client, queryColumn, queryValue } from '../../postgres/connection/client.ts'
import { giveToPostgres } from '../../postgres/instance/isolated-instance.ts'
import { historyFileName, holdsSegment } from '../../postgres/replication/wal-files.ts'
import { forEachConcurrently } from '../../util/concurrency/parallel.ts'
import { readFreeBytes } from '../../util/filesystem/free-space.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
import { readSiteControlData } from '../control-data.ts'
import { readPosition, withSite } from '../site.ts'
import type { RebuildRequest } from './shared-steps.ts'

const CONCURRENT_DOWNLOADS = 4

/**
 * Fetches the segments that neither the rewound data directory `dir` nor the primary has. The group's slot must exist.
 *
 * @throws REWIND_FAILED if such a segment cannot be fetched, or they do not fit. The site must then be cloned.
 */
export async function provideRecycledWal(request: RebuildRequest, dir: string, archive?: ArchiveReader): Promise<void> {
  const { site, primary } = request
  const walDir = join(dir, 'pg_wal')
  const { missing, segmentBytes } = await listRecycledSegments(request, dir)
  const refuse = (reason: string) =>
    errors.rewindFailed(
      `Cannot rewind site ${site.name}: ${primary.name} has recycled the WAL that it needs, and ${reason}`,
      {
        object: site.dataDir,
      },
    )

  // The replay needs room too.
  const bytes = missing.length * segmentBytes
  if (bytes > (await readFreeBytes(walDir)) / 2) throw refuse(`those ${formatBytes(bytes)} would fill its disk`)

  const fetchWhole = async (segment: string) =>
    (await archive?.has(segment)) && archive?.fetch(segment, join(walDir, segment))
  if (missing.length > 0) request.onProgress?.('fetching WAL from the archive')
  await forEachConcurrently(missing, CONCURRENT_DOWNLOADS, async (segment) => {
    site.signal?.throwIfAborted()
    const isFound = await fetchWhole(segment).catch((error: unknown) => {
      site.signal?.throwIfAborted()
      throw refuse(`the archive cannot be read: ${messageOf(error)}`)
    })
    if (!isFound) throw refuse(`no archive has ${segment}`)
    await giveToPostgres(join(walDir, segment), site.osUser)
  })
}

async function listRecycledSegments({ site, primary }: RebuildRequest, dir: string) {
  const control = await readSiteControlData({ ...site, dataDir: dir })
  const segmentBytes = Number(control.raw['Bytes per WAL segment'])
  const toNumber = (lsn: string) => segmentNumberAt(parseLsn(lsn), segmentBytes)

  // pg_rewind writes no label if it had nothing to rewind.
  const label = await readFile(join(dir, 'backup_label'), 'utf8').catch(ifMissing(''))
  const start = /^START WAL LOCATION: (\S+)/.exec(label)?.[1] ?? control.redoLsn
  const { timeline, history, heldLsn, present } = await withSite(primary, (client) =>
    readPrimaryWal(client, primary.database.slot),
  )

  const listing = { segmentBytes, segments: [], histories: { [timeline]: history } }
  const missing: string[] = []
  for (let number = toNumber(start); number < toNumber(heldLsn); number++) {
    const segment = segmentNameInHistory(number, timeline, listing)
    const isLocal = await holdsSegment(join(dir, 'pg_wal', segment), segmentEnd(number - 1, segmentBytes))
    if (!isLocal && !present.has(segment)) missing.push(segment)
  }
  return { missing, segmentBytes }
}

/** Returns the primary's timeline with its history, its WAL files, and the position from which the slot keeps them. */
async function readPrimaryWal(client: Client, slot: string) {
  const { timeline } = await readPosition(client)
  const historySql = `select pg_read_file('pg_wal/' || $1)`
  const heldSql = `select coalesce(max(r.restart_lsn), pg_current_wal_lsn())::text from pg_replication_slots r where r.slot_name = $1`
  return {
    timeline,
    history: timeline === 1 ? [] : parseHistory(await queryValue(client, historySql, historyFileName(timeline))),
    heldLsn: await queryValue(client, heldSql, slot),
    present: new Set(await queryColumn(client, `select pg_ls_dir('pg_wal')`)),
  }
}
