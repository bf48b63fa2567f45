/** Builds, parses and lists the object keys of a repository, as specified in docs/format.md. */
import { AUDIT_SCOPE, type MissingRecords } from '../../contract/expected-records.ts'
import { errors } from '../../core/errors.ts'
import { parsePointId, formatKeyTimestamp } from '../../core/points/ids.ts'
import { PROBE_ROOT } from '../stores/probe.ts'
import { findKeyProblem, listObjects, type StoreReader, type ObjectInfo } from '../stores/store.ts'

export const CATALOG_ROOT = 'holdfast/v1/'
export const SETS_PREFIX = `${CATALOG_ROOT}sets/`
/** Top-level folders whose names cannot be used for sources. */
export const RESERVED_NAMES = ['sets', 'index']

const NAME_PATTERN = /^[a-z0-9][a-z0-9_-]{0,62}$/
const NUMBER_WIDTH = 12

export function sourcePrefix(source: string): string {
  if (!NAME_PATTERN.test(source) || RESERVED_NAMES.includes(source)) {
    throw errors.inputInvalid(
      `"${source}" is not a valid source name: use lower case letters, digits, "-" and "_", and none of ${RESERVED_NAMES.join(', ')}`,
      { object: source },
    )
  }
  return `${CATALOG_ROOT}${source}/`
}

/** Returns the key prefix of all objects of a recovery point. */
export function pointPrefix(source: string, id: string): string {
  const prefix = sourcePrefix(source)
  if (!parsePointId(id))
    throw errors.inputInvalid(`"${id}" is not a recovery point ID, such as 20251018_214530_manual`, { object: id })
  return `${prefix}${id}/`
}

export const manifestKey = (source: string, id: string): string => `${pointPrefix(source, id)}manifest.json`
/** Returns the key of the marker that reserves a recovery point ID during a backup. */
export const reservationKey = (source: string, id: string): string => `${pointPrefix(source, id)}reserved.json`
/**
 * Returns the key prefix of a recovery point's artifacts. Each attempt uses different keys below it, so a stale attempt
 * cannot overwrite data.
 */
export const dataPrefix = (source: string, id: string): string => `${pointPrefix(source, id)}data/`
export const verificationsPrefix = (source: string, id: string): string => `${pointPrefix(source, id)}verifications/`
export const holdsPrefix = (source: string, id: string): string => `${pointPrefix(source, id)}holds/`
/**
 * Returns the key prefix of a recovery point's key rotation records, which contain the encryption headers for new
 * recipients.
 */
export const rotationsPrefix = (source: string, id: string): string => `${pointPrefix(source, id)}keys/`

/**
 * Returns the object key for a record that is named after its timestamp. If `attempt` is greater than 1, it is appended
 * to the name to avoid a collision.
 */
export function timestampedKey(prefix: string, at: string, attempt = 1): string {
  return `${prefix}${formatKeyTimestamp(new Date(at))}${attempt > 1 ? `-${attempt}` : ''}.json`
}

/**
 * Returns the key prefix of the rows that a rebuild exports from an old primary. They may exist nowhere else, so
 * Holdfast never deletes them.
 *
 * @param lsn - The position at which the old primary diverged.
 */
export const lostWritesPrefix = (source: string, lsn: string, at: Date): string =>
  `${sourcePrefix(source)}lost-${lsn.replace('/', '-').toLowerCase()}/${formatKeyTimestamp(at)}/`

export const indexPrefix = `${CATALOG_ROOT}index/`
/** The audit log only grows, so it is outside `CATALOG_ROOT`, where every listing would have to page through it. */
export const AUDIT_ROOT = 'holdfast/audit/v1/records/'
export const auditLogPrefix = (writer: string): string => `${AUDIT_ROOT}${requireWriterName(writer)}/`
export const AUDIT_INDEX_ROOT = 'holdfast/audit/v1/index/'
export const DELETIONS_ROOT = 'holdfast/audit/v1/deletions/'
export const INVENTORIES_ROOT = 'holdfast/databases/v1/'
export const KITS_PREFIX = 'holdfast/kits/v1/'
export const CHECKS_PREFIX = 'holdfast/checks/v1/'
/** The bytes of the objects that a repair has replaced. Holdfast never reads or deletes them. */
export const DAMAGED_ROOT = 'holdfast/damaged/v1/'
export const TAKEOVERS_PREFIX = 'holdfast/takeovers/v1/'
export const PROMOTIONS_ROOT = 'holdfast/promotions/v1/'
/** Returns the object key of a numbered record. The number is padded with zeros, so that keys sort in numeric order. */
export const numberedKey = (prefix: string, number: number): string =>
  `${prefix}${String(number).padStart(NUMBER_WIDTH, '0')}.json`

