/** Checks one WAL archive: the record and the data of each file, and the gaps in PostgreSQL's timelines. */
import type { PointSummary } from '../../core/records/schemas.ts'
import {
  DEFAULT_SEGMENT_BYTES,
  parseLsn,
  parseSegmentName,
  segmentNameInHistory,
  segmentNumberAt,
  type WalArchiveListing,
} from '../../core/wal/lsns.ts'
import { mapConcurrently } from '../../util/concurrency/parallel.ts'
import { identifyWalFiles, listSystemIds, selectClusterFiles } from '../wal/clusters.ts'
import { findWalGaps } from '../wal/gaps.ts'
import { parseWalKey, parseWalName, qualifyWalName, readWalRecord, walRecordKey } from '../wal/layout.ts'
import { type ArchivedWalFile, listWalFiles, readPostgresArchive } from '../wal/list.ts'
import { selectSupersededPieces } from '../wal/pieces.ts'
import type { CheckedRecord, FoundDamage, Inspection } from './inspection.ts'

/** The segments of one gap that a pass reports. A repair continues with the next ones. */
const MAX_GAP_SEGMENTS = 10_000

/** An upload that has no record after this time is no longer running. */
const UPLOAD_TIME_MS = 24 * 3_600_000

/** The segment size and the number of the oldest archived segment, by system identifier. */
type ClusterRanges = Map<string | undefined, { segmentBytes: number; first?: number }>

type WalDamage = Omit<FoundDamage, 'points' | 'isNeeded'> & { name: string }

/**
 * Checks an archive with a complete listing.
 *
 * @param points - The recovery points of the sources that use the archive.
 */
export async function checkWalArchive(
  inspection: Inspection,
  name: string,
  points: readonly PointSummary[],
): Promise<FoundDamage[]> {
  const archive = { archive: name, store: inspection.store, verifier: inspection.verifier }
  const { files, unrecorded } = await listWalFiles(archive)
  const superseded = new Set(selectSupersededPieces(files).map((piece) => piece.name))
  const readable = new Set<string>()
  const checked = files.filter((file) => !superseded.has(file.name))
  const damage = (await mapConcurrently(checked, (file) => checkFile(inspection, name, file, readable))).flat()

  // Each cluster has its own segment size and gaps.
  const identified = await identifyWalFiles(archive, files)
  const systemIds = listSystemIds(identified)
  const clusters: ClusterRanges = new Map()
  const gaps = new Set(listLostFiles(inspection, name, files, unrecorded))
  for (const systemId of systemIds.length > 0 ? systemIds : [undefined]) {
    const own = selectClusterFiles(identified, systemId)
    const wal = await readPostgresArchive(
      archive,
      own,
      own.filter((file) => readable.has(file.name)),
    )
    const numbers = wal.segments.flatMap((segment) => parseSegmentName(segment.wal, wal.segmentBytes)?.number ?? [])
    clusters.set(systemId, { segmentBytes: wal.segmentBytes, first: numbers.sort((a, b) => a - b)[0] })
    for (const segment of listMissingSegments(wal)) gaps.add(qualifyWalName(segment, systemId))
  }
  const listAffected = (file: string) =>
    points.filter((point) => isReplayedFrom(point, file, clusters)).map(({ source, id }) => `${source}/${id}`)

  // A damaged segment that has become a gap was reported above.
  for (const file of files) gaps.delete(file.name)

  // A gap before every backup is not a loss. Segments are uploaded concurrently, so a gap may also have closed by now.
  const needed = [...gaps].filter((segment) => points.length === 0 || listAffected(segment).length > 0)
  const missing = await mapConcurrently(needed, async (segment): Promise<WalDamage[]> => {
    const target = describeRecord(name, segment)
    const fault = await inspection.checkRecord(target.key, () => target.validate(inspection))
    return fault ? [{ ...fault, target, name: segment }] : []
  })

  // Without recovery points, the base backups may come from another program.
  return [...damage, ...missing.flat()].map(({ name: file, ...found }) => {
    const affected = listAffected(file)
    return { ...found, points: affected, isNeeded: points.length === 0 || affected.length > 0 }
  })
}

