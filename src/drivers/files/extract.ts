/**
 * Extracts all or selected paths of a recovery point into a scratch or staging directory, and checks each archive member against the index.
 */
import { createReadStream, createWriteStream } from 'node:fs'
import { mkdir, rm, rmdir } from 'node:fs/promises'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { pipeline } from 'node:stream/promises'
import { errors, HoldfastError, ignoreErrno } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { startChain } from '../../process/pipeline.ts'
import type { RestoreJob } from '../job.ts'
import { digestOfFile } from '../kit/digest.ts'
import { requireFreeSpace } from '../kit/free-space.ts'
import { requireArtifactByRole } from '../kit/manifest.ts'
import { filterTar } from '../kit/tar-reader.ts'
import { tarExtractCommand } from './tar.ts'
import type { FilesSourceConfig } from './config.ts'
import { readDecrypted } from './gpg.ts'
import { type BytePath, compilePatterns, formatPath, listAncestors, matchPathOrAncestor, toFsPath } from './paths.ts'
import { entryFromMember, readEntries, type TreeEntry } from './tree-index.ts'

/** A job that reads a recovery point of files. */
export type TreeReadJob = Omit<RestoreJob<FilesSourceConfig>, 'dir'>

/**
 * Returns the path of the restored tree in the scratch directory `dir`. The tree is a subdirectory, so that it can keep its original
 * permissions while `dir` stays private.
 */
export const getTreePath = (dir: string): string => join(dir, 'tree')
/** Returns the path of the downloaded index. */
export const getIndexPath = (dir: string): string => join(dir, 'index.jsonl')

/** Reads the index that `extractTree` has downloaded to `dir`. */
export const readIndexFile = (dir: string) => readEntries(createReadStream(getIndexPath(dir), { highWaterMark: 256 * 1024 }))
/** Streams the index from the repository without writing it to disk. */
export const streamIndex = (job: TreeReadJob) => readEntries(readDecrypted(job, requireArtifactByRole(job.manifest, 'index')))

export const getRecordedIndexDigest = (manifest: Manifest): string | undefined => manifest.inventory?.['index']?.['digest']?.toString()

/** Throws SPACE_SHORT unless the file system has room for the recovery point, plus 4 KiB per file and directory. */
export function requireSpace(folder: string, { sizeBytes, inventory }: Manifest): Promise<void> {
  const { files = 0, folders = 0 } = inventory?.['tree'] ?? {}
  return requireFreeSpace(folder, sizeBytes + 4096 * (Number(files) + Number(folders)), 'restore the files')
}

/**
 * Downloads the index and extracts the requested paths into `dir`. Throws INTEGRITY if the index differs from the manifest, or the archive
 * differs from the index.
 */
export async function extractTree(job: TreeReadJob, dir: string): Promise<RequestedPaths> {
  const { manifest, signal } = job
  job.onProgress({ phase: 'index' })
  const index = requireArtifactByRole(manifest, 'index')
  await pipeline(readDecrypted(job, index), createWriteStream(getIndexPath(dir)), { signal })
  if ((await digestOfFile(getIndexPath(dir))) !== getRecordedIndexDigest(manifest))
    throw errors.integrity(`the index of ${manifest.source}/${manifest.id} does not match its manifest`, { object: index.key })

  const requested = await resolveRequestedPaths(job.options.parts, () => readIndexFile(dir))
  const tree = getTreePath(dir)
  await mkdir(tree, { mode: 0o700 })
  const stdin = Readable.from(readCheckedArchive(job, dir, requested), { objectMode: false })
  try {
    await startChain([tarExtractCommand(tree)], { stdin, signal }).stdout.toArray()
  } catch (error) {
    throw stdin.errored instanceof HoldfastError ? stdin.errored : error
  }
  for (const path of requested.linkTargets) await removeLinkTarget(tree, path, requested)
  return requested
}

/** Removes a file that was extracted only as a hard link target, and its unselected parent directories if they are empty. */
async function removeLinkTarget(folder: string, path: BytePath, { isExtracted }: RequestedPaths): Promise<void> {
  await rm(toFsPath(folder, path))
  for (const ancestor of listAncestors(path).reverse()) {
    if (isExtracted(ancestor)) return
    await rmdir(toFsPath(folder, ancestor)).catch(ignoreErrno('ENOTEMPTY'))
  }
}

/** Number of extracted bytes between two progress reports. */
const PROGRESS_BYTES = 8 * 1024 * 1024

