/**
 * Writes and reads bundles of workflow histories, and defines the other parts of a Temporal recovery point.
 *
 * A bundle is a size-limited sequence of length-delimited protobuf messages. Each bundle has an NDJSON index with one line per history.
 */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { Writer } from 'protobufjs'
import { blake3Hex } from '../../repository/catalog/signing.ts'
import { errors } from '../../core/errors.ts'
import type { Artifact, Inventory, Manifest } from '../../core/records.ts'
import { readChunks } from '../../process/watchdog.ts'
import { formatProtoTimestamp } from '../../temporal/namespace-session.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import type { FetchedHistory } from './history.ts'

export interface BundleLimits {
  histories: number
  bytes: number
}

export interface StoredBundles {
  artifacts: Artifact[]
  bundles: Record<string, BundleRecord>
}

/** Stores all histories in bundles numbered from `from`. Reads at most one bundle ahead. */
export async function storeBundles(
  sink: ArtifactSink,
  group: RunGroup,
  histories: AsyncGenerator<FetchedHistory>,
  limits: BundleLimits,
  from: number,
): Promise<StoredBundles> {
  const stored: StoredBundles = { artifacts: [], bundles: {} }
  try {
    for (let number = from; ; number += 1) {
      const next = await histories.next()
      if (next.done) return stored
      const part = bundlePart(group, number)
      const lines: BundleIndexLine[] = []
      const stream = Readable.from(encodeBundle(next.value, histories, limits, lines), { objectMode: false })
      stored.artifacts.push(await sink.storeStream({ part, role: BUNDLE_ROLES.bundle, required: true, stream }))
      const index = Buffer.from(lines.map((line) => `${JSON.stringify(line)}\n`).join(''))
      stored.artifacts.push(await sink.storeBytes({ part: indexPart(part), role: BUNDLE_ROLES.index, required: true, bytes: index }))
      stored.bundles[part] = summarizeBundle(group, lines, blake3Hex(index))
    }
  } finally {
    await histories.return(undefined)
  }
}

async function* encodeBundle(
  first: FetchedHistory,
  rest: AsyncGenerator<FetchedHistory>,
  limits: BundleLimits,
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
  const [start, close] = [formatProtoTimestamp(info.startTime), formatProtoTimestamp(info.closeTime)]
  return {
    workflowId: info.execution?.workflowId ?? '',
    runId: info.execution?.runId ?? '',
    type: info.type?.name ?? '',
    taskQueue: info.taskQueue ?? '',
    status,
    ...(start !== undefined && { start }),
    ...(close !== undefined && { close }),
    events,
    bytes: bytes.length,
    blake3: blake3Hex(bytes),
  }
}

export function summarizeBundle(group: RunGroup, lines: readonly BundleIndexLine[], index: string): BundleRecord {
  const statuses: Record<string, number> = {}
  for (const { status } of lines) statuses[status] = (statuses[status] ?? 0) + 1
  return { group, histories: lines.length, events: lines.reduce((sum, { events }) => sum + events, 0), statuses, index }
}

/** Returns the path to which a restore in `dir` writes a part. */
export const historiesPath = (dir: string, part: string): string => join(dir, 'histories', part)

/** Larger than any real history. Limits the memory that a corrupt length prefix can claim. */
const MAX_HISTORY_BYTES = 256 * 1024 * 1024

/**
 * Yields the encoded histories of a bundle file one at a time, without loading the whole file.
 *
 * @throws INTEGRITY if the file is truncated or a length prefix is too large.
 */
export async function* readBundle(file: string): AsyncGenerator<Buffer> {
  let buffered: Buffer = Buffer.alloc(0)
  const chunks: Buffer[] = []
  let pendingBytes = 0
  for await (const chunk of readChunks(file)) {
    chunks.push(chunk)
    pendingBytes += chunk.length
    if (pendingBytes < countMissingBytes(buffered)) continue
    buffered = Buffer.concat([buffered, ...chunks.splice(0)])
    pendingBytes = 0
    for (let next = splitFirstMessage(buffered); next; next = splitFirstMessage(buffered)) {
      yield next.message
      buffered = next.rest
    }
  }
  if (buffered.length + pendingBytes > 0) throw errors.integrity(`${file} is cut off within a history`, { object: file })
}

