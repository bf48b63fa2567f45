/**
 * Extracts all or selected paths of a recovery point into a scratch or staging directory, and checks each archive member against the index.
 */
import { createReadStream } from 'node:fs'
import { mkdir, rm, rmdir } from 'node:fs/promises'
import { join } from 'node:path'
import { Readable } from 'node:stream'
import { errors, HoldfastError } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import { startChain } from '../../process/chain.ts'
import type { Command } from '../../process/command.ts'
import { digestOfFile } from '../kit/digest.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DriverContext } from '../../core/progress.ts'
import { tarExtractCommand } from './archive.ts'
import type { FilesSourceConfig } from './config.ts'
import { entryFromMember, readEntries, type TreeEntry } from './tree-index.ts'
import { toMissingKeyError, getDecryptCommands } from './gpg.ts'
import { type BytePath, compilePatterns, formatPath, listAncestors, matchPathOrAncestor, toFsPath } from './paths.ts'
import { filterTar } from '../kit/tar-reader.ts'

export interface TreeRestoreInput {
  manifest: Manifest
  source: ArtifactSource
  gpg: FilesSourceConfig['gpg']
  context: DriverContext
}

export const readIndexFile = (file: string): AsyncGenerator<TreeEntry> => readEntries(createReadStream(file, { highWaterMark: 256 * 1024 }))

/** Downloads the index to `file`. Throws INTEGRITY if its digest differs from the manifest. */
export async function fetchIndex({ manifest, source, gpg, context }: TreeRestoreInput, file: string): Promise<void> {
  context.onProgress({ phase: 'index' })
  const artifact = getArtifactByRole(manifest, 'index')
  const unwrap = getDecryptCommands(artifact, gpg)
  if (unwrap.length === 0) await source.toFile(artifact, file)
  else
    await drainStream(pipeThrough(await source.read(artifact), [...unwrap, writeFileCommand(file)], context.signal)).catch(
      (error: unknown) => {
        throw toMissingKeyError(error, artifact)
      },
    )
  context.signal.throwIfAborted()
  const digest = await digestOfFile(file)
  if (digest !== getRecordedIndexDigest(manifest))
    throw errors.integrity(`the index of ${manifest.source}/${manifest.id} does not match its manifest`, { object: artifact.key })
}

/** Streams the index from the repository without writing it to disk. */
export async function* streamIndex({ manifest, source, gpg, context }: TreeRestoreInput): AsyncGenerator<TreeEntry> {
  const artifact = getArtifactByRole(manifest, 'index')
  try {
    yield* readEntries(pipeThrough(await source.read(artifact), getDecryptCommands(artifact, gpg), context.signal) as AsyncIterable<Buffer>)
  } catch (error) {
    throw toMissingKeyError(error, artifact)
  }
}

export const getRecordedIndexDigest = (manifest: Manifest): string | undefined => manifest.inventory?.['index']?.['digest']?.toString()

const writeFileCommand = (file: string): Command => ({ program: 'dd', args: [`of=${file}`, 'bs=1M', 'iflag=fullblock', 'status=none'] })

/** Extracts the selected paths into `folder`, which must exist. */
export async function extractTree(point: TreeRestoreInput, indexFile: string, folder: string, picks: RequestedPaths): Promise<void> {
  const { manifest, source, gpg, context } = point
  const artifact = getArtifactByRole(manifest, 'tree')
  const plain = pipeThrough(await source.read(artifact), getDecryptCommands(artifact, gpg), context.signal)
  const members = Readable.from(filterAndCheckArchive(plain, indexFile, picks, context), { objectMode: false })
  let failure: unknown
  members.once('error', (error) => {
    failure = error
  })
  await drainStream(pipeThrough(members, [tarExtractCommand(folder)], context.signal)).catch((error: unknown) => {
    throw failure instanceof HoldfastError ? failure : error
  })
  for (const path of picks.helpers) await removeLinkTarget(folder, path, picks)
}

/** Removes a file that was extracted only as a hard link target, and its unselected parent directories if they are empty. */
async function removeLinkTarget(folder: string, path: BytePath, { takes }: RequestedPaths): Promise<void> {
  await rm(toFsPath(folder, path))
  for (const ancestor of listAncestors(path).reverse()) {
    if (takes(ancestor)) return
    await rmdir(toFsPath(folder, ancestor)).catch((error: NodeJS.ErrnoException) => {
      if (error.code !== 'ENOTEMPTY') throw error
    })
  }
}

/** Progress is reported after this many bytes. */
const PROGRESS_BYTES = 8 * 1024 * 1024

