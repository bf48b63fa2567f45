/** Verifies a restored scratch namespace and its history files against the manifest, and runs the user's checks. */
import { readFile, stat } from 'node:fs/promises'
import { blake3Hex, canonicalBytes } from '../../repository/catalog/signing.ts'
import { errors, messageOf } from '../../core/errors.ts'
import type { Inventory, Manifest, VerificationCheck } from '../../core/records.ts'
import type { NamespaceSession } from '../../temporal/namespace-session.ts'
import type { RestoredInstance, UserDefinedCheck } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import {
  type BundleIndexLine,
  type BundleRecord,
  getHistoryCoverage,
  historiesPath,
  readBundle,
  readBundleIndex,
  readIndexLines,
  type RunGroup,
  sumBundles,
  summarizeBundle,
} from './bundles.ts'
import type { TemporalSourceConfig } from './config.ts'
import { inspectHistory, getRunStatus } from './history.ts'
import { findNamespace, summarizeNamespace, readSearchAttributes } from './namespace.ts'
import { runReplayCheck, type ReplayCheck } from './replay.ts'
import { type ExpectedNamespaceState, expectedStatePath } from './restore.ts'
import { findSchedule, findSchedules, hashScheduleDefinition, isPaused, listSchedules, type ScheduleRecord } from './schedules.ts'
import { withScratch } from './scratch.ts'

export interface NamespaceVerifyOptions {
  depth: 'restore' | 'full'
  checks: readonly UserDefinedCheck[]
}

interface VerifyContext {
  config: TemporalSourceConfig
  session: NamespaceSession
  context: DriverContext
  manifest: Manifest
  target: RestoredInstance
  kept: ExpectedNamespaceState
}

export async function verifyNamespace(
  config: TemporalSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  target: RestoredInstance,
  options: NamespaceVerifyOptions,
): Promise<VerificationCheck[]> {
  let isConnected = false
  try {
    return await withScratch(config, target.dir, context.signal, async (session) => {
      isConnected = true
      const kept = JSON.parse(await readFile(expectedStatePath(target.dir), 'utf8')) as ExpectedNamespaceState
      return runChecks({ config, session, context, manifest, target, kept }, options)
    })
  } catch (error) {
    if (isConnected || context.signal.aborted) throw error
    return [{ name: 'engine', ok: false, expected: 'answers', actual: messageOf(error) }]
  }
}

async function runChecks(job: VerifyContext, { depth, checks }: NamespaceVerifyOptions): Promise<VerificationCheck[]> {
  const found = [
    { name: 'engine', ok: true, expected: 'answers', actual: 'answers' },
    ...(await checkSettings(job)),
    ...(await checkSchedules(job)),
    ...(job.kept.wanted.histories ? await checkBundles(job.context, job.manifest, job.target.dir, depth) : []),
  ]
  for (const check of checks) found.push(await runUserCheck(job, check))
  if (depth === 'full' && !checks.some(isReplayCheck) && job.kept.wanted.histories) found.push(REPLAY_NOT_CONFIGURED)
  return found
}

/** A passing check which tells readers of the report that the histories were checked for structure only. */
const REPLAY_NOT_CONFIGURED: VerificationCheck = {
  name: 'replayability',
  ok: true,
  expected: 'histories are whole; not replayed',
  actual: 'only their structure was checked, because no check has workflow code to replay them',
}

export function checkEqual(name: string, expected: unknown, actual: unknown): VerificationCheck {
  const [wanted, found] = [expected, actual].map((value) => (typeof value === 'string' ? value : canonicalBytes(value).toString('utf8')))
  return { name, ok: wanted === found, expected: wanted ?? '', actual: found ?? '' }
}

async function checkSettings({ session, manifest, kept }: VerifyContext): Promise<VerificationCheck[]> {
  const inventory: Inventory = manifest.inventory ?? {}
  const restored = await findNamespace(session)
  return [
    checkEqual(
      'namespace',
      inventory['namespace'] ?? 'in the manifest',
      restored ? summarizeNamespace(restored) : `no namespace ${session.namespace}`,
    ),
    checkEqual('search attributes', inventory['search attributes'] ?? 'in the manifest', await readSearchAttributes(session)),
    checkEqual('what was stored of the namespace', inventory['namespace'] ?? '', summarizeNamespace(kept.namespace)),
  ]
}