/** Returns the object keys of missing records, such as `holdfast/v1/orders/<id>/manifest.json`. */
export const listMissingObjectKeys = (missing: readonly MissingRecords[]): string[] =>
  missing.flatMap(({ scope, keys }) =>
    keys.map((key) => (scope === AUDIT_SCOPE ? AUDIT_ROOT + key : `${CATALOG_ROOT}${scope}/${key}`)),
  )

/**
 * Returns the numbers of the numbered records below a prefix, in ascending order. Ignores keys that have another
 * format.
 */
export async function listKeyNumbers(store: StoreReader, prefix: string): Promise<number[]> {
  const names = (await listObjects(store, prefix)).map(({ key }) => key.slice(prefix.length))
  return names.filter((name) => /^\d{12}\.json$/.test(name)).map((name) => Number.parseInt(name, 10))
}

/**
 * The number of audit records per folder. The folder depends on the number and not on the date, so that two workers
 * which append at the turn of a month still compete for the same key.
 */
const AUDIT_FOLDER_SIZE = 10_000
const auditFolder = (writer: string, number: number): string =>
  `${auditLogPrefix(writer)}${String(Math.floor(number / AUDIT_FOLDER_SIZE)).padStart(8, '0')}/`

export const auditRecordKey = (writer: string, number: number): string =>
  numberedKey(auditFolder(writer, number), number)

/** Returns the position of an audit record, or undefined if the key does not name a record. */
export function parseAuditKey(key: string): { writer: string; number: number } | undefined {
  const [, writer = '', digits] = /^([^/]+)\/\d+\/(\d+)\.json$/.exec(key.slice(AUDIT_ROOT.length)) ?? []
  const number = Number(digits)
  return NAME_PATTERN.test(writer) && key === auditRecordKey(writer, number) ? { writer, number } : undefined
}

/**
 * Returns the numbers of a writer's audit records, in ascending order.
 *
 * @param from - A number that the chain has reached. The listing then begins at its folder, and ends before the next
 *   empty folder.
 */
export async function listAuditNumbers(store: StoreReader, writer: string, from = 0): Promise<number[]> {
  const list = async (prefix: string) =>
    (await listObjects(store, prefix)).flatMap(({ key }) => parseAuditKey(key)?.number ?? [])
  if (from < AUDIT_FOLDER_SIZE) return list(auditLogPrefix(writer))
  const numbers = await list(auditFolder(writer, from))
  for (let next = from + AUDIT_FOLDER_SIZE; ; next += AUDIT_FOLDER_SIZE) {
    const found = await list(auditFolder(writer, next))
    if (found.length === 0) return numbers
    numbers.push(...found)
  }
}

export interface PointKey {
  source: string
  id: string
  kind: 'manifest' | 'reservation' | 'data' | 'verification' | 'hold' | 'keys' | 'other'
}

/**
 * Returns the recovery point that a key belongs to and the kind of object. Returns undefined if the key is outside all
 * recovery points, or if it is a foreign file.
 */
export function parsePointKey(key: string): PointKey | undefined {
  if (!key.startsWith(CATALOG_ROOT)) return undefined
  const [source = '', id = '', ...rest] = key.slice(CATALOG_ROOT.length).split('/')
  if (RESERVED_NAMES.includes(source) || !NAME_PATTERN.test(source) || !parsePointId(id)) return undefined
  const entry = rest.join('/')
  const [kind] = POINT_ENTRIES.find(([, pattern]) => pattern.test(entry)) ?? []
  return kind && (kind !== 'data' || !findKeyProblem(key)) ? { source, id, kind } : undefined
}

/** Returns the IDs of the recovery points under which these objects are stored, sorted and once each. */
export const listOwnerIds = (keys: readonly string[]): string[] =>
  [...new Set(keys.flatMap((key) => parsePointKey(key)?.id ?? []))].sort()

/** The name that `timestampedKey` generates for a record. */
const TIMESTAMPED_NAME = String.raw`\d{8}T\d{9}Z(-\d+)?\.json`