async function* filterAndCheckArchive(
  stream: Readable,
  indexFile: string,
  { takes }: RequestedPaths,
  context: DriverContext,
): AsyncGenerator<Buffer> {
  const index = readIndexFile(indexFile)
  let reportedBytes = 0
  let bytes = 0
  context.onProgress({ phase: 'tree', bytes: 0 })
  try {
    yield* filterTar(stream as AsyncIterable<Buffer>, {
      begin: ({ path }) => (takes(path) ? 'pass' : 'drop'),
      async end(member, digest) {
        const { value } = await index.next()
        const found = entryFromMember(member, digest)
        if (!value || !isSameEntry(value, found))
          throw errors.integrity(`${formatPath(member.path)} in the archive differs from the index`, { object: formatPath(member.path) })
        bytes += member.size
        if (bytes - reportedBytes > PROGRESS_BYTES) {
          reportedBytes = bytes
          context.onProgress({ phase: 'tree', bytes })
        }
        return true
      },
    })
    if (!(await index.next()).done) throw errors.integrity('the archive has fewer files than its index', { object: indexFile })
  } finally {
    await index.return(undefined)
  }
}

const COMPARED_FIELDS = ['path', 'type', 'mode', 'uid', 'gid', 'size', 'mtime', 'target', 'attributes', 'blake3'] as const

const isSameEntry = (one: TreeEntry, other: TreeEntry): boolean => COMPARED_FIELDS.every((field) => one[field] === other[field])

/** Pipes the stream through the commands. Returns it unchanged if there are none. */
function pipeThrough(stream: Readable, commands: Command[], signal: AbortSignal): Readable {
  return commands.length === 0 ? stream : startChain(commands, { stdin: stream, signal }).stdout
}

async function drainStream(stream: Readable): Promise<void> {
  for await (const chunk of stream) void chunk
}

function getArtifactByRole(manifest: Manifest, role: string): Artifact {
  const found = manifest.artifacts.find((artifact) => artifact.role === role)
  if (found) return found
  const object = `${manifest.source}/${manifest.id}`
  throw errors.integrity(`the manifest of ${object} lists no ${role}`, { object })
}

/** The archive members that a restore extracts: the requested paths, their parent directories and their hard link targets. */
export interface RequestedPaths {
  /** True if the path was requested. In contrast, `takes` also accepts parent directories and hard link targets. */
  chosen(path: BytePath): boolean
  takes(path: BytePath): boolean
  /** True if the whole recovery point was requested. */
  whole: boolean
  /** Paths that are extracted only because a requested hard link refers to them. They are removed after the extraction. */
  helpers: ReadonlySet<BytePath>
}

export const ALL_PATHS: RequestedPaths = { chosen: () => true, takes: () => true, whole: true, helpers: new Set() }

/** Resolves the requested patterns against the index. Throws NOT_FOUND if a pattern matches no path. */
export async function resolveRequestedPaths(
  parts: readonly string[] | undefined,
  index: () => AsyncIterable<TreeEntry>,
): Promise<RequestedPaths> {
  if (parts === undefined) return ALL_PATHS
  const patterns = compilePatterns(parts)
  const matched = new Set<string>()
  const folders = new Set<BytePath>()
  const linkTargets = new Set<BytePath>()
  const chosen = (path: BytePath) => matchPathOrAncestor(patterns, path) !== undefined
  for await (const { path, type, target } of index()) {
    for (const text of parts) if (!matched.has(text) && matchPathOrAncestor(compilePatterns([text]), path) !== undefined) matched.add(text)
    if (!chosen(path)) continue
    for (const folder of listAncestors(path)) folders.add(folder)
    if (type === 'hard link' && target !== undefined && !chosen(target)) linkTargets.add(target)
  }
  const missing = parts.filter((text) => !matched.has(text))
  if (missing.length > 0)
    throw errors.notFound(`nothing in the recovery point matches ${missing.join(', ')}`, {
      object: missing[0],
      next: 'give a file name, or a path relative to the root of the source',
    })
  return { chosen, whole: false, takes: (path) => chosen(path) || folders.has(path) || linkTargets.has(path), helpers: linkTargets }
}

/**
 * Yields the index entries as they should appear after a partial restore. If the target of a hard link was not requested, the first
 * requested link becomes the regular file.
 */
export async function* filterRequestedEntries(
  entries: AsyncIterable<TreeEntry>,
  { takes, helpers }: RequestedPaths,
): AsyncGenerator<TreeEntry> {
  const first = new Map<BytePath, TreeEntry>()
  for await (const entry of entries) {
    if (!takes(entry.path)) continue
    if (helpers.has(entry.path)) {
      first.set(entry.path, entry)
      continue
    }
    const source = entry.type === 'hard link' ? first.get(entry.target ?? '') : undefined
    if (!source) yield entry
    else if (helpers.has(source.path)) {
      const { target: _, ...file } = { ...source, path: entry.path }
      first.set(source.path, { ...source, path: entry.path })
      yield file
    } else yield { ...entry, target: source.path }
  }
}

export { createMarkedDir as makeScratch, removeMarkedDir as removeScratch } from '../kit/scratch-dir.ts'

/** Returns the path of the restored tree. The tree keeps its original permissions, and the private parent `dir` keeps other users out. */
export const getTreePath = (dir: string): string => join(dir, 'tree')
/** Returns the path of the downloaded index. */
export const getIndexPath = (dir: string): string => join(dir, 'index.jsonl')

export async function createTreeDir(dir: string): Promise<string> {
  await mkdir(getTreePath(dir), { mode: 0o700 })
  return getTreePath(dir)
}
