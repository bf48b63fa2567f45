/** The file names, object keys and signed records of a WAL archive, as specified in docs/format.md. */
import { z } from 'zod'
import { misplacedRecordError, readRecord } from '../catalog/signed-records.ts'
import type { Verifier } from '../catalog/signing.ts'
import { errors, ignoreErrorCodes, isDiskError, isIntegrityError } from '../../core/errors.ts'
import { artifactSchema, defineRecord } from '../../core/records/schemas.ts'
import { type StoreReader, findKeyProblem } from '../stores/store.ts'

/**
 * The key prefix of all WAL archives. Recovery points have a different prefix, so that listing them does not scan WAL
 * segments.
 */
export const WAL_ROOT = 'holdfast/wal/v1/'
/** `wal.json`, or `wal.2.json` and so on for a file that was stored again because it was damaged. */
const RECORD_FILE = /^wal(?:\.([2-9]|[1-9]\d+))?\.json$/
/** Says that a receiver found the file damaged, and could not receive it again. */
const DAMAGE_MARKER_FILE = 'damaged.txt'
/** The folder for files whose names are not PostgreSQL WAL names. */
const OTHER_FOLDER = 'other'
const MAX_NAME_LENGTH = 200

type WalKind = 'segment' | 'partial' | 'piece' | 'backup' | 'history' | 'other'

export interface WalName {
  name: string
  kind: WalKind
  /** The timeline ID from the file name. Set only for PostgreSQL WAL files. */
  timeline?: number
  /** The system identifier of the PostgreSQL cluster in whose folder the file is stored. */
  systemId?: string
}

const NAME_PATTERNS: [WalKind, RegExp][] = [
  ['segment', /^[0-9A-F]{24}$/],
  ['partial', /^[0-9A-F]{24}\.partial$/],
  ['piece', /^[0-9A-F]{24}\.[0-9A-F]{8}-[0-9A-F]{8}\.piece$/],
  ['backup', /^[0-9A-F]{24}\.[0-9A-F]{8}\.backup$/],
  ['history', /^[0-9A-F]{8}\.history$/],
]

const QUALIFIED_NAME = /^(\d{1,20})\/([0-9A-F]{8}[^/]+)$/

const classifyName = (name: string): WalKind => NAME_PATTERNS.find(([, form]) => form.test(name))?.[0] ?? 'other'

/**
 * Returns `<system identifier>/<file name>`, which is unique in an archive with several clusters. Returns the name
 * unchanged if the cluster is unknown, or if the name is not a plain PostgreSQL WAL file name.
 */
export const qualifyWalName = (name: string, systemId: string | undefined): string =>
  systemId === undefined || classifyName(name) === 'other' ? name : `${systemId}/${name}`

/**
 * Classifies a file name and extracts its timeline. Names that PostgreSQL does not use have the kind `other`. Also
 * accepts the result of {@link qualifyWalName}.
 *
 * @throws INPUT_INVALID unless the name is a valid key segment of at most 200 characters.
 */
export function parseWalName(name: string): WalName {
  const [, systemId, fileName = ''] = QUALIFIED_NAME.exec(name) ?? []
  if (classifyName(fileName) !== 'other') return { ...parseWalName(fileName), systemId }
  if (name.length > MAX_NAME_LENGTH || name.includes('/') || findKeyProblem(name)) {
    throw errors.inputInvalid(`Cannot archive a file named ${JSON.stringify(name)}`, {
      object: name,
      next: `use 1 to ${MAX_NAME_LENGTH} printable ASCII characters without "/" and "\\", and do not start with "."`,
    })
  }
  const kind = classifyName(name)
  return kind === 'other' ? { name, kind } : { name, kind, timeline: Number.parseInt(name.slice(0, 8), 16) }
}

export const archivePrefix = (archive: string): string => `${WAL_ROOT}${archive}/`

