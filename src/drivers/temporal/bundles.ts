/**
 * Writes and reads bundles of workflow histories, and defines the other parts of a Temporal recovery point.
 *
 * A bundle is a size-limited sequence of length-delimited protobuf messages. Each bundle has an NDJSON index with one
 * line per history.
 */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { Writer } from 'protobufjs'
import { blake3Hex } from '../../repository/catalog/signing.ts'
import { errors } from '../../core/errors.ts'
import type { Artifact, Inventory, Manifest } from '../../core/records/schemas.ts'
import { readChunks } from '../../util/concurrency/watchdog.ts'
import { formatProtoTimestamp } from './source-namespace.ts'
import type { BackupJob } from '../../driver-kit/job.ts'
import { requireManifestPart } from '../../driver-kit/manifest.ts'
import type { TemporalSourceConfig } from './config.ts'
import type { FetchedHistory } from './history.ts'

/**
 * Default size limits of a bundle (a file of workflow histories). They keep each file quick to read, while a million
 * runs need only hundreds of files.
 */
const DEFAULT_LIMITS = { histories: 2000, bytes: 32 * 1024 * 1024 }

/**
 * Stores workflow histories in new bundle files of limited size. Adds a summary of each file to `bundles`, and returns
 * the stored artifacts.
 */
export async function storeBundles(
  { config, sink }: BackupJob<TemporalSourceConfig>,
  group: RunGroup,
  histories: AsyncGenerator<FetchedHistory>,
  bundles: BundleRecords,
): Promise<Artifact[]> {
  const limits = config.bundleLimits ?? DEFAULT_LIMITS
  const artifacts: Artifact[] = []
  let number = Object.values(bundles).filter((bundle) => bundle.group === group).length
  // Each bundle starts with `first`, and takes further histories from the same iterator.
  for await (const first of histories) {
    number += 1
    const part = `${group}/${String(number).padStart(6, '0')}.histories`
    const lines: BundleIndexLine[] = []
    const stream = Readable.from(encodeBundle(first, histories, limits, lines), { objectMode: false })
    artifacts.push(await sink.storeStream({ part, role: 'histories', required: true, stream }))
    const index = Buffer.from(lines.map((line) => `${JSON.stringify(line)}\n`).join(''))
    artifacts.push(
      await sink.storeBytes({ part: indexPart(part), role: 'histories-index', required: true, bytes: index }),
    )
    bundles[part] = summarizeBundle(group, lines, index)
  }
  return artifacts
}

async function* encodeBundle(
  first: FetchedHistory,
  rest: AsyncGenerator<FetchedHistory>,
  limits: typeof DEFAULT_LIMITS,
  lines: BundleIndexLine[],
): AsyncGenerator<Buffer> {
  let bytes = 0
  for (let history: FetchedHistory | undefined = first; history; ) {
    yield Buffer.from(Writer.create().uint32(history.bytes.length).finish())
    yield history.bytes
    lines.push(toIndexLine(history))
    bytes += history.bytes.length
    if (lines.length >= limits.histories || bytes >= limits.bytes) return
    const next: IteratorResult<FetchedHistory> = await rest.next()
    history = next.done ? undefined : next.value
  }
}

function toIndexLine({ info, bytes, events, status }: FetchedHistory): BundleIndexLine {
  return {
    workflowId: info.execution?.workflowId ?? '',
    runId: info.execution?.runId ?? '',
    type: info.type?.name ?? '',
    taskQueue: info.taskQueue ?? '',
    status,
    start: formatProtoTimestamp(info.startTime),
    close: formatProtoTimestamp(info.closeTime),
    events,
    bytes: bytes.length,
    blake3: blake3Hex(bytes),
  }
}

export function summarizeBundle(group: RunGroup, lines: readonly BundleIndexLine[], index: Buffer): BundleRecord {
  const statuses: Record<string, number> = {}
  for (const { status } of lines) statuses[status] = (statuses[status] ?? 0) + 1
  return {
    group,
    histories: lines.length,
    events: lines.reduce((sum, { events }) => sum + events, 0),
    statuses,
    index: blake3Hex(index),
  }
}

/** Returns the local path of a history bundle or index file within the restore directory `dir`. */
export const historiesPath = (dir: string, part: string): string => join(dir, 'histories', part)

/**
 * Maximum size of one history in a bundle file. The limit exceeds any real history, and prevents a corrupt length
 * prefix from exhausting memory.
 */
const MAX_HISTORY_BYTES = 256 * 1024 * 1024

/**
 * Yields the encoded histories of a bundle file one at a time, without loading the whole file.
 *
 * @throws INTEGRITY if the file is truncated or a length prefix is too large.
 */
export async function* readBundle(file: string): AsyncGenerator<Buffer> {
  let pending: Buffer[] = []
  let pendingBytes = 0
  let neededBytes = 0
  for await (const chunk of readChunks(file)) {
    pending.push(chunk)
    pendingBytes += chunk.length
    if (pendingBytes < neededBytes) continue
    let buffer = Buffer.concat(pending)
    let message = locateMessage(buffer)
    while (message && message.end <= buffer.length) {
      yield buffer.subarray(message.start, message.end)
      buffer = buffer.subarray(message.end)
      message = locateMessage(buffer)
    }
    pending = [buffer]
    pendingBytes = buffer.length
    neededBytes = message?.end ?? 0
  }
  if (pendingBytes > 0) throw errors.integrity(`${file} is truncated in the middle of a history`, { object: file })
}