/** The names of the objects of a recovery point. */
const POINT_ENTRIES: [PointKey['kind'], RegExp][] = [
  ['data', /^data\/(.+\.(age|zst)|(.+-)?chunk-index(\.\d+)?)$/],
  ['manifest', /^manifest\.json$/],
  ['verification', new RegExp(`^verifications/${TIMESTAMPED_NAME}$`)],
  ['hold', new RegExp(`^holds/${TIMESTAMPED_NAME}$`)],
  ['keys', new RegExp(`^keys/${TIMESTAMPED_NAME}$`)],
  ['reservation', /^reserved\.json$/],
  ['other', /^progress\.\d+\.json$/],
]

/**
 * The keys of the other objects, apart from audit records and WAL archives: each prefix with the pattern of the rest.
 */
const OTHER_KEYS: [prefix: string, pattern: RegExp][] = [
  [SETS_PREFIX, /^\d{8}_\d{6}_[\w-]+\.json$/],
  [CATALOG_ROOT, /^[\w-]+\/lost-[0-9a-f]+-[0-9a-f]+\/\d{8}T\d{9}Z\/lost\.[^/]+\.(age|zst)$/],
  [indexPrefix, /^\d{12}\.json$/],
  [AUDIT_INDEX_ROOT, /^\w+\/[\w-]+\/\d+\.[\w-]+$/],
  [DELETIONS_ROOT, /^[\w-]+\/[\w-]+(\.json)?\/[0-9a-f]{32}\.json$/],
  [INVENTORIES_ROOT, /^[\w-]+\/\d{12}\.json$/],
  [KITS_PREFIX, new RegExp(`^${TIMESTAMPED_NAME}$`)],
  [CHECKS_PREFIX, new RegExp(`^${TIMESTAMPED_NAME}$`)],
  [DAMAGED_ROOT, /^\d{8}T\d{9}Z-\d+\/holdfast(\/[^./][^/]*)+$/],
  [TAKEOVERS_PREFIX, new RegExp(`^\\d{12}\\.${TIMESTAMPED_NAME}$`)],
  [PROMOTIONS_ROOT, /^[\w-]+\/\d+-[0-9a-f]{16}\.json$/],
  [PROBE_ROOT, /^\d+-[0-9a-f]{8}\/[\w/-]+$/],
]

/**
 * Returns true if a key has one of Holdfast's forms, outside the WAL archives. Other files, such as `.DS_Store`, are
 * foreign: they are never read or deleted.
 */
export const isCatalogKey = (key: string): boolean =>
  (parsePointKey(key) ?? parseAuditKey(key)) !== undefined ||
  OTHER_KEYS.some(([prefix, pattern]) => key.startsWith(prefix) && pattern.test(key.slice(prefix.length)))

/** Returns the objects whose keys start with the prefix, in key order, without foreign files. Not for WAL archives. */
export const listOwnObjects = async (store: StoreReader, prefix: string): Promise<ObjectInfo[]> =>
  (await listObjects(store, prefix)).filter(({ key }) => isCatalogKey(key))

/** A stored object that belongs to a recovery point. */
export type PointObject = ObjectInfo & PointKey

/**
 * Lists the objects of recovery points below a prefix, in key order. `filter` is applied during the listing, to save
 * memory.
 */
export async function listPointObjects(store: StoreReader, prefix: string, filter?: (object: PointObject) => boolean) {
  const objects: PointObject[] = []
  for await (const info of store.list(prefix)) {
    const parsed = parsePointKey(info.key)
    const object = parsed && { ...info, ...parsed }
    if (object && (!filter || filter(object))) objects.push(object)
  }
  return objects
}

/**
 * All objects of the recovery points of a source, in key order. `startedAt` is `performance.now()` before the first
 * request.
 */
export interface SourceObjects {
  source: string
  startedAt: number
  objects: PointObject[]
}

/** Lists the objects of a source once, for operations that make several decisions from one listing. */
export async function listSourceObjects(store: StoreReader, source: string): Promise<SourceObjects> {
  const startedAt = performance.now()
  return { source, startedAt, objects: await listPointObjects(store, sourcePrefix(source)) }
}

export const isManifest = ({ kind }: PointKey): boolean => kind === 'manifest'

/** Returns true for the kinds of record that must not disappear without a signed deletion. */
export const isWitnessed = ({ kind }: PointKey): boolean => ['manifest', 'verification', 'hold', 'keys'].includes(kind)

function requireWriterName(writer: string): string {
  if (NAME_PATTERN.test(writer)) return writer
  throw errors.inputInvalid(
    `"${writer}" is not a valid audit log writer name: use lower case letters, digits, "-" and "_"`,
    {
      object: writer,
    },
  )
}
