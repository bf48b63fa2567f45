/** Verifies a restored Redis scratch server against the manifest's inventory and runs user-defined checks. */
import { link } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { VerificationCheck, Inventory, Manifest } from '../../core/records.ts'
import type { RestoredInstance, UserDefinedCheck } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import { checkRdb } from './rdb.ts'
import type { RedisSourceConfig } from './config.ts'
import { readEngineLabel, type RedisClient } from './client.ts'
import { compareInventories } from './manifest.ts'
import { queryRows } from './graph-read.ts'
import { buildInventory } from './inventory.ts'
import { destroyScratch, getDatabaseCount, makeScratch, rdbPath, resumeScratch, startScratch, withScratch } from './restore.ts'

export interface RedisVerifyOptions {
  depth: 'restore' | 'full'
  checks: readonly UserDefinedCheck[]
}

export async function verify(
  config: RedisSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  { dir }: RestoredInstance,
  { depth, checks }: RedisVerifyOptions,
): Promise<VerificationCheck[]> {
  const started = await checkServerStarts(config, context, manifest, dir)
  const checked = depth === 'full' ? [await checkRdbFile(config, context, manifest, dir)] : []
  if (!started.ok) return [started, ...checked]
  const inventoryOptions = {
    depth: depth === 'full' ? 'digests' : 'counts',
    signal: context.signal,
    onProgress: (phase: string) => context.onProgress({ phase }),
  } as const
  const held = await withScratch(dir, async (client) => ({
    found: await buildInventory(client, inventoryOptions),
    engine: await readEngineLabel(client),
  })).catch((error: unknown) => {
    if (context.signal.aborted) throw error
    return messageOf(error)
  })
  if (typeof held === 'string') return [started, ...checked, { name: 'contents', ok: false, expected: 'readable', actual: held }]
  const expected = await getExpectedInventory(config, context, manifest, { dir, depth, engine: held.engine })
  return [started, ...checked, ...compareInventories(expected, held.found), ...(await runUserChecks(dir, checks))]
}

async function checkServerStarts(
  config: RedisSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  dir: string,
): Promise<VerificationCheck> {
  const expected = `loads what ${manifest.versions['redis'] ?? manifest.versions['valkey'] ?? 'the source'} has saved`
  try {
    await resumeScratch(config, dir, context.signal)
    return { name: 'engine', ok: true, expected, actual: expected }
  } catch (error) {
    if (context.signal.aborted) throw error
    return { name: 'engine', ok: false, expected, actual: messageOf(error) }
  }
}

/** Runs `redis-check-rdb` on the restored file and compares its counts with the manifest. */
async function checkRdbFile(
  config: RedisSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  dir: string,
): Promise<VerificationCheck> {
  const describe = ({ bytes, keys, expires }: { bytes?: unknown; keys?: unknown; expires?: unknown } = {}) =>
    `${bytes} bytes, ${keys} keys, ${expires} of them end`
  const expected = describe(manifest.inventory?.['rdb'])
  try {
    const actual = describe(await checkRdb(config.programs.checkRdb, rdbPath(dir), context.signal))
    return { name: 'redis-check-rdb', ok: actual === expected, expected, actual }
  } catch (error) {
    if (context.signal.aborted || (error instanceof HoldfastError && error.code === 'TOOL_MISSING')) throw error
    return { name: 'redis-check-rdb', ok: false, expected, actual: messageOf(error) }
  }
}

/**
 * Returns the expected inventory, normally from the manifest. Content digests are comparable only within one engine version. If the version
 * differs, or the backup did not load the RDB, the missing values come from loading the same file again.
 */
export async function getExpectedInventory(
  config: RedisSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  { dir, depth, engine }: { dir: string; depth: RedisVerifyOptions['depth']; engine: string },
): Promise<Inventory> {
  const { rdb: _, ...recorded } = manifest.inventory ?? {}
  const counts = Object.fromEntries(Object.entries(recorded).filter(([entry]) => depth === 'full' || entry !== 'content'))
  const known = recorded['functions'] !== undefined
  if (known && (depth === 'restore' || recorded['content']?.['engine'] === engine)) return counts
  const loaded = await buildReferenceInventory(config, context, manifest, dir, depth)
  return known ? { ...counts, ...(loaded['content'] && { content: loaded['content'] }) } : loaded
}

async function buildReferenceInventory(
  config: RedisSourceConfig,
  context: DriverContext,
  manifest: Manifest,
  dir: string,
  depth: RedisVerifyOptions['depth'],
): Promise<Inventory> {
  const again = join(dir, 'again')
  await makeScratch(again)
  try {
    await link(rdbPath(dir), rdbPath(again))
    await startScratch({ config, dir: again, databases: getDatabaseCount(manifest), tied: true, signal: context.signal })
    return await withScratch(again, (client) =>
      buildInventory(client, { depth: depth === 'full' ? 'digests' : 'counts', signal: context.signal }),
    )
  } finally {
    await destroyScratch(again)
  }
}

async function runUserChecks(dir: string, checks: readonly UserDefinedCheck[]): Promise<VerificationCheck[]> {
  const results: VerificationCheck[] = []
  for (const check of checks) {
    const expected = 'cypher' in check ? 'true' : String(check['equals'])
    const actual = await withScratch(dir, (client) => runUserQuery(client, check)).catch(messageOf)
    results.push({ name: check.name, ok: actual === expected, expected, actual })
  }
  return results
}

async function runUserQuery(client: RedisClient, check: UserDefinedCheck): Promise<string> {
  const db = Number(check['db'] ?? 0)
  if (check['cypher'] !== undefined) {
    const rows = await queryRows(client, { db, name: String(check['graph']) }, String(check['cypher']))
    return rows.length === 1 && rows[0]?.length === 1 ? String(rows[0][0]?.[1]) : `${rows.length} rows instead of one boolean`
  }
  const [command = '', ...words] = check['command'] as string[]
  await client.select(db)
  const reply = await client.call(command, ...words)
  return typeof reply === 'string' || reply === null ? String(reply) : JSON.stringify(reply)
}
