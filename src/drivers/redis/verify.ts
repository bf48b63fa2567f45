/** Verifies a restored Redis scratch server against the manifest's inventory and runs user-defined checks. */
import { link } from 'node:fs/promises'
import { join } from 'node:path'
import { messageOf } from '../../core/errors.ts'
import type { Inventory, VerificationCheck } from '../../core/records/schemas.ts'
import type { UserDefinedCheck, VerifyJob } from '../../driver-kit/job.ts'
import { compareFacts, compareInventories, runCheck, rethrowWorkerError } from '../../driver-kit/checks.ts'
import { withServerDir } from '../../driver-kit/scratch-server.ts'
import type { RedisClient } from './client.ts'
import type { RedisSourceConfig } from './config.ts'
import { queryRows } from './graph-read.ts'
import { buildInventory } from './inventory.ts'
import { checkRdb, rdbPath } from './rdb.ts'
import { ensureScratch, getDatabaseCount, requireMemoryToLoad, startScratch, withScratch } from './restore.ts'
import { verifyGraphExports } from './verify-exports.ts'

type RedisVerifyJob = Omit<VerifyJob<RedisSourceConfig>, 'instance'>

export async function verify(job: RedisVerifyJob): Promise<VerificationCheck[]> {
  const { dir, manifest, depth } = job
  const loads = `loads the RDB file of ${manifest.versions['redis'] ?? manifest.versions['valkey'] ?? 'the source'}`
  const engine = await runCheck(job, 'engine', 'engine', loads, () => ensureScratch(job).then(() => loads))
  const checks = depth === 'full' ? [engine, await checkRdbFile(job)] : [engine]
  if (!engine.ok) return checks

  const actual = await withScratch(dir, (client) => buildInventory(job, client, depth)).catch((error: unknown) => {
    rethrowWorkerError(error, job.signal)
    return messageOf(error)
  })
  if (typeof actual === 'string')
    return [...checks, { id: 'contents', name: 'contents', ok: false, expected: 'readable', actual }]
  checks.push(...(await compareWithManifest(job, actual)))
  if (depth === 'full') checks.push(...(await verifyGraphExports(job)))
  for (const check of job.checks) {
    const expected = 'cypher' in check ? 'true' : String(check['equals'])
    checks.push({
      ...(await runCheck(job, 'user-check', check.name, expected, () =>
        withScratch(dir, (client) => runUserQuery(client, check)).then((reply) => redactReply(check, expected, reply)),
      )),
      object: check.name,
    })
  }
  return checks
}

/** Runs `redis-check-rdb` on the restored file and compares its counts with the manifest. */
async function checkRdbFile({ config, manifest, dir, signal }: RedisVerifyJob): Promise<VerificationCheck> {
  const compare = (actual?: Inventory[string]) =>
    compareFacts('redis-check-rdb', manifest.inventory?.['rdb'], actual, ['version', 'checksum'])
  try {
    const { bytes, keys, expires } = await checkRdb(config.programs.checkRdb, rdbPath(dir), signal)
    return compare({ bytes, keys, expires })
  } catch (error) {
    rethrowWorkerError(error, signal)
    return { ...compare(), actual: messageOf(error) }
  }
}

/**
 * Compares the counts and digests of a restored Redis server (`actual`) with those recorded at backup time.
 *
 * Digests from different Redis versions are not comparable, and some backups record none. In both cases, the expected
 * values are computed by loading the backup's RDB file into a second temporary server.
 */
export async function compareWithManifest(job: RedisVerifyJob, actual: Inventory): Promise<VerificationCheck[]> {
  const { rdb: _, content, ...recorded } = job.manifest.inventory ?? {}
  const reload = () => inspectRdb(job, 'reference', (file) => link(rdbPath(job.dir), file))
  if (!recorded['functions']) return compareInventories(await reload(), actual)
  if (job.depth === 'restore') return compareInventories(recorded, actual, ['digest'])
  const isSameEngine = content?.['engine'] === actual['content']?.['engine']
  return compareInventories(
    { ...recorded, content: (isSameEngine ? content : (await reload())['content']) ?? {} },
    actual,
  )
}

/**
 * Loads an RDB file into a temporary server and returns its inventory (counts and digests). The callback `write`
 * creates the file, in a subdirectory of `job.dir`.
 */
export async function inspectRdb(
  job: RedisVerifyJob,
  subdirectory: string,
  write: (file: string) => Promise<void>,
): Promise<Inventory> {
  const dir = join(job.dir, subdirectory)
  return withServerDir(dir, async () => {
    await requireMemoryToLoad(job.manifest)
    await write(rdbPath(dir))
    await startScratch({ ...job, dir }, { databases: getDatabaseCount(job.manifest), isTied: true })
    return withScratch(dir, (client) => buildInventory(job, client, job.depth))
  })
}

/** Commands that reply with a count or a duration instead of stored data. */
const COUNTING_COMMAND = /^(\w*(LEN|CARD|COUNT|TTL)|DBSIZE|EXISTS)$/i

/**
 * Returns the text to record for a reply. Check results are stored without encryption, so unexpected data is only
 * described.
 */
function redactReply(check: UserDefinedCheck, expected: string, reply: string): string {
  const [command = ''] = (check['command'] ?? []) as string[]
  const isHarmless =
    reply === expected ||
    /^(true|false|null|\d+ rows instead of one boolean)$/.test(reply) ||
    COUNTING_COMMAND.test(command)
  return isHarmless ? reply : `another reply of ${reply.length} characters`
}

async function runUserQuery(client: RedisClient, check: UserDefinedCheck): Promise<string> {
  const db = Number(check['db'] ?? 0)
  if (check['cypher'] !== undefined) {
    const rows = await queryRows(client, { db, name: String(check['graph']) }, String(check['cypher']))
    return rows.length === 1 && rows[0]?.length === 1
      ? String(rows[0][0]?.[1])
      : `${rows.length} rows instead of one boolean`
  }
  const [command = '', ...words] = check['command'] as string[]
  await client.select(db)
  const reply = await client.call(command, ...words)
  return typeof reply === 'string' || reply === null ? String(reply) : JSON.stringify(reply)
}