/** Returns the key prefix of a file's record and data objects. */
export function walFilePrefix(archive: string, { name, timeline, systemId }: WalName): string {
  const clusterFolder = systemId === undefined ? '' : `${systemId}/`
  return `${archivePrefix(archive)}${clusterFolder}${timeline === undefined ? OTHER_FOLDER : name.slice(0, 8)}/${name}/`
}

/** Returns the key of a file's record. The copies of a file are numbered from 1, and each has its own record and data. */
export const walRecordKey = (archive: string, name: WalName, copy = 1): string =>
  `${walFilePrefix(archive, name)}${copy === 1 ? 'wal.json' : `wal.${copy}.json`}`

/** Returns the key of the marker that `markLostFiles` writes. */
export const walDamageMarkerKey = (archive: string, name: WalName): string =>
  `${walFilePrefix(archive, name)}${DAMAGE_MARKER_FILE}`

/**
 * Parses an object key of a WAL archive. Returns the qualified name of the archived file, and the number of the `copy`
 * if the object is a signed record. Returns undefined for unrelated keys.
 */
export function parseWalKey(archive: string, key: string) {
  const [, systemId, name, file = ''] =
    /^(?:(\d{1,20})\/)?[^/]+\/([^/]+)\/([^/]+)$/.exec(key.slice(archivePrefix(archive).length)) ?? []
  if (name === undefined || (systemId !== undefined && classifyName(name) === 'other')) return undefined
  const record = RECORD_FILE.exec(file)
  return {
    name: qualifyWalName(name, systemId),
    copy: record ? Number(record[1] ?? 1) : undefined,
    isDamageMarker: file === DAMAGE_MARKER_FILE || undefined,
  }
}

/** The bytes of `segment` from the offset `from` up to, but excluding, the offset `to`. */
export interface WalPiece {
  segment: string
  from: number
  to: number
}

/** Parses the name of a piece, or returns undefined for other files. `segment` keeps the name's system identifier. */
export function parsePieceName(name: string): WalPiece | undefined {
  if (parseWalName(name).kind !== 'piece') return undefined
  const [segment = '', from = '', to = ''] = name.split(/[.-]/)
  return { segment, from: Number.parseInt(from, 16), to: Number.parseInt(to, 16) }
}

/**
 * The signed record of an archived file. It is written once, after the data; a file without a record is not archived.
 */
export const walRecordSchema = defineRecord('wal', {
  archive: z.string(),
  name: z.string(),
  /** The system identifier of the PostgreSQL cluster that wrote the file, if it is known. */
  systemId: z.string().optional(),
  archivedAt: z.iso.datetime({ offset: true }),
  /** The file's modification time. Everything logged up to that time is in this file or an earlier one. */
  writtenAt: z.iso.datetime({ offset: true }),
  /**
   * Set by a receiver: the time of the last commit up to the end of this file, by the server's clock. Null if it has
   * received no commit since it connected.
   */
  lastCommitAt: z.iso.datetime({ offset: true }).nullable().optional(),
  holdfastVersion: z.string(),
  /** The size of the whole segment, if the file is a piece of one. */
  segmentBytes: z.number().int().optional(),
  /**
   * Describes the encrypted object that holds the WAL file. Must include the digest and size of the plaintext, so that
   * a repeated upload of the file can be compared with the first. Ciphertexts cannot be compared, because they differ
   * on every upload.
   */
  artifact: artifactSchema.required({ contentBlake3: true, plainBytes: true }),
  encryption: z.object({ recipients: z.array(z.string()) }),
  /**
   * The ancestors of the timeline, if the file is a timeline history file. Storing them here allows gap detection
   * without a decryption key.
   */
  history: z.array(z.object({ timeline: z.number().int(), lsn: z.string() })).optional(),
})
export type WalRecord = z.infer<typeof walRecordSchema>

/** The name, store and signature verifier needed to read the records of a WAL archive. */
export interface ReadableWalArchive {
  archive: string
  store: StoreReader
  verifier: Verifier
  /** If true, a listing may take the middle of a long timeline from a cache. See `listArchiveObjects`. */
  canUseCache?: boolean
}

