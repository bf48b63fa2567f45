/**
 * Assigns the files of a WAL archive to PostgreSQL clusters. Clusters reuse timeline numbers and segment names, so
 * files of different clusters must never be compared.
 *
 * `wal push` stores a file in the folder of its cluster. Files that earlier versions stored outside such a folder are
 * called unlabeled. Their cluster is read from the segment headers, which needs the decryption key.
 */
import { errors, HoldfastError } from '../../core/errors.ts'
import { createArtifactSource } from '../stream/artifact-source.ts'
import { type ArchivedWalFile, listWalFiles } from './files.ts'
import {
  findWalRecord,
  parsePieceName,
  parseWalName,
  qualifyWalName,
  type ReadableWalArchive,
  type WalRecord,
} from './layout.ts'
import { parseSegmentSystemId, SEGMENT_HEADER_BYTES } from './system-id.ts'

/** A WAL archive, with the decryption key if this machine has it. */
export type IdentifiableWalArchive = ReadableWalArchive & { identityFile?: string }

/** An archived file with the system identifier of its cluster. `systemId` is absent if the cluster is unknown. */
export type IdentifiedWalFile = ArchivedWalFile & { systemId?: string }

/**
 * Returns the files in the same order, each with the system identifier of its cluster. Throws if the store cannot be
 * read.
 */
export async function identifyWalFiles(
  archive: IdentifiableWalArchive,
  files: readonly ArchivedWalFile[],
): Promise<IdentifiedWalFile[]> {
  const identified = files.map((file): IdentifiedWalFile => ({ ...file, systemId: parseWalName(file.name).systemId }))
  const postgresFiles = identified
    .filter(({ name }) => parseWalName(name).kind !== 'other')
    .sort((a, b) => a.archivedAt.getTime() - b.archivedAt.getTime())
  const isSegment = ({ name }: ArchivedWalFile) => parseWalName(name).kind === 'segment'
  await identifySegments(
    archive,
    postgresFiles.filter((file) => isSegment(file) && file.systemId === undefined),
  )

  // PostgreSQL archives a history file before the segments of its timeline, so a file without a header takes the next
  // segment's cluster.
  let next = postgresFiles.findLast(isSegment)?.systemId
  for (const file of postgresFiles.toReversed()) {
    if (isSegment(file)) next = file.systemId
    else file.systemId ??= next
  }
  return identified
}

/**
 * Sets `systemId` on unlabeled segments, which must be in the order of archiving. One cluster follows another, so a
 * binary search finds each change of cluster with few downloads. Segments between two unreadable headers stay
 * unidentified.
 */
async function identifySegments(archive: IdentifiableWalArchive, segments: IdentifiedWalFile[]): Promise<void> {
  const [first, last] = [segments[0], segments.at(-1)]
  if (!first || !last) return
  for (const end of [first, last]) end.systemId ??= await readArchivedSystemId(archive, end.name)
  if (first.systemId === last.systemId) {
    for (const segment of segments) segment.systemId = first.systemId
  } else if (segments.length > 2) {
    const middle = Math.floor(segments.length / 2)
    await identifySegments(archive, segments.slice(0, middle + 1))
    await identifySegments(archive, segments.slice(middle))
  }
}

/**
 * Returns the system identifier in the header of an archived segment. Returns undefined without a key, or if the
 * segment is damaged.
 */
async function readArchivedSystemId(archive: IdentifiableWalArchive, name: string): Promise<string | undefined> {
  if (archive.identityFile === undefined) return undefined
  try {
    const record = await findWalRecord(archive, parseWalName(name))
    return record && parseSegmentSystemId(await readHeader(archive, record), record.artifact.plainBytes)
  } catch (error) {
    // Fetching the segment reports a missing key or damage. A failure of the store says nothing about the segment.
    if (error instanceof HoldfastError && !error.retryable && error.code !== 'CANCELLED') return undefined
    throw error
  }
}

async function readHeader({ store, identityFile }: IdentifiableWalArchive, { artifact }: WalRecord): Promise<Buffer> {
  const plain = await createArtifactSource({ store, identityFile }).read(artifact)
  let header = Buffer.alloc(0)
  for await (const chunk of plain as AsyncIterable<Buffer>) {
    header = Buffer.concat([header, chunk])
    if (header.length >= SEGMENT_HEADER_BYTES) break
  }
  return header
}

/**
 * Lists the completely archived files, each with the system identifier of its cluster. Throws if the store cannot be
 * read.
 */
export const listIdentifiedWalFiles = async (archive: IdentifiableWalArchive): Promise<IdentifiedWalFile[]> =>
  identifyWalFiles(archive, (await listWalFiles(archive)).files)

/** Returns the system identifiers of the clusters that have files in the list. */
export const listSystemIds = (files: readonly IdentifiedWalFile[]): string[] => [
  ...new Set(files.flatMap(({ systemId }) => systemId ?? [])),
]

/**
 * Returns the files of one cluster, and the files whose cluster is unknown. If a name exists both in the cluster's
 * folder and outside it, only the former is returned.
 */
export function selectClusterFiles(
  files: readonly IdentifiedWalFile[],
  systemId: string | undefined,
): IdentifiedWalFile[] {
  const candidates = files.filter((file) => file.systemId === undefined || file.systemId === systemId)
  const names = new Set(candidates.map(({ name }) => name))
  return candidates.filter(({ name }) => systemId === undefined || !names.has(`${systemId}/${name}`))
}

/**
 * Returns the system identifier of an unlabeled file, or undefined if it cannot be determined. Throws if the store
 * cannot be read.
 */
export async function identifyUnlabeledFile(
  archive: IdentifiableWalArchive,
  name: string,
): Promise<string | undefined> {
  const { kind } = parseWalName(name)
  if (kind === 'segment' || kind === 'partial') return readArchivedSystemId(archive, name)
  return (await listIdentifiedWalFiles(archive)).find((file) => file.name === name)?.systemId
}

/**
 * Returns the record of a file that the cluster `systemId` has archived, or undefined if it has archived no file of
 * that name.
 *
 * @param name - A file name without a system identifier.
 * @throws SIGNATURE_INVALID or INTEGRITY if the record is invalid.
 */
export async function findClusterWalRecord(
  archive: IdentifiableWalArchive,
  name: string,
  systemId: string | undefined,
): Promise<WalRecord | undefined> {
  const labeled = parseWalName(qualifyWalName(name, systemId))
  const record = await findWalRecord(archive, labeled)
  if (record || labeled.systemId === undefined) return record
  const unlabeled = await findWalRecord(archive, parseWalName(name))
  return unlabeled && ((await identifyUnlabeledFile(archive, name)) ?? systemId) === systemId ? unlabeled : undefined
}

/**
 * Returns the system identifier of the only cluster that has archived a file, for commands that run outside a data
 * directory. Returns undefined if the file is missing or its cluster is unknown.
 *
 * @throws TARGET_AMBIGUOUS if several clusters have a file of that name.
 */
export function findOnlyCluster(
  files: readonly IdentifiedWalFile[],
  name: string,
  archive: string,
): string | undefined {
  const matches = (file: IdentifiedWalFile) =>
    parseWalName(parsePieceName(file.name)?.segment ?? file.name).name === name
  const systemIds = listSystemIds(files.filter(matches))
  if (systemIds.length <= 1) return systemIds[0]
  throw errors.targetAmbiguous(`${archive} has a file ${name} for each of the clusters ${systemIds.join(' and ')}`, {
    object: name,
    next: `run the command in the cluster's data directory, or name the file as ${systemIds.at(-1)}/${name}`,
  })
}
