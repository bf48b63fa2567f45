/** Whether the histories of a point are all there and whole. */
import { stat } from 'node:fs/promises'
import { blake3Hex } from '../../catalog/canonical.ts'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { VerificationCheck, Manifest } from '../../core/records.ts'
import type { DriverContext } from '../driver.ts'
import { summarizeBundle } from './bundles.ts'
import { inspectHistory, getRunStatus } from './history.ts'
import { historiesPath, readBundle, readBundleIndex } from './read-bundle.ts'
import { type BundleRecord, getHistoryCoverage, type RunGroup, type BundleIndexLine, sumBundles } from './records.ts'

const RUN_CATEGORIES: readonly { name: string; groups: readonly RunGroup[] }[] = [
  { name: 'open runs', groups: ['open'] },
  { name: 'closed runs', groups: ['closed', 'recent'] },
]

/** Compares the bundle indexes with the manifest. At depth `full`, it also decodes each history and checks its digest and event count. */
export async function checkBundles(
  context: DriverContext,
  manifest: Manifest,
  dir: string,
  depth: 'restore' | 'full',
): Promise<VerificationCheck[]> {
  const { bundles } = getHistoryCoverage(manifest)
  const found: VerificationCheck[] = []
  for (const { name, groups } of RUN_CATEGORIES) {
    const expected = manifest.inventory?.[name]
    if (!expected) continue
    const problems: string[] = []
    const read: Record<string, BundleRecord> = {}
    for (const [part, { group }] of Object.entries(bundles)) {
      if (!groups.includes(group)) continue
      context.onProgress({ phase: `compare ${part}` })
      const { record, problem } = await inspectBundle(context, historiesPath(dir, part), group, depth)
      if (record) read[part] = record
      if (problem !== undefined) problems.push(`${part}: ${problem}`)
    }
    const actual = sumBundles(read, groups)
    found.push({
      name,
      ok: JSON.stringify(sortEntries(expected)) === JSON.stringify(sortEntries(actual)),
      expected: formatFacts(expected),
      actual: formatFacts(actual),
    })
    const whole = depth === 'full' ? 'every history decodes, lacks no event and has its digest' : 'every bundle is there'
    found.push({
      name: `histories of ${name}`,
      ok: problems.length === 0,
      expected: whole,
      actual: problems.slice(0, 5).join('; ') || whole,
    })
  }
  return found
}

const sortEntries = (facts: object) => Object.entries(facts).sort(([a], [b]) => (a < b ? -1 : 1))
const formatFacts = (facts: object): string =>
  sortEntries(facts)
    .map(([name, value]) => `${name} ${value}`)
    .join(', ')

async function inspectBundle(
  context: DriverContext,
  file: string,
  group: RunGroup,
  depth: 'restore' | 'full',
): Promise<{ record?: BundleRecord; problem?: string }> {
  try {
    const { lines, bytes } = await readBundleIndex(file)
    const record = summarizeBundle(group, lines, blake3Hex(bytes))
    const problem = depth === 'full' ? await checkAllHistories(context, file, lines) : await checkNotEmpty(file)
    return { record, ...(problem !== undefined && { problem }) }
  } catch (error) {
    if (context.signal.aborted) throw error
    return { problem: messageOf(error) }
  }
}

const checkNotEmpty = async (file: string): Promise<string | undefined> => ((await stat(file)).size > 0 ? undefined : 'it is empty')

async function checkAllHistories(context: DriverContext, file: string, lines: readonly BundleIndexLine[]): Promise<string | undefined> {
  let at = 0
  for await (const bytes of readBundle(file)) {
    if (context.signal.aborted) throw new HoldfastError('CANCELLED', 'the comparison was cancelled', { object: file })
    if (at % 200 === 0) context.onProgress({ phase: 'compare histories', parts: at })
    const line = lines[at++]
    const problem = line ? checkHistory(bytes, line) : 'more histories than its index has'
    if (problem !== undefined) return line ? `${line.workflowId}/${line.runId}: ${problem}` : problem
  }
  return at === lines.length ? undefined : `${at} histories, its index has ${lines.length}`
}

function checkHistory(bytes: Buffer, { blake3, events: count, status }: BundleIndexLine): string | undefined {
  if (blake3Hex(bytes) !== blake3) return 'its bytes are not those of the capture'
  const { events, problem } = inspectHistory(bytes)
  if (problem !== undefined) return problem
  if (events.length !== count) return `${events.length} events, ${count} in the index`
  const now = getRunStatus(events.at(-1))
  return now === status ? undefined : `it is ${now}, ${status} in the index`
}
