/** The log of the cluster, which `holdfast wal-push` archives. */
import { HoldfastError } from '../../core/errors.ts'
import { type Archive, DEFAULT_SEGMENT_BYTES, formatLsn, parseSegmentName } from '../../core/wal.ts'
import { heldIn, postgresLog } from '../../wal/contents.ts'
import { readWhole } from '../../wal/elsewhere.ts'
import { fetchWal, type FetchingArchive } from '../../wal/fetch.ts'
import { parseWalName } from '../../wal/names.ts'
import { findRecord } from '../../wal/record.ts'
import type { WalArchive } from '../postgres-physical/engine.ts'

export interface ShippedLog extends WalArchive {
  /** The base backups that the server noted in its log: where each begins, and when it ended. */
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

/** For a restore that needs only the log in its recovery point: it works while the archive is unreachable. */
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

/** The name has the segment, and the position in it. */
function beginningIn(name: string, segmentBytes: number): string {
  const { number } = parseSegmentName(name.slice(0, 24), segmentBytes) ?? { number: 0 }
  return formatLsn(BigInt(number) * BigInt(segmentBytes) + BigInt(`0x${name.slice(25, 33)}`))
}

/** As a driver is given it. */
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
