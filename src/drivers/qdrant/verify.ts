/** Verifies restored Qdrant collections against their recovery point, and runs user-defined checks. */
import { readFile } from 'node:fs/promises'
import type { VerificationCheck } from '../../core/records/schemas.ts'
import type { UserDefinedCheck, VerifyJob } from '../../driver-kit/job.ts'
import { equalCheck, runCheck } from '../../driver-kit/checks.ts'
import { type CollectionCopy, openCopyReader, planCopy, withoutLimits } from './collection-copy.ts'
import { getServerVersion } from './collections.ts'
import { compareCollection } from './compare-collection.ts'
import type { QdrantSourceConfig } from './config.ts'
import type { RecordedCollection } from './manifest.ts'
import { openRecordedServer, openScratchRecord, storedPartPath } from './restore.ts'
import { canonicalJson, isSamePayload, parseJson } from './sample-points.ts'
import { getBackupVersion } from './version-compatibility.ts'

export async function verify(job: VerifyJob<QdrantSourceConfig>): Promise<VerificationCheck[]> {
  const record = await openScratchRecord(job.dir).read()
  if (!record)
    return [equalCheck('engine', 'engine', 'a restored recovery point', `${job.dir} has no record of a restore`)]
  const server = await openRecordedServer(job, record)
  const expected = `a running server, for snapshots from version ${getBackupVersion(job.manifest)}`
  const checks: VerificationCheck[] = [
    { id: 'engine', name: 'engine', ok: true, expected, actual: `running version ${await getServerVersion(server)}` },
  ]
  const copies = new Map<string, CollectionCopy>()
  for (const [collection, name] of Object.entries(record.collections)) {
    checks.push({
      ...equalCheck('load', `load of ${collection}`, 'recovered', record.damaged[collection] ?? 'recovered'),
      object: collection,
    })
    if (record.damaged[collection] !== undefined) continue
    const read = (role: 'config' | 'sample') => readFile(storedPartPath(job.dir, collection, role), 'utf8')
    const copy = await planCopy([server], collection, name, parseJson(await read('config')) as RecordedCollection)
    copies.set(collection, copy)
    checks.push(...(await compareCollection(job, copy, { isExport: record.isExport, sample: await read('sample') })))
  }
  checks.push(...record.exportChecks)
  for (const check of job.checks) checks.push({ ...(await runUserCheck(job, copies, check)), object: check.name })
  return checks
}

interface CheckFields extends UserDefinedCheck {
  collection?: string
  point?: number | string
  payload?: Record<string, unknown>
  filter?: Record<string, unknown>
  atLeast?: number
  atMost?: number
}

function runUserCheck(
  job: { signal: AbortSignal },
  copies: Map<string, CollectionCopy>,
  check: CheckFields,
): Promise<VerificationCheck> {
  const { collection = '', point, payload = {}, filter, atLeast = 1, atMost } = check
  const range = `${atLeast} ${atMost === undefined ? 'points or more' : `to ${atMost} points`}`
  const expected = point === undefined ? range : canonicalJson(payload)
  const copy = copies.get(collection)
  if (!copy) return runCheck(job, 'user-check', check.name, expected, () => `no collection ${collection} was restored`)
  const read = async () => {
    const reader = await openCopyReader(copy)
    if (point === undefined) {
      const count = await reader.count(filter)
      return count >= atLeast && count <= (atMost ?? count) ? range : `${count} points`
    }
    // The ID may exist under several shard keys. One match is enough.
    const found = await reader.get(reader.partitions.map(({ key }) => ({ id: point, shard_key: key })))
    const payloads = found.map((one) =>
      Object.fromEntries(Object.keys(payload).map((key) => [key, one.payload[key] ?? null])),
    )
    if (payloads.some((one) => isSamePayload(payload, one))) return expected
    return payloads[0] ? canonicalJson(payloads[0]) : `no point ${point}`
  }
  // Strict mode may forbid a filter on a field without an index.
  return runCheck(job, 'user-check', check.name, expected, () => withoutLimits(copy, read))
}
