/** Verifies a restored scratch namespace and its history files against the manifest, and runs the user's checks. */
import { readFile, stat } from 'node:fs/promises'
import { messageOf } from '../../core/errors.ts'
import type { VerificationCheck } from '../../core/records/schemas.ts'
import { blake3Hex } from '../../repository/catalog/signing.ts'
import type { NamespaceSession } from './source-namespace.ts'
import type { UserDefinedCheck } from '../../driver-kit/job.ts'
import { compareFacts, equalCheck, runCheck, rethrowWorkerError } from '../../driver-kit/checks.ts'
import {
  type BundleIndexLine,
  type BundleRecords,
  getHistoryCoverage,
  historiesPath,
  RUN_CATEGORIES,
  readBundle,
  readBundleIndex,
  readIndexLines,
  sumBundles,
  summarizeBundle,
} from './bundles.ts'
import type { TemporalSourceConfig } from './config.ts'
import { getRunStatus, inspectHistory } from './history.ts'
import { findNamespace, readSearchAttributes, summarizeNamespace } from './namespace.ts'
import { runReplayCheck, type TemporalVerifyJob } from './replay.ts'
import { contentsPath, type NamespaceContents } from './restore.ts'
import {
  findSchedule,
  findSchedules,
  hashSchedule,
  isPaused,
  listSchedules,
  type ScheduleRecord,
  summarizeSchedules,
} from './schedules.ts'
import { ensureScratch, withScratch } from './scratch.ts'

/**
 * An entry for the verification report, which says that the histories were checked for structure but not replayed. It
 * always passes.
 */
const REPLAY_NOT_CONFIGURED: VerificationCheck = {
  id: 'replayability',
  name: 'replayability',
  ok: true,
  expected: 'histories are complete; not replayed',
  actual: 'only their structure was checked, because no check has workflow code to replay them',
}

export async function verify(job: TemporalVerifyJob): Promise<VerificationCheck[]> {
  const engine = await runCheck(job, 'engine', 'engine', 'responds', () => ensureScratch(job).then(() => 'responds'))
  if (!engine.ok) return [engine]
  const { inventory = {} } = job.manifest
  const contents = JSON.parse(await readFile(contentsPath(job.dir), 'utf8')) as NamespaceContents
  return withScratch(job, async (session) => {
    const namespace = await findNamespace(session)
    const checks = [
      engine,
      compareFacts('namespace', inventory['namespace'], namespace && summarizeNamespace(namespace)),
      compareFacts('search attributes', inventory['search attributes'], await readSearchAttributes(session)),
      compareFacts('stored namespace', inventory['namespace'], summarizeNamespace(contents.namespace)),
    ]
    if (contents.schedules) checks.push(...(await checkSchedules(job, session, contents.schedules)))
    if (contents.hasHistories) checks.push(...(await checkBundles(job)))
    for (const check of job.checks) checks.push({ ...(await runUserCheck(job, session, check)), object: check.name })
    if (job.depth === 'full' && contents.hasHistories && !job.checks.some((check) => 'replay' in check))
      checks.push(REPLAY_NOT_CONFIGURED)
    return checks
  })
}

async function checkSchedules({ manifest }: TemporalVerifyJob, session: NamespaceSession, stored: ScheduleRecord[]) {
  const restored = await findSchedules(session, stored)
  // The digest covers the ID.
  const restoredDigests = new Set(restored.map(hashSchedule))
  const differing = stored.filter((record) => !restoredDigests.has(hashSchedule(record)))
  const running = restored.filter((record) => !isPaused(record))
  const storedIds = new Set(stored.map(({ id }) => id))
  const extra: { id: string }[] = []
  for await (const listed of listSchedules(session)) if (!storedIds.has(listed.id)) extra.push(listed)
  const unchanged = `${stored.length} unchanged`
  const summary = summarizeSchedules(stored.map(hashSchedule), stored.filter(isPaused).length)
  return [
    compareFacts('stored schedules', manifest.inventory?.['schedules'], summary),
    equalCheck(
      'schedules',
      'schedules',
      unchanged,
      differing.length === 0 ? unchanged : `missing or changed: ${formatIds(differing)}`,
    ),
    equalCheck('unpaused-schedules', 'unpaused schedules', 'none', formatIds(running)),
    equalCheck('unexpected-schedules', 'unexpected schedules', 'none', formatIds(extra)),
  ]
}

