/** Verifies a restored scratch namespace and its history files against the manifest, and runs the user's checks. */
import { readFile } from 'node:fs/promises'
import { canonicalBytes, blake3Hex } from '../../catalog/canonical.ts'
import { messageOf } from '../../core/errors.ts'
import type { VerificationCheck, Inventory, Manifest } from '../../core/records.ts'
import type { DriverContext, RestoredInstance, UserDefinedCheck } from '../driver.ts'
import type { TemporalSourceConfig } from './config.ts'
import type { NamespaceSession } from '../../temporal/namespace-session.ts'
import { checkBundles } from './verify-bundles.ts'
import { findNamespace, summarizeNamespace, readSearchAttributes } from './namespace.ts'
import { runUserCheck, isReplayCheck } from './questions.ts'
import { type ExpectedNamespaceState, expectedStatePath } from './restore.ts'
import { hashScheduleDefinition, findSchedules, isPaused, listSchedules, type ScheduleRecord } from './schedules.ts'
import { withScratch } from './scratch.ts'

export interface NamespaceVerifyOptions {
  depth: 'restore' | 'full'
  assertions: readonly UserDefinedCheck[]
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

async function runChecks(job: VerifyContext, { depth, assertions }: NamespaceVerifyOptions): Promise<VerificationCheck[]> {
  const found = [
    { name: 'engine', ok: true, expected: 'answers', actual: 'answers' },
    ...(await checkSettings(job)),
    ...(await checkSchedules(job)),
    ...(job.kept.wanted.histories ? await checkBundles(job.context, job.manifest, job.target.dir, depth) : []),
  ]
  for (const assertion of assertions) found.push(await runUserCheck(job, assertion))
  if (depth === 'full' && !assertions.some(isReplayCheck) && job.kept.wanted.histories) found.push(REPLAY_NOT_CONFIGURED)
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
