/**
 * Extracts all or selected paths of a recovery point into a scratch or staging directory, and checks each archive
 * member against the index.
 */
import { createReadStream, createWriteStream } from 'node:fs'
import { mkdir, rm, rmdir } from 'node:fs/promises'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { pipeline } from 'node:stream/promises'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors, HoldfastError, ignoreErrno } from '../../core/errors.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { startChain } from '../../util/process/pipeline.ts'
import { scanForDamage } from '../../repository/delta/damaged-ranges.ts'
import type { ByteRange } from '../../repository/delta/instructions.ts'
import { readRanges, readSegments } from '../../repository/delta/segments.ts'
import type { RestoreJob } from '../../driver-kit/job.ts'
import { readFreeBytes, requireFreeSpace } from '../../util/filesystem/free-space.ts'
import { requireArtifactByRole } from '../../driver-kit/manifest.ts'
import { filterItems } from '../../driver-kit/sorted-index.ts'
import { hashZeros, readTar } from '../../driver-kit/tar-reader.ts'
import { END_OF_ARCHIVE, formatMember, replaceOwner, tarExtractCommand } from './tar.ts'
import type { FilesSourceConfig } from './config.ts'
import { readDecrypted } from './gpg.ts'
import type { OwnerMapping } from './owners.ts'
import {
  type BytePath,
  createRequestTest,
  formatPath,
  listAncestors,
  listPathRequests,
  toFsPath,
  toText,
} from './paths.ts'
import { digestIndex, entryFromMember, readEntries, type TreeEntry } from './tree-index.ts'
import { selectsParts, trackRequestedPaths } from '../../driver-kit/requested-paths.ts'

/** A job that reads a recovery point of files. */
export type TreeReadJob = Omit<RestoreJob<FilesSourceConfig>, 'dir'> & {
  /** The result of `findLostPaths`. These paths are not restored, except as parent directories. */
  lostPaths?: ReadonlySet<BytePath>
}

/** Returns the paths whose members are in damaged objects, and the hard links to them. */
export async function findLostPaths(job: TreeReadJob): Promise<Set<BytePath>> {
  if (requireArtifactByRole(job.manifest, 'tree')['inner'] === 'gpg')
    throw errors.inputInvalid(`Cannot skip the damaged part of ${job.manifest.id}: GPG encrypted it as one message`, {
      object: 'skipUnrestorable',
      next: `restore another recovery point: holdfast point list ${job.source}`,
    })
  const isDamaged = await scanForDamage(
    job.artifacts,
    job.manifest.artifacts.filter(({ role }) => role === 'tree'),
  )
  const lost = new Set<BytePath>()
  let offset = 0
  for await (const { path, type, target = '', tarBytes = 0 } of streamIndex(job)) {
    if (isDamaged(offset, tarBytes) || (type === 'hard link' && lost.has(target))) lost.add(path)
    offset += tarBytes
  }
  return lost
}

/**
 * Returns the path of the restored tree in the scratch directory `dir`. The tree is a subdirectory, so that it can keep
 * its original permissions while `dir` stays private.
 */
export const getTreePath = (dir: string): string => join(dir, 'tree')
/** Returns the path of the downloaded index. */
export const getIndexPath = (dir: string): string => join(dir, 'index.jsonl')

/** Reads the index that `extractTree` has downloaded to `dir`. */
export const readIndexFile = (dir: string) =>
  readEntries(createReadStream(getIndexPath(dir), { highWaterMark: 256 * 1024 }))
/** Streams the index from the repository without writing it to disk. */
export const streamIndex = (job: TreeReadJob) =>
  readEntries(readDecrypted(job, requireArtifactByRole(job.manifest, 'index')))

export const getRecordedIndexDigest = (manifest: Manifest): string | undefined =>
  manifest.inventory?.['index']?.['digest']?.toString()

const BLOCK_BYTES = 4096

/** Throws SPACE_SHORT unless the file system has room for the requested paths. The holes of sparse files need none. */
export async function requireSpace(folder: string, job: TreeReadJob): Promise<void> {
  const { files = 0, folders = 0 } = job.manifest.inventory?.['tree'] ?? {}
  if ((await readFreeBytes(folder)) >= job.manifest.sizeBytes + BLOCK_BYTES * (Number(files) + Number(folders))) return

  // The manifest provides only an upper bound. The exact figure needs the index.
  const { isExtracted } = await resolveRequestedPaths(job, () => streamIndex(job))
  let blocks = 0
  for await (const { path, type, size, tarBytes = size } of streamIndex(job))
    if (isExtracted(path))
      blocks += type === 'file' ? Math.ceil(Math.min(size, tarBytes) / BLOCK_BYTES) : Number(type === 'folder')
  await requireFreeSpace(folder, blocks * BLOCK_BYTES, 'restore the files')
}