function formatIds(records: readonly { id: string }[]): string {
  const ids = records.map(({ id }) => id)
  return ids.sort().join(', ') || 'none'
}

/**
 * Runs a check from the source's configuration. An error counts as a failed check, unless the activity was cancelled.
 */
async function runUserCheck(
  job: TemporalVerifyJob,
  session: NamespaceSession,
  given: UserDefinedCheck,
): Promise<VerificationCheck> {
  const { name } = given
  const check = given as TemporalSourceConfig['verify']['checks'][number]
  try {
    if ('replay' in check) return await runReplayCheck(job, name, check.replay)
    if ('schedule' in check) {
      const expected = `the schedule ${check.schedule}`
      return equalCheck(
        'user-check',
        name,
        expected,
        (await findSchedule(session, check.schedule)) ? expected : 'missing',
      )
    }
    const { runs, status, atLeast = 1 } = check
    let count = 0
    for await (const { line } of readIndexLines(job.manifest, job.dir))
      if (line.type === runs && (status === undefined || line.status === status)) count += 1
    const expected = `at least ${atLeast} runs of ${runs}${status ? `, ${status}` : ''}`
    return { id: 'user-check', name, ok: count >= atLeast, expected, actual: `${count} runs` }
  } catch (error) {
    rethrowWorkerError(error, job.signal)
    return { id: 'user-check', name, ok: false, expected: 'a result', actual: messageOf(error) }
  }
}

/**
 * Compares the bundle indexes with the manifest. At depth `full`, it also decodes each history and checks its digest
 * and event count.
 */
async function checkBundles(job: TemporalVerifyJob): Promise<VerificationCheck[]> {
  const { manifest, depth } = job
  const checks: VerificationCheck[] = []
  for (const { name, groups } of RUN_CATEGORIES) {
    const expected = manifest.inventory?.[name]
    if (!expected) continue
    const problems: string[] = []
    const actual: BundleRecords = {}
    for (const [part, { group }] of Object.entries(getHistoryCoverage(manifest).bundles)) {
      if (!groups.includes(group)) continue
      job.onProgress({ phase: `compare ${part}` })
      try {
        const file = historiesPath(job.dir, part)
        const { lines, bytes } = await readBundleIndex(file)
        const problem = await findBundleProblem(job, file, lines)
        actual[part] = summarizeBundle(group, lines, bytes)
        if (problem !== undefined) problems.push(`${part}: ${problem}`)
      } catch (error) {
        rethrowWorkerError(error, job.signal)
        problems.push(`${part}: ${messageOf(error)}`)
      }
    }
    const intact =
      depth === 'full' ? 'every history decodes, is complete and matches its digest' : 'every bundle exists'
    checks.push(compareFacts(name, expected, sumBundles(actual, groups)))
    checks.push({
      ...equalCheck('histories', `histories of ${name}`, intact, problems.slice(0, 5).join('; ') || intact),
      object: name,
    })
  }
  return checks
}

async function findBundleProblem(
  job: TemporalVerifyJob,
  file: string,
  lines: readonly BundleIndexLine[],
): Promise<string | undefined> {
  if (job.depth !== 'full') return (await stat(file)).size > 0 ? undefined : 'it is empty'
  let count = 0
  for await (const bytes of readBundle(file)) {
    job.signal.throwIfAborted()
    if (count % 200 === 0) job.onProgress({ phase: 'compare histories', parts: count })
    const line = lines[count++]
    if (!line) return 'more histories than its index lists'
    const problem = findHistoryProblem(bytes, line)
    if (problem !== undefined) return `${line.workflowId}/${line.runId}: ${problem}`
  }
  return count === lines.length ? undefined : `${count} histories, but its index lists ${lines.length}`
}

function findHistoryProblem(bytes: Buffer, line: BundleIndexLine): string | undefined {
  if (blake3Hex(bytes) !== line.blake3) return 'its digest differs from the index'
  const { events, problem } = inspectHistory(bytes)
  if (problem !== undefined) return problem
  if (events.length !== line.events) return `${events.length} events, but the index lists ${line.events}`
  const status = getRunStatus(events.at(-1))
  return status === line.status ? undefined : `its status is ${status}, but the index lists ${line.status}`
}
