/** Verifies a restored tree by indexing it again and comparing the result with the stored index, then runs the user-defined checks. */
import { lstat, realpath } from 'node:fs/promises'
import { join, resolve, sep } from 'node:path'
import { messageOf } from '../../core/errors.ts'
import type { Manifest, VerificationCheck } from '../../core/records.ts'
import { run } from '../../process/run.ts'
import { ifMissing } from '../../repository/stores/missing-files.ts'
import { digestOfFile } from '../kit/digest.ts'
import type { RestoredInstance, UserDefinedCheck } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import { archiveTree } from './archive.ts'
import { type TreeCounts, createTreeCounter, getRecordedCounts } from './backup.ts'
import { mergeJoinTrees, type TreeEntry } from './tree-index.ts'
import { getIndexPath, getRecordedIndexDigest, readIndexFile } from './extract.ts'
import { type BytePath, formatPathList } from './paths.ts'
import { SELECT_ALL, statTree, walkTree } from './selection.ts'

export interface FilesVerifyOptions {
  depth: 'restore' | 'full'
  checks: readonly UserDefinedCheck[]
}

export async function verify(
  context: DriverContext,
  manifest: Manifest,
  target: RestoredInstance,
  options: FilesVerifyOptions,
): Promise<VerificationCheck[]> {
  const index = await checkIndex(manifest, target)
  const content = index.ok
    ? await checkTree(context, manifest, target, options.depth).catch((error: unknown) => toUnreadableCheck(context, error))
    : []
  return [index, ...content, ...(await runUserChecks(target.connection, options.checks, context.signal))]
}

function toUnreadableCheck(context: DriverContext, error: unknown): VerificationCheck[] {
  if (context.signal.aborted) throw error
  return [{ name: 'tree', ok: false, expected: 'readable', actual: messageOf(error) }]
}

async function checkIndex(manifest: Manifest, { dir }: RestoredInstance): Promise<VerificationCheck> {
  const expected = getRecordedIndexDigest(manifest) ?? 'recorded in the manifest'
  const actual = await digestOfFile(getIndexPath(dir)).catch(messageOf)
  return { name: 'index', ok: actual === expected, expected, actual }
}

async function checkTree(
  context: DriverContext,
  manifest: Manifest,
  target: RestoredInstance,
  depth: FilesVerifyOptions['depth'],
): Promise<VerificationCheck[]> {
  const { counts, add } = createTreeCounter()
  const differences = await compareTrees(readIndexFile(getIndexPath(target.dir)), scanTree(target.connection, depth, context), {
    depth,
    add,
  })
  const recorded = getRecordedCounts(manifest.inventory)
  return [checkEqual('counts', recorded ? formatCounts(recorded) : 'recorded in the manifest', formatCounts(counts)), ...differences]
}

/** Yields the entries of a tree on disk. At depth `full`, runs the tree through tar to hash the contents. */
export async function* scanTree(root: string, depth: FilesVerifyOptions['depth'], context: DriverContext): AsyncGenerator<TreeEntry> {
  const { signal } = context
  if (depth === 'restore') return yield* statTree(root, SELECT_ALL)
  const ready: TreeEntry[] = []
  let seen = 0
  const archiving = archiveTree({ root, list: walkTree(root, SELECT_ALL), signal, onEntry: (entry) => void ready.push(entry) }, {})
  for await (const _ of archiving) {
    seen += ready.length
    if (seen > 2000) context.onProgress({ phase: 'compare' })
    if (seen > 2000) seen = 0
    yield* ready.splice(0)
  }
  yield* ready
}

/** The properties that are compared for each path, keyed by the name of their check. */
const ENTRY_CHECKS: Readonly<Record<string, { depths: readonly FilesVerifyOptions['depth'][]; of(entry: TreeEntry): unknown }>> = {
  types: { depths: ['restore', 'full'], of: ({ type, target }) => `${type} ${type === 'link' || type === 'hard link' ? target : ''}` },
  contents: { depths: ['full'], of: ({ size, blake3 }) => `${size} ${blake3}` },
  'modes and owners': { depths: ['full'], of: ({ mode, uid, gid }) => (process.getuid?.() === 0 ? `${mode} ${uid}:${gid}` : `${mode}`) },
  times: { depths: ['full'], of: ({ mtime }) => mtime },
  'attributes and ACLs': { depths: ['full'], of: ({ attributes }) => attributes },
}