/**
 * Downloads the index and extracts the requested paths into `dir`. Throws INTEGRITY if the index differs from the
 * manifest, or the archive differs from the index.
 */
export async function extractTree(job: TreeReadJob, dir: string, owners: OwnerMapping): Promise<RequestedPaths> {
  const { manifest, signal } = job
  job.onProgress({ phase: 'read the list of files' })
  const index = requireArtifactByRole(manifest, 'index')
  await pipeline(readDecrypted(job, index), createWriteStream(getIndexPath(dir)), { signal })
  if ((await digestIndex(readIndexFile(dir))) !== getRecordedIndexDigest(manifest))
    throw errors.integrity(`the index of ${manifest.source}/${manifest.id} does not match its manifest`, {
      object: index.key,
    })

  const requested = await resolveRequestedPaths(job, () => readIndexFile(dir))
  const tree = getTreePath(dir)
  await mkdir(tree, { mode: 0o700 })
  const stdin = Readable.from(readCheckedArchive(job, dir, requested, owners), { objectMode: false })
  try {
    await startChain([tarExtractCommand(tree)], { stdin, signal }).stdout.toArray()
  } catch (error) {
    throw stdin.errored instanceof HoldfastError ? stdin.errored : error
  }
  for (const path of requested.linkTargets) await removeLinkTarget(tree, path, requested)
  return requested
}

/**
 * Removes a file that was extracted only as a hard link target, and its unselected parent directories if they are
 * empty.
 */
async function removeLinkTarget(folder: string, path: BytePath, { isExtracted }: RequestedPaths): Promise<void> {
  await rm(toFsPath(folder, path))
  for (const ancestor of listAncestors(path).reverse()) {
    if (isExtracted(ancestor)) return
    await rmdir(toFsPath(folder, ancestor)).catch(ignoreErrno('ENOTEMPTY'))
  }
}

/** Number of extracted bytes between two progress reports. */
const PROGRESS_BYTES = 8 * 1024 * 1024

/** Minimum size of a write to tar. Without this batching, each small file would cause several writes. */
const OUTPUT_CHUNK_BYTES = 256 * 1024

/**
 * Yields a tar archive of the requested members with this machine's owners, and compares each member with its index
 * entry.
 */
async function* readCheckedArchive(
  job: TreeReadJob,
  dir: string,
  requested: RequestedPaths,
  owners: OwnerMapping,
): AsyncGenerator<Buffer> {
  const index = filterItems(readIndexFile(dir), ({ path }) => requested.isExtracted(path))
  const hasher = new Blake3Hasher()
  const output: Buffer[] = []
  let bytes = 0
  let yieldedBytes = 0
  let reportedBytes = 0
  let isExtracted = false
  let expected: TreeEntry | undefined
  job.onProgress({ phase: 'extract the files', bytes })
  try {
    for await (const piece of readTar(readArchive(job, dir, requested))) {
      if (piece.kind === 'header') isExtracted = requested.isExtracted(piece.member.path)
      if (!piece.member || !isExtracted) continue
      let { bytes: written } = piece
      if (piece.kind === 'header') {
        expected = (await index.next()).value
        for (
          ;
          expected && expected.path !== piece.member.path && isPlainParent(expected, requested);
          expected = (await index.next()).value
        )
          output.push(formatMember(owners.mapEntry(expected)))
        const mapped = owners.mapEntry(piece.member)
        if (mapped !== piece.member) written = replaceOwner(written, mapped)
      } else if (piece.kind === 'data') hasher.update(piece.bytes)
      else if (piece.kind === 'hole') await hashZeros(hasher, piece.length)
      else if (piece.kind === 'end') {
        const digest = piece.member.type === 'file' ? hasher.digest('hex') : undefined
        requireSameEntry(expected, entryFromMember(piece.member, digest))
        hasher.reset()
      }
      output.push(written)
      bytes += piece.bytes.length
      if (bytes - yieldedBytes < OUTPUT_CHUNK_BYTES) continue
      yieldedBytes = bytes
      yield Buffer.concat(output.splice(0))
      if (bytes - reportedBytes < PROGRESS_BYTES) continue
      reportedBytes = bytes
      job.onProgress({ phase: 'extract the files', bytes })
    }
    if (!(await index.next()).done)
      throw errors.integrity('the archive has fewer files than its index', { object: getIndexPath(dir) })
    // The marker is written only now, because the digest of an object is checked at its end.
    yield Buffer.concat([...output, END_OF_ARCHIVE])
  } finally {
    await index.return(undefined)
  }
}

/**
 * True for a parent directory of a requested path that can be created from its index entry. Its member may be in a
 * distant object.
 */
const isPlainParent = ({ path, type, attributes }: TreeEntry, { isRequested, isLost }: RequestedPaths): boolean =>
  type === 'folder' && (attributes === undefined || isLost(path)) && !isRequested(path)

