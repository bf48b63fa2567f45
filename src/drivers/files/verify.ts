/**
 * Verifies a restored tree by indexing it again and comparing the result with the stored index, then runs the
 * user-defined checks.
 */
import { realpath } from 'node:fs/promises'
import { resolve } from 'node:path'
import { messageOf } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { VerificationCheck } from '../../core/records/schemas.ts'
import { run } from '../../util/process/run.ts'
import { pathExists } from '../../util/filesystem/missing-files.ts'
import type { UserDefinedCheck, VerifyJob } from '../../driver-kit/job.ts'
import { equalCheck, runCheck, rethrowWorkerError } from '../../driver-kit/checks.ts'
import { archiveTree } from './archive.ts'
import type { FilesSourceConfig } from './config.ts'
import { getRecordedIndexDigest, readIndexFile } from './extract.ts'
import { resolveOwners } from './owners.ts'
import { type BytePath, formatPathList, isWithin, MAX_LISTED_PATHS } from './paths.ts'
import { SELECT_ALL, statTree } from './selection.ts'
import { countEntry, createTreeCounts, digestIndex, joinTrees, type TreeEntry } from './tree-index.ts'

type FilesVerifyJob = VerifyJob<FilesSourceConfig>

const NOT_RECORDED = 'recorded in the manifest'

export async function verify(job: FilesVerifyJob): Promise<VerificationCheck[]> {
  const digest = getRecordedIndexDigest(job.manifest) ?? NOT_RECORDED
  const index = await runCheck(job, 'index', 'index', digest, () => digestIndex(readIndexFile(job.dir)))
  const checks = [index]
  try {
    if (index.ok) checks.push(...(await checkTree(job)))
  } catch (error) {
    rethrowWorkerError(error, job.signal)
    checks.push(equalCheck('tree-readable', 'tree', 'readable', messageOf(error)))
  }
  for (const check of job.checks) checks.push({ ...(await runUserCheck(job, check)), object: check.name })
  return checks
}

async function checkTree(job: FilesVerifyJob): Promise<VerificationCheck[]> {
  const root = job.instance.connection
  const entries = job.depth === 'full' ? hashTree(job, root) : statTree(root, SELECT_ALL)
  const owners = await resolveOwners(job)
  const { checks, counts } = await compareTrees(owners.mapEntries(readIndexFile(job.dir)), entries, job.depth)
  const format = ({ files, folders, links, others, bytes }: Record<string, unknown>) =>
    `${files} files, ${folders} folders, ${links} links, ${others} others, ${bytes} bytes`
  const recorded = job.manifest.inventory?.['tree']
  return [equalCheck('counts', 'counts', recorded ? format(recorded) : NOT_RECORDED, format(counts)), ...checks]
}

const PROGRESS_ENTRIES = 2000

/**
 * Yields an index entry with a content hash for each path of a tree on disk. The tree is read through tar, as in a
 * backup.
 */
export async function* hashTree({ signal, onProgress }: DriverContext, root: string): AsyncGenerator<TreeEntry> {
  let count = 0
  for await (const { entry } of archiveTree({ root, selection: SELECT_ALL, signal })) {
    if (!entry) continue
    count += 1
    if (count % PROGRESS_ENTRIES === 0) onProgress({ phase: 'compare' })
    yield entry
  }
}

/** The properties that are compared for each path, keyed by the name of their check. */
type EntryProperties = Record<string, (entry: TreeEntry) => unknown>

const FULL_PROPERTIES: EntryProperties = {
  types: ({ type, target }) => `${type} ${target}`,
  contents: ({ size, blake3 }) => `${size} ${blake3}`,
  'modes and owners': ({ mode, uid, gid }) => (process.getuid?.() === 0 ? `${mode} ${uid}:${gid}` : mode),
  times: ({ mtime }) => mtime,
  'attributes and ACLs': ({ attributes }) => attributes,
}

const PROPERTIES: Record<'restore' | 'full' | 'partial', EntryProperties> = {
  // Hard links are compared as regular files, because only `hashTree` detects them.
  restore: { types: ({ type, target }) => (type === 'link' ? `link ${target}` : type.replace('hard link', 'file')) },
  full: FULL_PROPERTIES,
  // A partial restore changes the modification times of directories.
  partial: { ...FULL_PROPERTIES, times: ({ type, mtime }) => type === 'folder' || mtime },
}

/** Compares two trees. Returns one check per property, and the totals of the actual tree. */
export async function compareTrees(
  expectedTree: AsyncIterable<TreeEntry>,
  actualTree: AsyncIterable<TreeEntry>,
  depth: keyof typeof PROPERTIES,
) {
  const createMismatches = (name: string) => ({ name, count: 0, paths: [] as BytePath[] })
  const missing = createMismatches('nothing is missing')
  const added = createMismatches('nothing is added')
  const properties = Object.entries(PROPERTIES[depth]).map(([name, read]) => ({ ...createMismatches(name), read }))
  const counts = createTreeCounts()
  for await (const { key, expected, actual } of joinTrees(expectedTree, actualTree)) {
    if (actual) countEntry(counts, actual)
    const failed =
      expected && actual ? properties.filter(({ read }) => read(expected) !== read(actual)) : [actual ? added : missing]
    for (const mismatches of failed) {
      mismatches.count += 1
      if (mismatches.paths.length < MAX_LISTED_PATHS) mismatches.paths.push(key)
    }
  }
  const checks = [missing, added, ...properties].map(({ name, count, paths }) =>
    equalCheck(
      'tree-entries',
      name,
      '0 differ',
      count === 0 ? '0 differ' : `${count} differ: ${formatPathList(paths, count)}`,
    ),
  )
  return { checks, counts }
}

const USER_CHECK_TIMEOUT_MS = 300_000

/**
 * Runs a user-defined check, which tests a path or runs a command in the restored tree. A command that cannot be
 * started counts as a failed check.
 */
async function runUserCheck(
  job: FilesVerifyJob,
  { name, path, exists, run: argv }: UserDefinedCheck,
): Promise<VerificationCheck> {
  const { signal } = job
  const tree = job.instance.connection
  signal.throwIfAborted()
  if (Array.isArray(argv))
    return runCheck(job, 'user-check', name, 'exits with 0', async () => {
      const [program = '', ...args] = argv.map(String)
      await run(
        { program, args, cwd: await realpath(tree) },
        { signal, timeoutMs: USER_CHECK_TIMEOUT_MS, maxOutputBytes: 64 * 1024 },
      )
      return 'exits with 0'
    })
  const describe = (isPresent: boolean) => `${path} ${isPresent ? 'exists' : 'is missing'}`
  const fullPath = resolve(tree, String(path).replace(/^\/+/, ''))
  const actual = isWithin(fullPath, tree)
    ? describe(await pathExists(fullPath))
    : `${path} is outside the restored folder`
  return equalCheck('user-check', name, describe(exists === true), actual)
}
