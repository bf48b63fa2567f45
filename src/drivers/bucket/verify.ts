/**
 * Verifies a bucket recovery point: checks the index against the manifest, and the restored or copied objects against
 * the index.
 */
import { lstat, opendir, readFile } from 'node:fs/promises'
import { buffer } from 'node:stream/consumers'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import type { VerificationCheck } from '../../core/records/schemas.ts'
import type { UserDefinedCheck, VerifyJob } from '../../driver-kit/job.ts'
import { describeCorruption, equalCheck, runCheck } from '../../driver-kit/checks.ts'
import { digestOfFile } from '../../util/filesystem/digest.ts'
import { type BucketClient, withBucket } from './client.ts'
import type { BucketSourceConfig } from './config.ts'
import { getRecordedCopyBucket, matchStoredVersions, readVersion } from './copy-bucket.ts'
import { addToTotals, createTotals, getIndexPath, readIndexFile, type VersionedEntry } from './object-index.ts'
import { getObjectPath, getObjectsDir } from './restore.ts'

type BucketVerifyJob = VerifyJob<BucketSourceConfig>

export async function verify(job: BucketVerifyJob): Promise<VerificationCheck[]> {
  const index = await runCheck(
    job,
    'index',
    'index',
    String(job.manifest.inventory?.['objects']?.['listing']),
    async () => {
      const totals = createTotals()
      for await (const entry of readIndexFile(getIndexPath(job.dir))) {
        job.signal.throwIfAborted()
        addToTotals(totals, entry)
      }
      return totals.listing
    },
  )
  // All other checks depend on the index.
  if (!index.ok) return [index]
  const checkObjects = async (bucket?: BucketClient) => {
    const checks = [index, ...(await (bucket ? checkCopyBucket(job, bucket) : checkRestoredFiles(job)))]
    for (const check of job.checks) checks.push({ ...(await runUserCheck(job, bucket, check)), object: check.name })
    return checks
  }
  const copyBucket = getRecordedCopyBucket(job)
  return copyBucket ? withBucket(job, copyBucket, checkObjects) : checkObjects()
}

/** The count and total size of the objects that a verification found. */
interface ObjectTotals {
  objects: number
  bytes: number
  /** The key of the first object that differs from its index entry. */
  differingKey?: string
}

/**
 * Compares the restored files with the index, in constant memory. The files on disk are also counted, to detect extra
 * files.
 */
async function checkRestoredFiles(job: BucketVerifyJob): Promise<VerificationCheck[]> {
  const { dir, depth, signal } = job
  const totals: ObjectTotals = { objects: 0, bytes: 0 }
  let parts = 0
  for await (const entry of readIndexFile(getIndexPath(dir))) {
    signal.throwIfAborted()
    const { key } = entry
    const size = await getFileSize(dir, key)
    const blake3 =
      size === undefined || depth === 'restore' ? entry.blake3 : await digestOfFile(getObjectPath(dir, key), signal)
    if (size !== entry.size || blake3 !== entry.blake3) totals.differingKey ??= key
    totals.bytes += size ?? 0
    parts += 1
    job.onProgress({ phase: 'verify', parts, bytes: totals.bytes })
  }
  for await (const entry of await opendir(getObjectsDir(dir), { recursive: true })) {
    signal.throwIfAborted()
    if (!entry.isDirectory()) totals.objects += 1
  }
  // At depth `restore` the files were not read, so a passed check of their contents would be misleading.
  return compareWithManifest(job, totals).filter(({ id, ok }) => id !== 'contents' || depth === 'full' || !ok)
}

const getFileSize = async (dir: string, key: string) =>
  (await lstat(getObjectPath(dir, key)).catch(() => undefined))?.size

function compareWithManifest(
  { manifest }: BucketVerifyJob,
  { objects, bytes, differingKey }: ObjectTotals,
): VerificationCheck[] {
  const recorded = manifest.inventory?.['objects'] ?? {}
  const expected = 'all objects match the index'
  const contents = equalCheck(
    'contents',
    'contents',
    expected,
    differingKey === undefined ? expected : `${differingKey} differs`,
  )
  return [
    equalCheck('object-count', 'objects', String(recorded['count']), objects),
    equalCheck('size', 'bytes', String(recorded['bytes']), bytes),
    contents,
  ]
}

