/** Read access to the WAL archive that `holdfast wal-push` fills. */
import { HoldfastError } from '../../core/errors.ts'
import { type Archive, DEFAULT_SEGMENT_BYTES, formatLsn, parseSegmentName } from '../../core/wal.ts'
import { heldIn, postgresLog } from '../../wal/contents.ts'
import { readWhole } from '../../wal/elsewhere.ts'
import { fetchWal, type FetchingArchive } from '../../wal/fetch.ts'
import { parseWalName } from '../../wal/names.ts'
import { findRecord } from '../../wal/record.ts'
import type { WalArchive } from '../postgres-physical/engine.ts'

export interface ShippedLog extends WalArchive {
  /** Lists the backup history files in the archive, with the start position of each backup and the time the file was archived. */
  backups(): Promise<{ name: string; wal: string; lsn(segmentBytes: number): string; at: string }[]>
  segmentBytes(): Promise<number>
}

export function shippedLog(name: string, open: () => Promise<FetchingArchive>): ShippedLog {
  const read = async (): Promise<Archive> => {
    const archive = await open()
    return postgresLog(archive, (await heldIn(archive)).held)
  }
  return {
    stanza: name,
    archive: read,
    segmentBytes: async () => (await read()).segmentBytes,
    hasWal: async (wal) => (await findRecord(await open(), parseWalName(wal))) !== undefined,
    async archiveGet(wal, to) {
      const { found } = await readWhole(await open(), (place) => fetchWal(place, wal, to))
      return found !== undefined
    },
    async backups() {
      const { held } = await heldIn(await open())
      return held
        .filter((one) => parseWalName(one.name).kind === 'backup')
        .map(({ name, archivedAt }) => ({
          name,
          wal: name.slice(0, 24),
          lsn: (segmentBytes) => beginningIn(name, segmentBytes),
          at: archivedAt.toISOString(),
        }))
    },
  }
}

/**
 * Returns an empty archive, for a restore that needs only the WAL in its recovery point. Such a restore works while the real archive is
 * unreachable.
 */
export function emptyLog(name: string, segmentBytes = DEFAULT_SEGMENT_BYTES): ShippedLog {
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
function beginningIn(name: string, segmentBytes: number): string {
  const { number } = parseSegmentName(name.slice(0, 24), segmentBytes) ?? { number: 0 }
  return formatLsn(BigInt(number) * BigInt(segmentBytes) + BigInt(`0x${name.slice(25, 33)}`))
}

/** Returns the named archive, which is opened on first use. If opening fails, the next call retries it. */
export function openLog(name: string, archive: ((name: string) => Promise<FetchingArchive>) | undefined): ShippedLog {
  let opened: Promise<FetchingArchive> | undefined
  return shippedLog(name, () => {
    if (!archive) throw new HoldfastError('UNEXPECTED', 'the driver has no access to its log archive', { object: name })
    opened ??= archive(name)
    opened.catch(() => {
      opened = undefined
    })
    return opened
  })
}