async function* readCheckedArchive(job: TreeReadJob, dir: string, { isExtracted }: RequestedPaths): AsyncGenerator<Buffer> {
  const index = readIndexFile(dir)
  let reportedBytes = 0
  let bytes = 0
  job.onProgress({ phase: 'tree', bytes: 0 })
  try {
    yield* filterTar(readDecrypted(job, requireArtifactByRole(job.manifest, 'tree')), {
      begin: ({ path }) => (isExtracted(path) ? 'pass' : 'drop'),
      async end(member, digest) {
        const { value } = await index.next()
        const found = entryFromMember(member, digest)
        if (!value || COMPARED_FIELDS.some((field) => value[field] !== found[field]))
          throw errors.integrity(`${formatPath(member.path)} in the archive differs from the index`, { object: formatPath(member.path) })
        bytes += member.size
        if (bytes - reportedBytes > PROGRESS_BYTES) {
          reportedBytes = bytes
          job.onProgress({ phase: 'tree', bytes })
        }
        return true
      },
    })
    if (!(await index.next()).done) throw errors.integrity('the archive has fewer files than its index', { object: getIndexPath(dir) })
  } finally {
    await index.return(undefined)
  }
}

const COMPARED_FIELDS = ['path', 'type', 'mode', 'uid', 'gid', 'size', 'mtime', 'target', 'attributes', 'blake3'] as const

/** The archive members that a restore extracts: the requested paths, their parent directories and their hard link targets. */
export interface RequestedPaths {
  /** Returns true if the user selected the path for the restore. */
  isRequested(path: BytePath): boolean
  /** Returns true if the path is selected, or is a parent directory or hard link target of a selected path. */
  isExtracted(path: BytePath): boolean
  /** True if the whole recovery point was requested. */
  isWhole: boolean
  /** Paths that are extracted only because a requested hard link refers to them. They are removed after the extraction. */
  linkTargets: ReadonlySet<BytePath>
}

/** Resolves the requested patterns against the index. Throws NOT_FOUND if a pattern matches no path. */
export async function resolveRequestedPaths(
  parts: readonly string[] | undefined,
  index: () => AsyncIterable<TreeEntry>,
): Promise<RequestedPaths> {
  if (parts === undefined) return { isRequested: () => true, isExtracted: () => true, isWhole: true, linkTargets: new Set() }
  const patterns = compilePatterns(parts)
  let unmatched = parts.map((text) => ({ text, pattern: compilePatterns([text]) }))
  const folders = new Set<BytePath>()
  const linkTargets = new Set<BytePath>()
  const isRequested = (path: BytePath) => matchPathOrAncestor(patterns, path) !== undefined
  for await (const { path, type, target } of index()) {
    if (!isRequested(path)) continue
    unmatched = unmatched.filter(({ pattern }) => matchPathOrAncestor(pattern, path) === undefined)
    for (const folder of listAncestors(path)) folders.add(folder)
    if (type === 'hard link' && target !== undefined && !isRequested(target)) linkTargets.add(target)
  }
  const missing = unmatched.map(({ text }) => text)
  if (missing.length > 0)
    throw errors.notFound(`nothing in the recovery point matches ${missing.join(', ')}`, {
      object: missing[0],
      next: 'give a file name, or a path relative to the root of the source',
    })
  return {
    isRequested,
    isWhole: false,
    isExtracted: (path) => isRequested(path) || folders.has(path) || linkTargets.has(path),
    linkTargets,
  }
}

/**
 * Yields the index entries of the files that a restore of selected paths creates.
 *
 * A tar archive stores a group of hard-linked paths as one regular file and links to that file. If the selection includes only links, the
 * first selected link becomes the regular file in the result, and the other links point to the new regular file.
 */
export async function* filterRequestedEntries(
  entries: AsyncIterable<TreeEntry>,
  { isExtracted, linkTargets }: RequestedPaths,
): AsyncGenerator<TreeEntry> {
  const first = new Map<BytePath, TreeEntry>()
  for await (const entry of entries) {
    if (!isExtracted(entry.path)) continue
    if (linkTargets.has(entry.path)) {
      first.set(entry.path, entry)
      continue
    }
    const source = entry.type === 'hard link' ? first.get(entry.target ?? '') : undefined
    if (!source) yield entry
    else if (linkTargets.has(source.path)) {
      const file = { ...source, path: entry.path }
      first.set(source.path, file)
      yield file
    } else yield { ...entry, target: source.path }
  }
}
