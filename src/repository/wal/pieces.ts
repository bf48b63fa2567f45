/**
 * Pieces are the byte ranges of a WAL segment that streaming stores before the segment is complete. Each is an archived
 * file of its own. Pieces may overlap, because two receivers can run at once.
 */
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { readWalWithFallback } from '../try-repositories.ts'
import { type ArchivedWalFile, listWalFiles } from './files.ts'
import {
  type FetchableWalArchive,
  parsePieceName,
  parseWalName,
  qualifyWalName,
  type ReadableWalArchive,
  readValidWalRecord,
  walFilePrefix,
  type WalPiece,
} from './layout.ts'
import { omitLostFiles } from './lost-files.ts'

const formatOffset = (offset: number) => offset.toString(16).toUpperCase().padStart(8, '0')

/** Returns the file name of a piece, such as `000000010000000000000003.00000000-000001A8.piece`. */
export const formatPieceName = ({ segment, from, to }: WalPiece): string =>
  `${segment}.${formatOffset(from)}-${formatOffset(to)}.piece`

type PieceFile = ArchivedWalFile & WalPiece

const selectPieces = (files: readonly ArchivedWalFile[]): PieceFile[] =>
  files.flatMap((file) => {
    const piece = parsePieceName(file.name)
    return piece ? { ...file, ...piece } : []
  })

/** Returns the pieces whose whole segment, of the same cluster and timeline, is among `files`. */
export function selectSupersededPieces(files: readonly ArchivedWalFile[]): ArchivedWalFile[] {
  const names = new Set(files.map(({ name }) => name))
  return selectPieces(files).filter(({ segment }) => names.has(segment))
}

/** Returns, for each segment that has only pieces, the pieces that lead from its start to the first missing byte. */
export function listPieceChains(files: readonly ArchivedWalFile[]): PieceFile[][] {
  const names = new Set(files.map(({ name }) => name))
  const chains = new Map<string, PieceFile[]>()
  for (const piece of selectPieces(files).sort((a, b) => a.from - b.from || b.to - a.to)) {
    const chain = chains.get(piece.segment) ?? []
    const end = chain.at(-1)?.to ?? 0
    if (!names.has(piece.segment) && piece.from <= end && piece.to > end) chains.set(piece.segment, [...chain, piece])
  }
  return [...chains.values()]
}

/** Lists the pieces of one segment, and the whole segment if it is archived. Throws if the store cannot be read. */
export async function listSegmentFiles(archive: ReadableWalArchive, segment: string, systemId: string | undefined) {
  const name = parseWalName(qualifyWalName(segment, systemId))
  if (name.kind !== 'segment' || systemId === undefined) return []
  return (await listWalFiles(archive, walFilePrefix(archive.archive, name).slice(0, -1))).files
}

/**
 * Returns the pieces that a recovery joins in place of a missing segment, in order, each with its signed record.
 *
 * @throws NOT_FOUND if a piece was deleted meanwhile.
 * @throws SIGNATURE_INVALID or INTEGRITY if a record is invalid.
 */
export async function readPieceChain(archive: FetchableWalArchive, segment: string, systemId: string | undefined) {
  return mapConcurrently(await listPieceChain(archive, segment, systemId), async ({ name, from }) => ({
    from,
    record: await readPieceRecord(archive, name),
  }))
}

/** Reads the record of a piece, from a replica if it is damaged. `name` includes the system identifier. */
export const readPieceRecord = async (archive: FetchableWalArchive, name: string) =>
  (await readWalWithFallback(archive, (copy) => readValidWalRecord(copy, parseWalName(name)))).found

/** Like {@link readPieceChain}, without the records. */
export async function listPieceChain(archive: ReadableWalArchive, segment: string, systemId: string | undefined) {
  const [chain = []] = listPieceChains(await omitLostFiles(archive, await listSegmentFiles(archive, segment, systemId)))
  return chain
}