/** Checks the record and the data of a file, and adds its name to `readable` if the record is valid. */
async function checkFile(
  inspection: Inspection,
  archive: string,
  { name, storedBytes, storageClass, lastCopy }: ArchivedWalFile,
  readable: Set<string>,
): Promise<WalDamage[]> {
  // Earlier copies are known to be damaged, and the last one replaces them.
  const record = describeRecord(archive, name, lastCopy)
  let objects: Awaited<ReturnType<CheckedRecord['validate']>> = []
  const recordFault = await inspection.checkRecord(record.key, async () => {
    objects = await record.validate(inspection)
    readable.add(name)
  })
  const [object] = objects
  const fault = object ? await inspection.checkObject(object, { size: storedBytes, storageClass }) : recordFault

  // Pruning deletes the record first.
  return fault && (await inspection.store.head(record.key)) ? [{ ...fault, target: object ?? record, name }] : []
}

const describeRecord = (archive: string, name: string, copy?: number): CheckedRecord => ({
  key: walRecordKey(archive, parseWalName(name), copy),
  validate: async (context) => [
    (await readWalRecord({ ...context, archive }, parseWalName(name), copy)).record.artifact,
  ],
})

/**
 * Returns the files that have lost their record without leaving a gap in a timeline: those with known damage, and those
 * outside a timeline whose data is left. A file before all others may have been pruned, unless it is a history file.
 */
function listLostFiles(
  { suspects }: Inspection,
  archive: string,
  files: ArchivedWalFile[],
  unrecorded: ArchivedWalFile[],
): string[] {
  const isOutsideTimeline = (name: string) => ['history', 'other'].includes(parseWalName(name).kind)
  const names = [
    ...[...suspects].flatMap((key) => parseWalKey(archive, key)?.name ?? []),
    ...unrecorded.flatMap(({ name, archivedAt }) =>
      isOutsideTimeline(name) && Date.now() - +archivedAt > UPLOAD_TIME_MS ? name : [],
    ),
  ]
  const listed = new Set(files.map(({ name }) => name))
  const { compare } = new Intl.Collator('en', { numeric: true })
  return names.filter((name) => {
    const { kind, systemId } = parseWalName(name)
    if (listed.has(name) || kind === 'piece') return false
    const isEarlier = ({ name: other }: ArchivedWalFile) =>
      parseWalName(other).kind === kind &&
      parseWalName(other).systemId === systemId &&
      (kind === 'other' ? compare(other, name) < 0 : other < name)
    return kind === 'history' || files.some(isEarlier)
  })
}

function listMissingSegments(wal: WalArchiveListing): Set<string> {
  const names = findWalGaps(wal).flatMap(({ to, segments }) => {
    const { timeline = 0, number: last = 0 } = parseSegmentName(to, wal.segmentBytes) ?? {}
    const length = Math.min(segments, MAX_GAP_SEGMENTS)
    return Array.from({ length }, (_, at) => segmentNameInHistory(last - segments + 1 + at, timeline, wal))
  })
  return new Set(names)
}

/** Returns true if a replay from a recovery point may need the file. It cannot if its own WAL was pruned. */
function isReplayedFrom({ position }: PointSummary, file: string, clusters: ClusterRanges): boolean {
  const { name, kind, timeline, systemId = position?.systemId } = parseWalName(file)
  if (kind === 'backup') return false
  if (!position || timeline === undefined) return true
  const { segmentBytes = DEFAULT_SEGMENT_BYTES, first = 0 } = clusters.get(systemId) ?? {}
  const { number = Number.POSITIVE_INFINITY } = parseSegmentName(name.slice(0, 24), segmentBytes) ?? {}
  const start = segmentNumberAt(parseLsn(position.lsn), segmentBytes)
  return systemId === position.systemId && position.timeline <= timeline && first - 1 <= start && start <= number
}
