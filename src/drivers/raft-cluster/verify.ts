/** Verifies restored Raft data: file checksums, the engine's own check, and queries on a scratch node. */
import { stat } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import type { VerificationCheck, Manifest } from '../../core/records.ts'
import { run } from '../../process/run.ts'
import type { RestoredInstance, UserDefinedCheck } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import { buildCommand, listNodes, type RaftContext, runAdminCommand } from './client.ts'
import type { RaftClusterConfig } from './config.ts'
import {
  digestFiles,
  getInventoryValue,
  getStateLayout,
  type ListedNodeFile,
  listingScript,
  parseListing,
  restoredDataDir,
  sumFileBytes,
} from './artifacts.ts'
import { type ScratchClusterConfig, startScratchNode } from './scratch.ts'

export interface RaftVerifyOptions {
  depth: 'restore' | 'full'
  checks: readonly UserDefinedCheck[]
}

export async function verify(
  { config }: RaftContext,
  context: DriverContext,
  manifest: Manifest,
  { dir }: RestoredInstance,
  { checks }: RaftVerifyOptions,
): Promise<VerificationCheck[]> {
  const found = [
    ...(await checkFiles(config, context, manifest, restoredDataDir(dir))),
    await checkEngineChecksums(config, context, restoredDataDir(dir)),
  ]
  if (!config.scratch) return [...found, NOT_STARTED, ...checks.map(({ name }) => skippedUserCheck(name))]
  const node = await tryStartNode(config, context, dir)
  if (!('alone' in node)) return [...found, node.red, ...checks.map(({ name }) => ({ ...node.red, name }))]
  found.push({ name: 'node', ok: true, expected: 'it starts on a copy and leads', actual: 'it starts on a copy and leads' })
  found.push(await checkEntryCount(node.alone, context, manifest))
  for (const check of checks) found.push(await runUserCheck(node.alone, context, check))
  return found
}

const FILES_ONLY_MESSAGE = 'only the files were checked, because the source has no scratch.start'
const NOT_STARTED: VerificationCheck = { name: 'node', ok: true, expected: FILES_ONLY_MESSAGE, actual: FILES_ONLY_MESSAGE }
const skippedUserCheck = (name: string): VerificationCheck => ({
  name,
  ok: false,
  expected: 'an answer',
  actual: `not asked: ${FILES_ONLY_MESSAGE}`,
})

/** Compares the count, total size and checksums of the restored files with the manifest. */
async function checkFiles(
  config: RaftClusterConfig,
  { signal, onProgress }: DriverContext,
  manifest: Manifest,
  data: string,
): Promise<VerificationCheck[]> {
  onProgress({ phase: 'compare' })
  const files = await listData(config, data, signal)
  const [count, bytes, sha256] = ['count', 'bytes', 'sha256'].map((name) => String(getInventoryValue(manifest, 'files', name)))
  const summary = `${files.length} files, ${sumFileBytes(files)} bytes`
  const expected = `${count} files, ${bytes} bytes`
  const actual = digestFiles(files)
  return [
    { name: 'files', ok: summary === expected, expected, actual: summary },
    { name: 'checksum', ok: actual === sha256, expected: String(sha256), actual },
  ]
}

/** Lists the restored files under the paths that they have in the state archive. */
export async function listData(config: RaftClusterConfig, data: string, signal: AbortSignal): Promise<ListedNodeFile[]> {
  const files: ListedNodeFile[] = []
  for (const [part, place] of Object.entries(getStateLayout(config))) {
    const folder = join(data, place)
    const there = await stat(folder).catch(() => undefined)
    if (!there) continue
    const { stdout } = await run(
      { program: 'sh', args: ['-c', `set -e; ${listingScript(folder)}`] },
      { signal, maxOutputBytes: LISTING_BYTES },
    )
    files.push(...parseListing(stdout).map((file) => ({ ...file, name: `${part}/${file.name}` })))
  }
  return files.sort((a, b) => (a.name < b.name ? -1 : 1))
}
const LISTING_BYTES = 256 * 1024 * 1024

/** Runs `commands.verifyChecksums` on the restored files. */
async function checkEngineChecksums(config: RaftClusterConfig, { signal }: DriverContext, data: string): Promise<VerificationCheck> {
  const name = 'verify-checksums'
  const expected = 'ends with 0'
  try {
    await run(buildCommand(config, 'verifyChecksums', { dataDir: data }), { signal, timeoutMs: CHECKSUM_TIMEOUT_MS })
    return { name, ok: true, expected, actual: expected }
  } catch (error) {
    if (signal.aborted || (error instanceof HoldfastError && error.code === 'TOOL_MISSING')) throw error
    return { name, ok: false, expected, actual: messageOf(error) }
  }
}
const CHECKSUM_TIMEOUT_MS = 6 * 3_600_000

async function tryStartNode(
  config: RaftClusterConfig,
  { signal, onProgress }: DriverContext,
  dir: string,
): Promise<{ alone: ScratchClusterConfig } | { red: VerificationCheck }> {
  onProgress({ phase: 'start a node' })
  try {
    return { alone: await startScratchNode(config, dir, signal) }
  } catch (error) {
    if (signal.aborted || (error instanceof HoldfastError && error.code === 'TOOL_MISSING')) throw error
    return { red: { name: 'node', ok: false, expected: 'it starts on a copy and leads', actual: messageOf(error) } }
  }
}

/** Checks that the entry count is between the counts before and after the snapshot. They are equal for a cold backup. */
async function checkEntryCount(
  scratchConfig: ScratchClusterConfig,
  { signal }: DriverContext,
  manifest: Manifest,
): Promise<VerificationCheck> {
  const [least, most] = ['entries at least', 'entries at most'].map((name) => Number(getInventoryValue(manifest, 'snapshot', name)))
  const expected = least === most ? String(least) : `${least} to ${most}`
  const name = 'total_entries'
  try {
    const actual = await readEntryCount(scratchConfig, listNodes(scratchConfig)[0].addr, signal)
    return { name, ok: actual >= (least ?? 0) && actual <= (most ?? 0), expected, actual: String(actual) }
  } catch (error) {
    if (signal.aborted) throw error
    return { name, ok: false, expected, actual: messageOf(error) }
  }
}

/** Returns the `total_entries` value that `commands.stats` prints for a node. */
export async function readEntryCount(config: RaftClusterConfig, addr: string, signal?: AbortSignal): Promise<number> {
  const output = await runAdminCommand(config, 'stats', { addr }, signal)
  const entries = /^total_entries[\s:=]+(\d+)\s*$/m.exec(output)?.[1]
  if (entries !== undefined) return Number(entries)
  throw errors.sourceUnfit(`commands.stats printed no total_entries: ${output.slice(0, 300)}`, { object: addr })
}

async function runUserCheck(
  scratchConfig: ScratchClusterConfig,
  { signal }: DriverContext,
  { name, query, equals }: UserDefinedCheck,
): Promise<VerificationCheck> {
  const expected = String(equals)
  try {
    const actual = (
      await runAdminCommand(scratchConfig, 'query', { addr: listNodes(scratchConfig)[0].addr, sql: String(query) }, signal)
    ).trim()
    return { name, ok: actual === expected, expected, actual }
  } catch (error) {
    if (signal.aborted) throw error
    return { name, ok: false, expected, actual: messageOf(error) }
  }
}