/**
 * Returns the start and end offsets of the first length-prefixed protobuf message in the buffer, or undefined if its
 * prefix is incomplete.
 */
function locateMessage(buffer: Buffer): { start: number; end: number } | undefined {
  let length = 0
  for (const [index, byte] of buffer.entries()) {
    length += (byte & 0x7f) * 2 ** (7 * index)
    if (length > MAX_HISTORY_BYTES)
      throw errors.integrity(`Cannot read the bundle: a history has an invalid length of ${length} bytes`, {
        object: 'bundle',
      })
    if (byte < 0x80) return { start: index + 1, end: index + 1 + length }
  }
  return undefined
}

/** Parses NDJSON. An unterminated last line is ignored. */
export function parseJsonLines<T>(text: string): T[] {
  const lines = text.split('\n').slice(0, -1)
  return lines.map((line) => JSON.parse(line) as T)
}

export async function readBundleIndex(bundle: string): Promise<{ lines: BundleIndexLine[]; bytes: Buffer }> {
  const bytes = await readFile(indexPart(bundle))
  return { lines: parseJsonLines(bytes.toString('utf8')), bytes }
}

/**
 * Yields the index entry of each workflow run in a restored recovery point, with the file that holds its history and
 * the position in that file.
 */
export async function* readIndexLines(manifest: Manifest, dir: string) {
  for (const part of Object.keys(getHistoryCoverage(manifest).bundles).sort()) {
    const file = historiesPath(dir, part)
    for (const [at, line] of (await readBundleIndex(file)).lines.entries()) yield { line, file, at }
  }
}

export const SETTINGS_PARTS = {
  namespace: { part: 'namespace.json', role: 'namespace', required: true },
  attributes: { part: 'search-attributes.json', role: 'search-attributes', required: true },
  schedules: { part: 'schedules.ndjson', role: 'schedules', required: true },
} as const

/**
 * The group in which a backup stores a workflow run. `recent` holds the runs that closed shortly before the backup.
 * Temporal lists closed runs with a delay, so this group may be incomplete, and the next incremental backup exports
 * that period again.
 */
export type RunGroup = 'open' | 'closed' | 'recent'

/**
 * The categories under which a backup's inventory counts workflow runs. A category is backed up if the source's setting
 * `histories.<state>` is enabled.
 */
export const RUN_CATEGORIES: { state: 'open' | 'closed'; name: string; groups: RunGroup[] }[] = [
  { state: 'open', name: 'open runs', groups: ['open'] },
  { state: 'closed', name: 'closed runs', groups: ['closed', 'recent'] },
]

/** The summary of each history bundle in a recovery point, keyed by the bundle's file name. */
export type BundleRecords = Record<string, BundleRecord>

interface BundleRecord {
  group: RunGroup
  histories: number
  events: number
  /** Number of workflow runs in the bundle, by status such as `Completed`. */
  statuses: Record<string, number>
  /** BLAKE3 digest of the bundle's index, which contains the digest of each history. */
  index: string
}

/** Describes which workflow histories a recovery point contains. Stored in the `consistency` field of the manifest. */
export interface HistoryCoverage {
  /**
   * The time up to which the export of closed workflow runs is complete. The next incremental backup exports only the
   * runs that closed at or after this time.
   */
  through?: string
  bundles: BundleRecords
}

/** One line of a bundle's index. The lines have the same order as the histories in the bundle. */
export interface BundleIndexLine {
  workflowId: string
  runId: string
  type: string
  taskQueue: string
  /** Status of the run, such as `Completed`, derived from the last event of its history. */
  status: string
  start?: string
  close?: string
  events: number
  bytes: number
  blake3: string
}

export const indexPart = (bundle: string): string => bundle.replace(/\.histories$/, '.index.ndjson')

/** Returns the manifest's artifacts for the given history bundles: each bundle file and its index. */
export const getBundleArtifacts = (manifest: Manifest, bundles: BundleRecords): Artifact[] =>
  Object.keys(bundles).flatMap((part) => [
    requireManifestPart(manifest, part),
    requireManifestPart(manifest, indexPart(part)),
  ])

export const sumPlainBytes = (artifacts: readonly Artifact[]): number =>
  artifacts.reduce((sum, { plainBytes = 0 }) => sum + plainBytes, 0)

export function getHistoryCoverage(manifest: Manifest): HistoryCoverage {
  const { bundles, through } = manifest.consistency as Partial<HistoryCoverage>
  const object = `${manifest.source}/${manifest.id}`
  if (!bundles) throw errors.integrity(`the manifest of ${object} lists no bundles`, { object })
  return { bundles, through }
}

/** Returns the summed counts and a combined digest of all bundles in the given groups. */
export function sumBundles(bundles: BundleRecords, groups: readonly RunGroup[]): Inventory[string] {
  const parts = Object.keys(bundles).sort()
  const records = parts.flatMap((part) => bundles[part] ?? []).filter(({ group }) => groups.includes(group))
  const total: Record<string, number> = { histories: 0, events: 0 }
  const add = (name: string, count: number) => {
    total[name] = (total[name] ?? 0) + count
  }
  for (const { histories, events, statuses } of records) {
    add('histories', histories)
    add('events', events)
    for (const [status, count] of Object.entries(statuses)) add(status, count)
  }
  return { ...total, digest: blake3Hex(Buffer.from(records.map(({ index }) => index).join('\n'))) }
}
