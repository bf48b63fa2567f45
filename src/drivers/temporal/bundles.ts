/**
 * Writes and reads bundles of workflow histories, and defines the other parts of a Temporal recovery point.
 *
 * A bundle is a size-limited sequence of length-delimited protobuf messages. Each bundle has an NDJSON index with one line per history.
 */
import { Readable } from 'node:stream'
import { Writer } from 'protobufjs'
import { blake3Hex } from '../../catalog/canonical.ts'
import type { Artifact } from '../../core/records.ts'
import type { ArtifactSink } from '../driver.ts'
import type { FetchedHistory } from './history.ts'
import { formatProtoTimestamp } from '../../temporal/messages.ts'
import { type BundleRecord, bundlePart, type RunGroup, type BundleIndexLine, indexPart, BUNDLE_ROLES } from './records.ts'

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
