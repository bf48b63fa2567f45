/** Compares two recovery points of a source, using only their manifests. */
import type { Inventory, Manifest } from '../records/schemas.ts'
import { diffColumns } from './table-history.ts'

/** An artifact that was added, changed or removed. */
interface FileChange {
  name: string
  /** The size in bytes in the first recovery point, uncompressed if known. Absent if the artifact was added. */
  before?: number
  /** The size in bytes in the second recovery point, uncompressed if known. Absent if the artifact was removed. */
  after?: number
}
interface FactChange {
  item: string
  metric: string
  before?: string | number
  after?: string | number
}
/** The changes from one recovery point to another. */
export interface PointDifference {
  source: string
  from: string
  to: string
  files: { added: FileChange[]; changed: FileChange[]; removed: FileChange[]; same: number }
  /**
   * Artifacts in both recovery points that cannot be compared because a content digest is missing, as for piped dumps.
   */
  unknown: string[]
  facts: FactChange[]
  /** The tables in both recovery points whose columns differ. */
  columns: { table: string; changes: string[] }[]
}

/**
 * Returns the differences between two manifests. Compares artifacts by content digest, and tables, sequences and other
 * recorded items by name.
 */
export function diffManifests(from: Manifest, to: Manifest): PointDifference {
  const facts = diffFacts(collectFacts(from), collectFacts(to))
  const columns = diffColumns(from.content?.columns, to.content?.columns)
  return { source: to.source, from: from.id, to: to.id, ...diffArtifacts(from, to), facts, columns }
}

/**
 * Treats the segments of a stream (`part/000001` and so on) as one artifact, because a delta and its base are split
 * differently.
 */
function joinSegments({ artifacts }: Manifest): { part: string; key: string; bytes: number; contentBlake3?: string }[] {
  return [...Map.groupBy(artifacts, ({ part }) => part.replace(/\/\d{6}$/, ''))].map(([part, segments]) => ({
    part,
    key: segments.map(({ key }) => key).join(),
    bytes: segments.reduce((sum, { plainBytes, storedBytes }) => sum + (plainBytes ?? storedBytes), 0),
    contentBlake3: segments.length === 1 ? segments[0]?.contentBlake3 : undefined,
  }))
}

function diffArtifacts(from: Manifest, to: Manifest): Pick<PointDifference, 'files' | 'unknown'> {
  const before = new Map(joinSegments(from).map((artifact) => [artifact.part, artifact]))
  const files: PointDifference['files'] = { added: [], changed: [], removed: [], same: 0 }
  const unknown: string[] = []
  for (const artifact of joinSegments(to)) {
    const { part: name, bytes: after, contentBlake3 } = artifact
    const old = before.get(name)
    before.delete(name)
    if (!old) files.added.push({ name, after })
    else if (old.key === artifact.key || (contentBlake3 !== undefined && old.contentBlake3 === contentBlake3))
      files.same += 1
    else if (contentBlake3 === undefined || old.contentBlake3 === undefined) unknown.push(name)
    else files.changed.push({ name, before: old.bytes, after })
  }
  files.removed = [...before.values()].map(({ part, bytes }) => ({ name: part, before: bytes }))
  return { files, unknown }
}

/** Collects the comparable values of a manifest, such as row counts, digests and the schema version, by item name. */
function collectFacts({ inventory = {}, content, schemaVersion }: Manifest): Inventory {
  const facts: Inventory = {
    ...inventory,
    ...(schemaVersion !== undefined && { application: { 'schema version': schemaVersion } }),
  }
  if (!content) return facts
  for (const [name, { rows, digest }] of Object.entries(content.tables)) facts[`table ${name}`] = { rows, digest }
  for (const [name, { value }] of Object.entries(content.sequences)) facts[`sequence ${name}`] = { value }
  facts['large objects'] = content.largeObjects
  facts['definitions'] = { digest: content.schema }
  return facts
}

function diffFacts(from: Inventory, to: Inventory): FactChange[] {
  const items = [...new Set([...Object.keys(from), ...Object.keys(to)])].sort()
  return items.flatMap((item) => {
    const before = from[item] ?? {}
    const after = to[item] ?? {}
    const changed = [...new Set([...Object.keys(before), ...Object.keys(after)])].filter(
      (metric) => before[metric] !== after[metric],
    )
    return changed.map((metric) => ({ item, metric, before: before[metric], after: after[metric] }))
  })
}