async function checkSchedules({ session, manifest, kept }: VerifyContext): Promise<VerificationCheck[]> {
  if (!kept.wanted.schedules) return []
  const digests = kept.schedules.map(hashScheduleDefinition).sort()
  const stored = {
    schedules: digests.length,
    paused: kept.schedules.filter(isPaused).length,
    digest: blake3Hex(canonicalBytes(digests)),
  }
  const found: ScheduleRecord[] = []
  for await (const record of findSchedules(session, kept.schedules)) if (record) found.push(record)
  const restored = new Map(found.map((record) => [record.id, hashScheduleDefinition(record)]))
  const differing = kept.schedules.filter((record) => restored.get(record.id) !== hashScheduleDefinition(record))
  const wanted = new Set(kept.schedules.map(({ id }) => id))
  const extra: string[] = []
  for await (const { id } of listSchedules(session)) if (!wanted.has(id)) extra.push(id)
  const equal = `${wanted.size} as they were`
  return [
    checkEqual('what was stored of the schedules', manifest.inventory?.['schedules'] ?? '', stored),
    checkEqual('schedules', equal, differing.length === 0 ? equal : `missing or not the same: ${formatIds(differing)}`),
    checkEqual('no schedule runs', 'none', formatIds(found.filter((record) => !isPaused(record)))),
    checkEqual('no other schedules', 'none', formatIds(extra.map((id) => ({ id })))),
  ]
}

const formatIds = (records: readonly { id: string }[]): string =>
  records
    .map(({ id }) => id)
    .sort()
    .join(', ') || 'none'

interface UserCheckContext {
  session: NamespaceSession
  context: DriverContext
  manifest: Manifest
  target: RestoredInstance
}

const isReplayCheck = (check: UserDefinedCheck): boolean => 'replay' in check

/** Runs a check from the source's configuration. An error counts as a failed check, unless the activity was cancelled. */
async function runUserCheck(job: UserCheckContext, check: UserDefinedCheck): Promise<VerificationCheck> {
  const { name } = check
  try {
    if ('replay' in check) return { name, ...(await runReplayCheck(job, check['replay'] as ReplayCheck)) }
    if ('schedule' in check) return { name, ...(await checkScheduleExists(job, String(check['schedule']))) }
    return { name, ...(await checkRunCount(job, check as unknown as RunCountCheck)) }
  } catch (error) {
    if (job.context.signal.aborted) throw error
    return { name, ok: false, expected: 'an answer', actual: messageOf(error) }
  }
}

async function checkScheduleExists({ session }: UserCheckContext, id: string): Promise<Omit<VerificationCheck, 'name'>> {
  const ok = (await findSchedule(session, id)) !== undefined
  return { ok, expected: `the schedule ${id}`, actual: ok ? `the schedule ${id}` : 'there is none' }
}

interface RunCountCheck {
  runs: string
  status?: string
  atLeast?: number
}

async function checkRunCount(
  { manifest, target }: UserCheckContext,
  { runs, status, atLeast = 1 }: RunCountCheck,
): Promise<Omit<VerificationCheck, 'name'>> {
  let count = 0
  for await (const { line } of readIndexLines(manifest, target.dir))
    if (line.type === runs && (status === undefined || line.status === status)) count += 1
  return { ok: count >= atLeast, expected: `${atLeast} runs or more of ${runs}${status ? `, ${status}` : ''}`, actual: `${count} runs` }
}

const RUN_CATEGORIES: readonly { name: string; groups: readonly RunGroup[] }[] = [
  { name: 'open runs', groups: ['open'] },
  { name: 'closed runs', groups: ['closed', 'recent'] },
]

/** Compares the bundle indexes with the manifest. At depth `full`, it also decodes each history and checks its digest and event count. */
async function checkBundles(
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
    if (context.signal.aborted) throw errors.cancelled('the comparison was cancelled', { object: file })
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