/** Returns the number of bytes still needed to complete the first message. */
function countMissingBytes(held: Buffer): number {
  const head = decodeLengthPrefix(held)
  return head ? head.bytes + head.length - held.length : 0
}

function splitFirstMessage(held: Buffer): { message: Buffer; rest: Buffer } | undefined {
  const head = decodeLengthPrefix(held)
  if (!head || held.length < head.bytes + head.length) return undefined
  const end = head.bytes + head.length
  return { message: held.subarray(head.bytes, end), rest: held.subarray(end) }
}

/** Decodes the varint length prefix at the start of the buffer. Returns undefined if the prefix is incomplete. */
function decodeLengthPrefix(held: Buffer): { length: number; bytes: number } | undefined {
  let length = 0
  for (let at = 0; at < held.length; at += 1) {
    const byte = held[at] ?? 0
    length += (byte & 0x7f) * 2 ** (7 * at)
    if (length > MAX_HISTORY_BYTES)
      throw errors.integrity(`Cannot read the bundle: it claims to have a history of ${length} bytes`, { object: 'bundle' })
    if (byte < 0x80) return { length, bytes: at + 1 }
  }
  return undefined
}

export async function readBundleIndex(bundle: string): Promise<{ lines: BundleIndexLine[]; bytes: Buffer }> {
  const bytes = await readFile(indexPart(bundle))
  const lines = bytes.toString('utf8').split('\n').slice(0, -1)
  return { lines: lines.map((line) => JSON.parse(line) as BundleIndexLine), bytes }
}

/** Yields the index line of each run in a restored recovery point, with its bundle file and its position in that file. */
export async function* readIndexLines(
  manifest: Manifest,
  dir: string,
): AsyncGenerator<{ line: BundleIndexLine; file: string; at: number }> {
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
 * `recent` contains runs that closed shortly before the backup. The next incremental backup exports them again, because the list of runs
 * may have been incomplete.
 */
export const RUN_GROUPS = ['open', 'closed', 'recent'] as const
export type RunGroup = (typeof RUN_GROUPS)[number]

export interface BundleRecord {
  group: RunGroup
  histories: number
  events: number
  /** Number of runs by status. */
  statuses: Record<string, number>
  /** BLAKE3 digest of the bundle's index, which contains the digest of each history. */
  index: string
}

/** The driver-specific fields of the manifest's `consistency`. */
export interface HistoryCoverage {
  /** Runs that closed before this time are in the bundles of the `closed` group. */
  through?: string
  /** Bundles by part name. */
  bundles: Record<string, BundleRecord>
}

/** One line of a bundle's index. The lines have the same order as the histories in the bundle. */
export interface BundleIndexLine {
  workflowId: string
  runId: string
  type: string
  taskQueue: string
  /** Derived from the last event of the history. */
  status: string
  start?: string
  close?: string
  events: number
  bytes: number
  blake3: string
}

const BUNDLE_ROLES = { bundle: 'histories', index: 'histories-index' } as const
const bundlePart = (group: RunGroup, number: number): string => `${group}/${String(number).padStart(6, '0')}.histories`
export const indexPart = (bundle: string): string => bundle.replace(/\.histories$/, '.index.ndjson')

export function getHistoryCoverage(manifest: Manifest): HistoryCoverage {
  const { bundles, through } = manifest.consistency as Partial<HistoryCoverage>
  const object = `${manifest.source}/${manifest.id}`
  if (!bundles) throw errors.integrity(`the manifest of ${object} lists no bundles`, { object })
  return { bundles, ...(through !== undefined && { through }) }
}

/** Returns the summed counts and a combined digest of all bundles in the given groups. */
export function sumBundles(bundles: HistoryCoverage['bundles'], groups: readonly RunGroup[]): Inventory[string] {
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
