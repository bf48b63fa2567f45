/**
 * Supplies a rewound site with the WAL that the primary has recycled since the failover. A standby without a
 * `restore_command` would wait for that WAL for ever, and so would a standby whose archive lacks it.
 */
import { readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, messageOf } from '../../core/errors.ts'
import { formatBytes } from '../../core/format.ts'
import {
  DEFAULT_SEGMENT_BYTES,
  parseHistory,
  parseLsn,
  segmentEnd,
  segmentNameInHistory,
  segmentNumberAt,
} from '../../core/wal/lsns.ts'
import type { ArchiveReader } from '../../driver-kit/capabilities.ts'
import {
  installWalRequestScript,
  serveWal,
  walRequestCommand,
} from '../../drivers/postgres-physical/basebackup/serve-wal.ts'
import { type Client, queryColumn, queryValue } from '../../postgres/connection/client.ts'
import { giveToPostgres } from '../../postgres/instance/isolated-instance.ts'
import { historyFileName, holdsSegment } from '../../postgres/replication/wal-files.ts'
import { forEachConcurrently } from '../../util/concurrency/parallel.ts'
import { readFreeBytes } from '../../util/filesystem/free-space.ts'
import { ifMissing } from '../../util/filesystem/missing-files.ts'
import { createProcessTempDir } from '../../util/filesystem/process-temp-dir.ts'
import { probeRestoreCommand } from '../archive-status.ts'
import { readSiteControlData } from '../control-data.ts'
import { readPosition, type Site, withSite } from '../site.ts'
import type { RebuildRequest } from './shared-steps.ts'

const CONCURRENT_DOWNLOADS = 4

/**
 * Calls `use` with a `restore_command` that this worker answers from `archive`. pg_rewind reads the site's WAL back to
 * the last checkpoint before the fork, which the site may have recycled. A file that cannot be read counts as missing.
 */
export async function withServedWal(
  { osUser, signal = new AbortController().signal }: Site,
  archive: ArchiveReader,
  use: (restoreCommand: string, signal: AbortSignal) => Promise<unknown>,
): Promise<unknown> {
  const dir = await createProcessTempDir('rewind')
  try {
    await giveToPostgres(dir, osUser)
    await installWalRequestScript(dir, osUser)
    // Most rewinds ask for nothing, and must not wait for a listing. The segment size only guides the prefetch.
    const listing = { segmentBytes: DEFAULT_SEGMENT_BYTES, segments: [], histories: {} }
    const archiveGet = (name: string, to: string) => archive.fetch(name, to).catch(() => false)
    const served = { archive: async () => listing, archiveGet, osUser }
    return await serveWal(served, dir, signal, (serving) => use(walRequestCommand(dir), serving))
  } finally {
    await rm(dir, { recursive: true, force: true })
  }
}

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

/**
 * Checks that a standby, the primary or the standby's `restore_command` has the next segment that it needs. Otherwise it
 * can never stream. Must run on the standby's host.
 *
 * @returns A clause that names the missing segment, or undefined.
 */
export async function findGoneWal(site: Site, primary: Site): Promise<string | undefined> {
  const [next] = (await listRecycledSegments({ site, primary }, site.dataDir)).missing
  if (next === undefined || (await probeRestoreCommand(site, next)) !== 'missing') return undefined
  return `neither ${primary.name} nor its archive has the WAL segment ${next}`
}

async function listRecycledSegments({ site, primary }: Pick<RebuildRequest, 'site' | 'primary'>, dir: string) {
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
export async function readPrimaryWal(client: Client, slot: string) {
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
