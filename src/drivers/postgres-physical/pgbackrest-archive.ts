import { mkdtemp, rm, stat } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { type WalArchiveListing, DEFAULT_SEGMENT_BYTES, parseHistory, inferSegmentBytes } from '../../core/wal.ts'
import { changeOwner, resolvePostgresUser } from '../postgres-common/folder.ts'
import type { EngineInfo, PhysicalEngine } from './engine.ts'
import type { PgbackrestClient } from './pgbackrest-call.ts'
import { parseArchivedSegmentName } from './pgbackrest-info.ts'

export function archiveMethods(
  { call, list, stanza }: PgbackrestClient,
  info: () => Promise<EngineInfo>,
  osUser: string | undefined,
): Pick<PhysicalEngine, 'archiveGet' | 'hasWal' | 'archive' | 'segmentBytes'> {
  const segmentBytesCache = new Map<string | undefined, number>()
  /** Returns the archive directory of a database system, by default the newest. An upgraded stanza has several. */
  async function findArchiveDir(systemId?: string): Promise<string | undefined> {
    if (systemId !== undefined) {
      const name = (await info()).archives[systemId]
      return name && `archive/${stanza}/${name}`
    }
    const { stdout } = await call('repo-ls', [], { operands: [`archive/${stanza}`] })
    const ids = stdout.split('\n').filter((name) => /^\d[\d.]*-\d+$/.test(name))
    const newest = ids.sort((a, b) => Number(a.split('-')[1]) - Number(b.split('-')[1])).at(-1)
    return newest && `archive/${stanza}/${newest}`
  }

  async function archiveGet(wal: string, to: string): Promise<boolean> {
    const { exitCode } = await call('archive-get', ['--no-archive-async'], { operands: [wal, to], accept: [0, 1] })
    return exitCode === 0
  }

  /**
   * Derives the segment size from the start positions of the backups. That is ambiguous if all of them started in the first segment after a
   * multiple of 4 GiB, so the fallback is to download a segment.
   */
  async function findSegmentBytes(of?: string): Promise<number | undefined> {
    const { backups, systemId } = await info()
    const own = backups.filter((backup) => backup.systemId === (of ?? systemId))
    const newest = own.at(-1)
    return (
      newest &&
      (inferSegmentBytes(own.map(({ walStart, lsnStart }) => ({ wal: walStart, lsn: lsnStart }))) ?? measureSegment(newest.walStop))
    )
  }

  async function measureSegment(wal: string): Promise<number | undefined> {
    const dir = await mkdtemp(join(tmpdir(), 'holdfast-wal-'))
    try {
      const user = resolvePostgresUser(osUser)
      if (user) await changeOwner(user, dir)
      return (await archiveGet(wal, join(dir, wal))) ? (await stat(join(dir, wal))).size : undefined
    } finally {
      await rm(dir, { recursive: true })
    }
  }

  async function segmentBytes(systemId?: string): Promise<number> {
    const bytes = segmentBytesCache.get(systemId) ?? (await findSegmentBytes(systemId))
    if (bytes !== undefined) segmentBytesCache.set(systemId, bytes)
    return bytes ?? DEFAULT_SEGMENT_BYTES
  }

  return {
    archiveGet,
    segmentBytes: () => segmentBytes(),

    async hasWal(wal) {
      const path = await findArchiveDir()
      if (!path) return false
      return (await list(`${path}/${wal.slice(0, 16)}`, [`--filter=^${wal}-`])).some((file) => parseArchivedSegmentName(file.path) === wal)
    },

    async archive(systemId): Promise<WalArchiveListing> {
      const path = await findArchiveDir(systemId)
      const files = path ? await list(path, ['--recurse']) : []
      const histories: WalArchiveListing['histories'] = {}
      for (const file of files) {
        const timeline = /^([0-9A-F]{8})\.history$/.exec(file.path)?.[1]
        if (!timeline) continue
        const { stdout } = await call('repo-get', [], { operands: [`${path}/${file.path}`] })
        histories[Number.parseInt(timeline, 16)] = parseHistory(stdout)
      }
      const segments = files.flatMap((file) => {
        const wal = parseArchivedSegmentName(file.path)
        return wal ? [{ wal, storedAt: file.storedAt, bytes: file.size }] : []
      })
      return { segmentBytes: await segmentBytes(systemId), segments, histories }
    },
  }
}