interface Mismatches {
  count: number
  paths: BytePath[]
}

/**
 * Compares two trees and returns one check per property. For a partial restore, pass `whole: false` to ignore the modification times of
 * directories, which change during it.
 */
export async function compareTrees(
  expected: AsyncIterable<TreeEntry>,
  actual: AsyncIterable<TreeEntry>,
  { depth, add, whole = true }: { depth: FilesVerifyOptions['depth']; add?(entry: TreeEntry): void; whole?: boolean },
): Promise<VerificationCheck[]> {
  const aspects = Object.entries(ENTRY_CHECKS).filter(([, { depths }]) => depths.includes(depth))
  const names = ['nothing is missing', 'nothing is added', ...aspects.map(([name]) => name)]
  const found = new Map<string, Mismatches>(names.map((name) => [name, { count: 0, paths: [] }]))
  const recordMismatch = (name: string, { path }: TreeEntry) => {
    const one = found.get(name)
    if (!one) return
    one.count += 1
    if (one.paths.length < 20) one.paths.push(path)
  }
  for await (const pair of mergeJoinTrees(expected, actual)) {
    if (pair.there) add?.(pair.there)
    if (pair.wanted && !pair.there) recordMismatch('nothing is missing', pair.wanted)
    if (!pair.wanted && pair.there) recordMismatch('nothing is added', pair.there)
    const { wanted: one, there: other } = pair
    for (const [name, { of }] of aspects) {
      if (!one || !other || (!whole && name === 'times' && one.type === 'folder')) continue
      if (of(normalizeForDepth(one, depth)) !== of(normalizeForDepth(other, depth))) recordMismatch(name, other)
    }
  }
  return [...found].map(([name, { count, paths }]) =>
    checkEqual(name, '0 differ', count === 0 ? '0 differ' : `${count} differ: ${formatPathList(paths, count)}`),
  )
}

/** At depth `restore`, hard links are compared as regular files, because only the tar pass detects them. */
const normalizeForDepth = (entry: TreeEntry, depth: FilesVerifyOptions['depth']): TreeEntry =>
  depth === 'restore' && entry.type === 'hard link' ? { ...entry, type: 'file' } : entry

const formatCounts = ({ files, folders, links, others, bytes }: TreeCounts) =>
  `${files} files, ${folders} folders, ${links} links, ${others} others, ${bytes} bytes`

const checkEqual = (name: string, expected: string, actual: string): VerificationCheck => ({
  name,
  ok: expected === actual,
  expected,
  actual,
})

const USER_CHECK_TIMEOUT_MS = 300_000

/** Runs the user-defined checks on a restored tree. A command that cannot be started counts as a failed check. */
async function runUserChecks(tree: string, checks: readonly UserDefinedCheck[], signal: AbortSignal): Promise<VerificationCheck[]> {
  const results: VerificationCheck[] = []
  for (const { name, path, exists, run: program } of checks) {
    signal.throwIfAborted()
    results.push(
      Array.isArray(program)
        ? await checkCommandSucceeds(name, tree, program.map(String), signal)
        : await checkPathExists(name, tree, String(path), exists === true),
    )
  }
  return results
}

async function checkPathExists(name: string, tree: string, path: string, shouldExist: boolean): Promise<VerificationCheck> {
  const describe = (isPresent: boolean) => `${path} is ${isPresent ? '' : 'not '}there`
  const expected = describe(shouldExist)
  const full = resolve(tree, path.replace(/^\/+/, ''))
  if (full !== tree && !full.startsWith(tree + sep)) return { name, ok: false, expected, actual: `${path} is outside the restored folder` }
  const isPresent = await lstat(full).then(() => true, ifMissing(false))
  return { name, ok: isPresent === shouldExist, expected, actual: describe(isPresent) }
}

async function checkCommandSucceeds(
  name: string,
  tree: string,
  [program = '', ...args]: string[],
  signal: AbortSignal,
): Promise<VerificationCheck> {
  const expected = 'exits with 0'
  try {
    await run({ program, args, cwd: await realpath(join(tree)) }, { signal, timeoutMs: USER_CHECK_TIMEOUT_MS, maxOutputBytes: 64 * 1024 })
    return { name, ok: true, expected, actual: expected }
  } catch (error) {
    if (signal.aborted) throw error
    return { name, ok: false, expected, actual: messageOf(error) }
  }
}