/**
 * Yields a tar archive that contains at least the requested members. Downloads only their objects, unless the archive
 * is a GPG message.
 */
async function* readArchive(job: TreeReadJob, dir: string, requested: RequestedPaths): AsyncGenerator<Buffer> {
  const first = requireArtifactByRole(job.manifest, 'tree')
  const segments = job.manifest.artifacts.filter(({ role }) => role === 'tree')
  if (first['inner'] === 'gpg') return yield* readDecrypted(job, first)
  if (requested.isWhole) return yield* readSegments(job.artifacts, segments)
  const ranges: ByteRange[] = []
  let offset = 0
  for await (const entry of readIndexFile(dir)) {
    const start = offset
    const last = ranges.at(-1)
    offset += entry.tarBytes ?? 0
    if (!requested.isExtracted(entry.path) || isPlainParent(entry, requested)) continue
    if (last?.end === start) last.end = offset
    else ranges.push({ start, end: offset })
  }
  yield* readRanges(job.artifacts, segments, ranges)
  yield END_OF_ARCHIVE
}

function requireSameEntry(indexed: TreeEntry | undefined, archived: TreeEntry): void {
  if (indexed && COMPARED_FIELDS.every((field) => indexed[field] === archived[field])) return
  throw errors.integrity(`${formatPath(archived.path)} in the archive differs from the index`, {
    object: formatPath(archived.path),
  })
}

const COMPARED_FIELDS = [
  'path',
  'type',
  'mode',
  'uid',
  'gid',
  'size',
  'mtime',
  'target',
  'attributes',
  'blake3',
] as const

/**
 * The archive members that a restore extracts: the requested paths, their parent directories and their hard link
 * targets.
 */
export interface RequestedPaths {
  /** Returns true if the user selected the path for the restore. */
  isRequested(path: BytePath): boolean
  /** Returns true if the path is selected, or is a parent directory or hard link target of a selected path. */
  isExtracted(path: BytePath): boolean
  isLost(path: BytePath): boolean
  /** True if the whole recovery point was requested. */
  isWhole: boolean
  /**
   * Paths that are extracted only because a requested hard link refers to them. They are removed after the extraction.
   */
  linkTargets: ReadonlySet<BytePath>
}

/** Resolves the requested paths and patterns against the index. Throws NOT_FOUND if any of them matches nothing. */
export async function resolveRequestedPaths(
  { options, lostPaths }: TreeReadJob,
  index: () => AsyncIterable<TreeEntry>,
): Promise<RequestedPaths> {
  const isLost = (path: BytePath) => lostPaths?.has(path) ?? false
  if (!selectsParts(options) && !lostPaths?.size)
    return { isRequested: () => true, isExtracted: () => true, isLost, isWhole: true, linkTargets: new Set() }
  const isSelected = createRequestTest(options)
  const advice = 'give --part a path from the root of the source, or use --pattern for a glob or a name at any depth'
  const tracker = trackRequestedPaths(listPathRequests(options), advice)
  const folders = new Set<BytePath>()
  const linkTargets = new Set<BytePath>()
  const isRequested = (path: BytePath) => !isLost(path) && isSelected(path)
  for await (const { path, type, target } of index()) {
    tracker.add(toText(path))
    if (!isRequested(path)) continue
    for (const folder of listAncestors(path)) folders.add(folder)
    if (type === 'hard link' && target !== undefined && !isRequested(target)) linkTargets.add(target)
  }
  tracker.requireAll()
  return {
    isRequested,
    isLost,
    isWhole: false,
    isExtracted: (path) => isRequested(path) || folders.has(path) || linkTargets.has(path),
    linkTargets,
  }
}

/**
 * Yields the index entries of the files that a restore of selected paths creates.
 *
 * A tar archive stores a group of hard-linked paths as one regular file and links to that file. If the selection
 * includes only links, the first selected link becomes the regular file in the result, and the other links point to the
 * new regular file.
 */
export async function* filterRequestedEntries(
  entries: AsyncIterable<TreeEntry>,
  { isExtracted, isLost, linkTargets }: RequestedPaths,
): AsyncGenerator<TreeEntry> {
  const first = new Map<BytePath, TreeEntry>()
  for await (const entry of entries) {
    if (!isExtracted(entry.path)) continue
    if (linkTargets.has(entry.path)) {
      first.set(entry.path, entry)
      continue
    }
    const source = entry.type === 'hard link' ? first.get(entry.target ?? '') : undefined
    if (!source) yield isLost(entry.path) ? { ...entry, attributes: undefined } : entry
    else if (linkTargets.has(source.path)) {
      const file = { ...source, path: entry.path }
      first.set(source.path, file)
      yield file
    } else yield { ...entry, target: source.path }
  }
}