/**
 * Approximate number of objects that a verification at depth `restore` reads. The sample is spread evenly over the
 * keys.
 */
const SAMPLE_SIZE = 20

/**
 * Verifies a backup whose objects were copied to a second bucket (the `copyTo` setting). Checks that this bucket has
 * every object version that the backup lists. Downloads all objects if `job.depth` is `full`, and a sample otherwise.
 */
async function checkCopyBucket(job: BucketVerifyJob, bucket: BucketClient): Promise<VerificationCheck[]> {
  const { manifest } = job
  const totals: ObjectTotals = { objects: 0, bytes: 0 }
  const sampleInterval = job.depth === 'full' ? 1 : Math.max(1, Math.floor(manifest.fileCount / SAMPLE_SIZE))
  const problems: string[] = []
  let parts = 0
  let readCount = 0
  for await (const { entry, found, isIntact } of matchStoredVersions(
    bucket,
    manifest,
    readIndexFile(getIndexPath(job.dir)),
  )) {
    job.signal.throwIfAborted()
    const { key } = entry
    if (!isIntact) totals.differingKey ??= key
    else if (parts % sampleInterval === 0) {
      const problem = await findReadProblem(bucket, entry)
      if (problem) problems.push(`${key}: ${problem}`)
      readCount += 1
    }
    if (found) totals.objects += 1
    totals.bytes += found?.size ?? 0
    parts += 1
    job.onProgress({ phase: 'verify', parts, bytes: totals.bytes })
  }
  const expected = `${readCount} objects intact`
  return [
    ...compareWithManifest(job, totals),
    equalCheck('objects-readable', 'read', expected, problems.slice(0, 5).join('; ') || expected),
  ]
}

async function findReadProblem(bucket: BucketClient, entry: VersionedEntry): Promise<string | undefined> {
  const hasher = new Blake3Hasher()
  try {
    for await (const chunk of await readVersion(bucket, entry)) hasher.update(chunk)
  } catch (error) {
    return describeCorruption(error)
  }
  return entry.blake3 === undefined || entry.blake3 === hasher.digest('hex')
    ? undefined
    : 'its content does not match the index'
}

/**
 * Runs a check from the user's configuration, such as that an object exists with a given size. Objects are read from
 * `bucket` if the backup copied them to a second bucket, and otherwise from the restored files.
 */
async function runUserCheck(
  job: BucketVerifyJob,
  bucket: BucketClient | undefined,
  check: UserDefinedCheck,
): Promise<VerificationCheck> {
  const { name, key, prefix, bytes, text, atLeast } = check
  if (typeof prefix === 'string') {
    let count = 0
    for await (const entry of readIndexFile(getIndexPath(job.dir))) {
      job.signal.throwIfAborted()
      if (entry.key.startsWith(prefix)) count += 1
    }
    return {
      id: 'user-check',
      name,
      ok: count >= Number(atLeast),
      expected: `at least ${atLeast} below ${prefix}`,
      actual: String(count),
    }
  }
  const object = await findObject(job.dir, bucket, String(key))
  if (!object) return equalCheck('user-check', name, `${key} exists`, 'it is missing')
  const actual = `${object.size} bytes`
  if (bytes !== undefined && bytes !== object.size) return equalCheck('user-check', name, `${bytes} bytes`, actual)
  if (typeof text !== 'string') return { id: 'user-check', name, ok: true, expected: `${key} exists`, actual }
  // Compare sizes first, so that a large object is not loaded into memory.
  if (object.size !== Buffer.byteLength(text)) return { id: 'user-check', name, ok: false, expected: text, actual }
  // Only missing or damaged data fails the check. Other errors, such as an unreachable store, say nothing about the
  // recovery point. The result is stored without encryption, so it does not quote the object.
  const describe = (content: Buffer) => (content.toString() === text ? text : `${actual} of other content`)
  return equalCheck('user-check', name, text, await object.read().then(describe, describeCorruption))
}

async function findObject(dir: string, bucket: BucketClient | undefined, key: string) {
  if (!bucket) {
    const size = await getFileSize(dir, key)
    return size === undefined ? undefined : { size, read: () => readFile(getObjectPath(dir, key)) }
  }
  for await (const entry of readIndexFile<VersionedEntry>(getIndexPath(dir)))
    if (entry.key === key) return { size: entry.size, read: async () => buffer(await readVersion(bucket, entry)) }
  return undefined
}