/** A WAL archive with the identity needed to decrypt its files. */
export interface FetchableWalArchive extends ReadableWalArchive {
  identityFile: string | undefined
  /** The name of the replica repository, if a replica is read instead of the archive's own repository. */
  replicaRepository?: string
  /**
   * Opens all reachable copies of this WAL archive, one per repository. The method is absent if only one repository is
   * configured.
   */
  replicas?(): Promise<FetchableWalArchive[]>
}

/**
 * Calls `read` with the number of each copy of a file, until a call finds no damage.
 *
 * @throws The error of the first copy if all copies are damaged, or any other error of `read`.
 */
export async function tryWalCopies<T>(
  { archive, store }: Omit<ReadableWalArchive, 'verifier'>,
  name: WalName,
  read: (copy: number) => Promise<T>,
): Promise<T> {
  let damage: unknown
  for (let copy = 1; ; copy++) {
    try {
      return await read(copy)
    } catch (error) {
      if (!isIntegrityError(error) && !isDiskError(error)) throw error
      damage ??= error
    }
    if (!(await store.head(walRecordKey(archive, name, copy + 1)))) throw damage
  }
}

/**
 * Returns the first valid record of a file, or undefined if the file is not archived.
 *
 * @throws SIGNATURE_INVALID or INTEGRITY if no record is valid.
 */
export const findWalRecord = (archive: ReadableWalArchive, name: WalName): Promise<WalRecord | undefined> =>
  readValidWalRecord(archive, name).catch(ignoreErrorCodes('NOT_FOUND'))

/** Like {@link findWalRecord}, but throws NOT_FOUND if the file is not archived. */
export const readValidWalRecord = (archive: ReadableWalArchive, name: WalName): Promise<WalRecord> =>
  tryWalCopies(archive, name, async (copy) => (await readWalRecord(archive, name, copy)).record)

/**
 * Reads and validates the signed record of one copy of a WAL file, and returns it with its stored bytes.
 *
 * @throws NOT_FOUND if that copy does not exist.
 * @throws SIGNATURE_INVALID or INTEGRITY if the record is invalid, belongs to another file, or describes a piece whose
 *   size differs from its range.
 */
export async function readWalRecord(
  archive: ReadableWalArchive,
  name: WalName,
  copy = 1,
): Promise<{ record: WalRecord; bytes: Buffer }> {
  const key = walRecordKey(archive.archive, name, copy)
  const { record, bytes } = await readRecord(archive, walRecordSchema, key)
  // A valid record that was copied from another name, cluster or archive would supply the wrong WAL.
  if (record.archive !== archive.archive || record.name !== name.name || record.systemId !== name.systemId)
    throw misplacedRecordError(key, `it belongs to ${record.archive} ${qualifyWalName(record.name, record.systemId)}`)
  requireWholePiece(record.name, record.artifact.plainBytes, key)
  return { record, bytes }
}

/**
 * Throws INTEGRITY if `name` is a piece whose range does not have `size` bytes. A recovery would take the missing bytes
 * for the end of the WAL.
 *
 * @param object - Names the piece in the error.
 */
export function requireWholePiece(name: string, size: number, object = name): void {
  const piece = parsePieceName(name)
  if (!piece || piece.to - piece.from === size) return
  const message = `${object} is damaged: the piece has ${size} bytes, but its range has ${piece.to - piece.from}`
  throw errors.integrity(message, { object })
}

/** Returns true if a key has the name of an archived file's record, data or damage marker, in any archive. */
export function isWalKey(key: string): boolean {
  const [archive = ''] = key.slice(WAL_ROOT.length).split('/')
  const parsed = key.startsWith(WAL_ROOT) && !findKeyProblem(key) && parseWalKey(archive, key)
  return !!parsed && (parsed.copy !== undefined || !!parsed.isDamageMarker || /\.(age|zst)$/.test(key))
}
