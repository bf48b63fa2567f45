/** Read access to the WAL archive that `holdfast wal push` fills. */
import { errors } from '../../../core/errors.ts'
import { type WalArchiveListing, DEFAULT_SEGMENT_BYTES, formatLsn, parseSegmentName } from '../../../core/wal.ts'
import { listWalFiles, readPostgresArchive } from '../../../repository/wal/list.ts'
import { fetchWal } from '../../../repository/wal/fetch.ts'
import { findWalRecord, parseWalName, type FetchableWalArchive } from '../../../repository/wal/layout.ts'
import type { WalArchive } from '../engine.ts'
import { readWalWithFallback } from '../../../repository/replicas.ts'

export interface PushedWalArchive extends WalArchive {
  /** Lists the backup history files in the archive, with the start position of each backup and the time the file was archived. */
  backups(): Promise<{ name: string; wal: string; lsn(segmentBytes: number): string; at: string }[]>
  segmentBytes(): Promise<number>
}

export function createWalArchive(name: string, open: () => Promise<FetchableWalArchive>): PushedWalArchive {
  const read = async (): Promise<WalArchiveListing> => {
    const archive = await open()
    return readPostgresArchive(archive, (await listWalFiles(archive)).held)
  }
  return {
    stanza: name,
    archive: read,
    segmentBytes: async () => (await read()).segmentBytes,
    hasWal: async (wal) => (await findWalRecord(await open(), parseWalName(wal))) !== undefined,
    async archiveGet(wal, to) {
      const { found } = await readWalWithFallback(await open(), (place) => fetchWal(place, wal, to))
      return found !== undefined
    },
    async backups() {
      const { held } = await listWalFiles(await open())
      return held
        .filter((one) => parseWalName(one.name).kind === 'backup')
        .map(({ name, archivedAt }) => ({
          name,
          wal: name.slice(0, 24),
          lsn: (segmentBytes) => parseBackupStartLsn(name, segmentBytes),
          at: archivedAt.toISOString(),
        }))
    },
  }
}

/**
 * Returns an empty archive, for a restore that needs only the WAL in its recovery point. Such a restore works while the real archive is
 * unreachable.
 */
export function emptyWalArchive(name: string, segmentBytes = DEFAULT_SEGMENT_BYTES): PushedWalArchive {
  return {
    stanza: name,
    archive: async () => ({ segmentBytes, segments: [], histories: {} }),
    segmentBytes: async () => segmentBytes,
    hasWal: async () => false,
    archiveGet: async () => false,
    backups: async () => [],
  }
}

/** Returns the start LSN that the name of a backup history file encodes as `<segment>.<offset>.backup`. */
function parseBackupStartLsn(name: string, segmentBytes: number): string {
  const { number } = parseSegmentName(name.slice(0, 24), segmentBytes) ?? { number: 0 }
  return formatLsn(BigInt(number) * BigInt(segmentBytes) + BigInt(`0x${name.slice(25, 33)}`))
}

/** Returns the named archive, which is opened on first use. If opening fails, the next call retries it. */
export function openWalArchive(name: string, archive: ((name: string) => Promise<FetchableWalArchive>) | undefined): PushedWalArchive {
  let opened: Promise<FetchableWalArchive> | undefined
  return createWalArchive(name, () => {
    if (!archive) throw errors.unexpected('the driver has no access to its log archive', { object: name })
    opened ??= archive(name)
    opened.catch(() => {
      opened = undefined
    })
    return opened
  })
}
