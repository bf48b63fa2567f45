/** Verifies a bucket recovery point: checks the index against the manifest, and the restored or copied objects against the index. */
import { lstat, opendir, readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import type { VerificationCheck, Manifest } from '../../core/records.ts'
import { digestOfFile } from '../kit/digest.ts'
import type { RestoredInstance, UserDefinedCheck } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import { type BucketAccess, type BucketClient, withBucket } from './client.ts'
import { type CopyBucket, getRecordedCopyBucket, matchStoredVersions } from './copy-bucket.ts'
import { formatDigestLine, INDEX_PART, type PackedEntry, readIndexFile, type VersionedEntry } from './object-index.ts'
import { readCheckedBody, openObject, createReadOptions } from './read-object.ts'
import { getIndexPath, getObjectsDir, keyToPath } from './restore.ts'

export interface BucketVerifyOptions {
  depth: 'restore' | 'full'
  checks: readonly UserDefinedCheck[]
}

export async function verify(
  origin: BucketAccess,
  context: DriverContext,
  manifest: Manifest,
  { dir }: Pick<RestoredInstance, 'dir'>,
  { depth, checks }: BucketVerifyOptions,
): Promise<VerificationCheck[]> {
  try {
    const index = await checkIndex(manifest, dir, context)
    // All other checks depend on the index.
    if (!index.ok) return [index]
    const copies = getRecordedCopyBucket(origin, manifest)
    const { found, read } = copies
      ? await inspectCopyBucket(copies, manifest, dir, depth, context)
      : { found: await inspectRestoredFiles(dir, depth, context), read: undefined }
    const lookup = copies ? createCopyLookup(copies, dir, context) : createFileLookup(getObjectsDir(dir))
    const userChecks: VerificationCheck[] = []
    for (const check of checks) userChecks.push(await runUserCheck(dir, lookup, check, context))
    return [index, ...compareWithManifest(manifest, found, copies ? 'full' : depth), ...(read ? [read] : []), ...userChecks]
  } catch (error) {
    throw context.signal.aborted ? errors.cancelled('the verification was cancelled', { object: dir, cause: error }) : error
  }
}

const checkEqual = (name: string, expected: string, actual: string): VerificationCheck => ({
  name,
  ok: expected === actual,
  expected,
  actual,
})

async function checkIndex({ artifacts }: Manifest, dir: string, context: DriverContext): Promise<VerificationCheck> {
  const expected = artifacts.find(({ part }) => part === INDEX_PART)?.contentBlake3 ?? 'an index'
  return checkEqual('index', expected, await digestOfFile(getIndexPath(dir), context.signal).catch(messageOf))
}

export interface ObjectInspection {
  files: number
  bytes: number
  contents: string
  /** The first key that differs from the index. */
  differs: string | undefined
}

/** Inspects the restored files in index order, in constant memory. Files are counted separately, to detect extra ones. */
async function inspectRestoredFiles(dir: string, depth: 'restore' | 'full', context: DriverContext): Promise<ObjectInspection> {
  const contents = new Blake3Hasher()
  let [bytes, parts] = [0, 0]
  let differs: string | undefined
  for await (const { key, size, blake3: expectedDigest } of readIndexFile<PackedEntry>(getIndexPath(dir))) {
    context.signal.throwIfAborted()
    const path = join(getObjectsDir(dir), keyToPath(key))
    const found = (await lstat(path).catch(() => undefined))?.size
    const blake3 = found === undefined || depth === 'restore' ? expectedDigest : await digestOfFile(path, context.signal)
    if (found !== size || blake3 !== expectedDigest) differs ??= key
    contents.update(formatDigestLine({ key, size: found ?? -1, blake3 }))
    bytes += found ?? 0
    parts += 1
    context.onProgress({ phase: 'verify', parts, bytes })
  }
  return { files: await countFiles(getObjectsDir(dir), context), bytes, contents: contents.digest('hex'), differs }
}

async function countFiles(folder: string, context: DriverContext): Promise<number> {
  let files = 0
  for await (const entry of await opendir(folder, { recursive: true })) {
    context.signal.throwIfAborted()
    if (!entry.isDirectory()) files += 1
  }
  return files
}

function compareWithManifest(
  { inventory }: Manifest,
  { files, bytes, contents, differs }: ObjectInspection,
  depth: 'restore' | 'full',
): VerificationCheck[] {
  const recorded = inventory?.['objects'] ?? {}
  const digest = checkEqual('contents', String(recorded['contents']), contents)
  return [
    checkEqual('objects', String(recorded['count']), String(files)),
    checkEqual('bytes', String(recorded['bytes']), String(bytes)),
    ...(depth === 'full' || !digest.ok ? [differs === undefined ? digest : { ...digest, actual: `${contents}: ${differs} differs` }] : []),
  ]
}

/** Looks up restored objects by key for user-defined checks. */
export interface ObjectLookup {
  size(key: string): Promise<number | undefined>
  text(key: string): Promise<string>
}

const createFileLookup = (folder: string): ObjectLookup => ({
  size: async (key) => (await lstat(join(folder, keyToPath(key))).catch(() => undefined))?.size,
  text: (key) => readFile(join(folder, keyToPath(key)), 'utf8'),
})

/** Runs a user-defined check. A missing object fails the check. */
async function runUserCheck(
  dir: string,
  lookup: ObjectLookup,
  { name, key, prefix, bytes, text, atLeast }: UserDefinedCheck,
  context: DriverContext,
): Promise<VerificationCheck> {
  if (typeof prefix === 'string') {
    let found = 0
    for await (const entry of readIndexFile(getIndexPath(dir))) {
      context.signal.throwIfAborted()
      if (entry.key.startsWith(prefix)) found += 1
    }
    return { name, ok: found >= Number(atLeast), expected: `at least ${String(atLeast)} below ${prefix}`, actual: String(found) }
  }
  const size = await lookup.size(String(key))
  if (size === undefined) return { name, ok: false, expected: `${String(key)} is there`, actual: 'it is not there' }
  if (bytes !== undefined && bytes !== size) return checkEqual(name, `${String(bytes)} bytes`, `${size} bytes`)
  if (typeof text !== 'string') return { name, ok: true, expected: `${String(key)} is there`, actual: `${size} bytes` }
  // Compare sizes first, so that a large object is not loaded into memory.
  if (size !== Buffer.byteLength(text)) return checkEqual(name, text, `${size} bytes`)
  return checkEqual(name, text, await lookup.text(String(key)))
}

/** Approximate number of objects that are read at depth `restore`, spread evenly over the keys. */
const SAMPLE_SIZE = 20

/** Checks that the `copyTo` bucket has every version in the index. Reads all objects at depth `full`, and a sample otherwise. */
async function inspectCopyBucket(
  copies: CopyBucket,
  manifest: Manifest,
  dir: string,
  depth: 'restore' | 'full',
  context: DriverContext,
): Promise<{ found: ObjectInspection; read: VerificationCheck }> {
  return withBucket(copies.origin, async (bucket) => {
    const contents = new Blake3Hasher()
    const every = depth === 'full' ? 1 : Math.max(1, Math.floor(manifest.fileCount / SAMPLE_SIZE))
    let [files, bytes, seen, read] = [0, 0, 0, 0]
    let differs: string | undefined
    const broken: string[] = []
    for await (const { entry, found } of matchStoredVersions(bucket, copies, { manifest, context }, readIndexFile(getIndexPath(dir)))) {
      context.signal.throwIfAborted()
      const { key, at } = entry
      if (!found || found.deleted || found.size !== entry.size || found.etag !== at.etag) differs ??= key
      else if (seen % every === 0) {
        const why = await findReadProblem(bucket, copies, entry, context)
        if (why !== undefined) broken.push(`${key}: ${why}`)
        read += 1
      }
      if (found) [files, bytes] = [files + 1, bytes + found.size]
      contents.update(formatDigestLine({ key, size: found?.size ?? -1, at: { version: found?.version ?? '', etag: found?.etag ?? '' } }))
      seen += 1
      context.onProgress({ phase: 'verify', parts: seen, bytes })
    }
    const actual = broken.length === 0 ? `${read} objects whole` : broken.slice(0, 5).join('; ')
    const check = { name: 'read', ok: broken.length === 0, expected: `${read} objects whole`, actual }
    return { found: { files, bytes, contents: contents.digest('hex'), differs }, read: check }
  })
}

async function findReadProblem(
  bucket: BucketClient,
  { origin, below }: CopyBucket,
  entry: VersionedEntry,
  { signal }: DriverContext,
): Promise<string | undefined> {
  const object = await openObject({ ...createReadOptions(origin.config, bucket, signal), tags: false }, below + entry.key, entry.at.version)
  if (!object) return 'it is gone'
  const hasher = new Blake3Hasher()
  try {
    for await (const chunk of readCheckedBody(object)) hasher.update(chunk)
  } catch (error) {
    if (error instanceof HoldfastError && error.code === 'INTEGRITY') return error.message
    throw error
  }
  return entry.blake3 === undefined || entry.blake3 === hasher.digest('hex') ? undefined : 'it has other bytes than were copied'
}

/** Looks up objects for user-defined checks through the index and the `copyTo` bucket. */
function createCopyLookup(copies: CopyBucket, dir: string, { signal }: DriverContext): ObjectLookup {
  const findEntry = async (key: string) => {
    for await (const entry of readIndexFile<VersionedEntry>(getIndexPath(dir))) if (entry.key === key) return entry
    return undefined
  }
  return {
    async size(key) {
      return (await findEntry(key))?.size
    },
    async text(key) {
      const entry = await findEntry(key)
      return withBucket(copies.origin, async (bucket) => {
        const reading = { ...createReadOptions(copies.origin.config, bucket, signal), tags: false }
        const object = entry && (await openObject(reading, copies.below + key, entry.at.version))
        const chunks: Buffer[] = []
        if (object) for await (const chunk of readCheckedBody(object)) chunks.push(chunk)
        return Buffer.concat(chunks).toString('utf8')
      })
    },
  }
}
