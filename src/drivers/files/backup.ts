/** Backs up a directory tree as a tar archive, an index and summary counts. The artifacts are streamed without temporary files. */
import { PassThrough, Readable } from 'node:stream'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors } from '../../core/errors.ts'
import { VANISHED } from '../../core/omissions.ts'
import type { Artifact, Inventory, Omission } from '../../core/records.ts'
import { orCancelled } from '../kit/cancelled.ts'
import type { BackupOutput, BackupRequest } from '../job.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import type { DriverContext } from '../../core/progress.ts'
import { type TreeArchiveResult, archiveTree, type DetectedSecret } from './archive.ts'
import type { FilesSourceConfig } from './config.ts'
import { formatIndexLine, type TreeEntry } from './tree-index.ts'
import { commitTree, findGitRepository, type GitState, readGitState } from './git.ts'
import { type InnerEncryption, encryptIfConfigured } from './gpg.ts'
import { formatPathList, formatPath } from './paths.ts'
import { secretContentReason } from './secrets.ts'
import { createFileSelection, createWalkReport, selectionSettings, type WalkReport, walkTree } from './selection.ts'

export const TREE_PART = 'tree.tar'
export const INDEX_PART = 'index.jsonl'

export async function backUpFiles(
  config: FilesSourceConfig,
  context: DriverContext,
  request: BackupRequest,
  sink: ArtifactSink,
): Promise<BackupOutput> {
  const { root } = config
  const { signal } = context
  try {
    const repository = await findGitRepository(root, signal)
    const warnings = repository && config.git.commit ? (await commitTree(config, repository, request.id, signal)).warnings : []
    const git = repository && (await readGitState(repository, signal))
    const time = new Date().toISOString()
    const stored = await storeTreeWithoutSecrets(config, context, sink)
    const { counts, indexDigest, artifacts } = stored
    return {
      artifacts,
      consistency: { time, root, selection: selectionSettings(config), ...(git && { git }) },
      inventory: buildInventory(counts, indexDigest, git),
      counts: { files: counts.files },
      sizeBytes: counts.bytes,
      fileCount: counts.files,
      warnings: [...warnings, ...collectWarnings(config, stored)],
      omissions: collectOmissions(stored),
    }
  } catch (error) {
    throw orCancelled(error, signal, `the capture of ${root}`, root)
  }
}

interface StoredTree {
  artifacts: Artifact[]
  counts: TreeCounts
  indexDigest: string
  archived: TreeArchiveResult
  passed: WalkReport
  secrets: DetectedSecret[]
}

/** Stores the tree. If a secret is found in a file whose data was already streamed, starts again without that file. */
async function storeTreeWithoutSecrets(config: FilesSourceConfig, context: DriverContext, sink: ArtifactSink): Promise<StoredTree> {
  const known: DetectedSecret[] = []
  for (;;) {
    const found: { late?: DetectedSecret } = {}
    try {
      return await storeTreeOnce(config, context, sink, known, found)
    } catch (error) {
      if (!found.late || context.signal.aborted) throw error
      known.push(found.late)
    }
  }
}

async function storeTreeOnce(
  config: FilesSourceConfig,
  context: DriverContext,
  sink: ArtifactSink,
  known: readonly DetectedSecret[],
  late: { late?: DetectedSecret },
): Promise<StoredTree> {
  const selection = createFileSelection(config)
  const walkReport = createWalkReport()
  const secrets: DetectedSecret[] = [...known]
  const outcome: { archived?: TreeArchiveResult } = {}
  const index = createIndexWriter(context)
  const failed = new AbortController()
  const signal = AbortSignal.any([context.signal, failed.signal])
  // The first error is the root cause. Later errors only result from the abort.
  let firstError: unknown
  const tree = async function* (): AsyncGenerator<Buffer> {
    try {
      yield* archiveTree(
        {
          root: config.root,
          list: walkTree(config.root, selection, walkReport),
          signal,
          leaveOut: new Set(known.map(({ path }) => path)),
          scanned: selection.scanned,
          onEntry: index.add,
          onSecret(secret) {
            if (!secret.passed) return void secrets.push(secret)
            late.late = secret
            throw errors.sourceUnfit(
              `Cannot leave out ${formatPathList([secret.path])}: a secret was found after a part of the file had been stored`,
              { object: config.root },
            )
          },
        },
        outcome,
      )
      index.end()
    } catch (error) {
      firstError ??= error
      index.fail(error)
      throw error
    }
  }
  const part = (name: string, role: string, stream: Readable) => storeArtifact(config, sink, signal, { part: name, role, stream })
  const stop = (error: unknown): never => {
    firstError ??= error
    failed.abort(error)
    throw error
  }
  const stored = await Promise.allSettled([
    part(TREE_PART, 'tree', Readable.from(tree(), { objectMode: false })).catch(stop),
    part(INDEX_PART, 'index', index.stream).catch(stop),
  ])
  if (firstError) throw firstError
  const artifacts = stored.flatMap((one) => (one.status === 'fulfilled' ? [one.value] : []))
  if (!outcome.archived) throw errors.unexpected('the archive is cut off', { object: config.root })
  return { artifacts, counts: index.counts, indexDigest: index.digest(), archived: outcome.archived, passed: walkReport, secrets }
}

async function storeArtifact(
  { gpg }: FilesSourceConfig,
  sink: ArtifactSink,
  signal: AbortSignal,
  { part, role, stream }: { part: string; role: string; stream: Readable },
): Promise<Artifact> {
  const { stream: packed, chain } = encryptIfConfigured(stream, gpg, signal)
  try {
    const artifact = await sink.storeStream({ part: gpg ? `${part}.zst.gpg` : part, role, required: true, stream: packed })
    const inner: InnerEncryption | undefined = gpg && { inner: 'gpg', innerRecipients: [...gpg.recipients] }
    return { ...artifact, ...inner }
  } finally {
    stream.destroy()
    await chain?.stop()
  }
}

/** Progress is reported after this many bytes or files. */
const PROGRESS_BYTES = 8 * 1024 * 1024
const PROGRESS_FILES = 2000

function createIndexWriter(context: DriverContext) {
  const stream = new PassThrough()
  const hasher = new Blake3Hasher()
  const count = createTreeCounter()
  let reported = { bytes: 0, files: 0 }
  let digest: string | undefined
  // The upload reports stream errors. This listener only prevents an unhandled `error` event.
  stream.on('error', () => {})
  context.onProgress({ phase: 'tree', bytes: 0 })
  return {
    stream,
    counts: count.counts,
    async add(entry: TreeEntry): Promise<void> {
      count.add(entry)
      const { bytes, files } = count.counts
      if (bytes - reported.bytes > PROGRESS_BYTES || files - reported.files > PROGRESS_FILES) {
        reported = { bytes, files }
        context.onProgress({ phase: 'tree', bytes })
      }
      const line = formatIndexLine(entry)
      hasher.update(line)
      if (!stream.write(line)) await waitForDrain(stream)
    },
    end: () => void stream.end(),
    fail: (error: unknown) => void stream.destroy(error as Error),
    digest: () => (digest ??= hasher.digest('hex')),
  }
}

function waitForDrain(stream: PassThrough): Promise<void> {
  return new Promise((resolve, reject) => {
    const done = (act: () => void) => () => {
      stream.off('drain', drained).off('close', closed)
      act()
    }
    const drained = done(resolve)
    const closed = done(() => reject(errors.processFailed('storing the index failed')))
    stream.once('drain', drained).once('close', closed)
  })
}

function collectOmissions({ archived, passed: { omissions }, secrets }: StoredTree): Omission[] {
  for (const { path, rule } of secrets) omissions.add(secretContentReason(rule), [formatPath(path)])
  omissions.add(VANISHED, archived.vanished.map(formatPath), archived.vanishedCount)
  return omissions.list()
}

function collectWarnings({ include }: FilesSourceConfig, { archived, passed, counts }: StoredTree): string[] {
  const { changed, more } = archived
  const unmatched = (include ?? []).filter((pattern) => !passed.matched.has(pattern))
  return [
    ...(changed.length > 0
      ? [`changed while it was read, and may be inconsistent: ${formatPathList(changed)}${more ? ', and more' : ''}`]
      : []),
    ...(unmatched.length > 0 ? [`nothing matches ${unmatched.join(', ')} of include`] : []),
    ...(counts.files === 0 ? ['there was no file to back up'] : []),
  ]
}

/** Totals of a tree. The manifest records them, and verification compares them with the restored tree. */
export interface TreeCounts {
  files: number
  folders: number
  links: number
  /** Number of FIFOs. */
  others: number
  /** Total size of the files. A file with several hard links counts once. */
  bytes: number
}

export function createTreeCounter(): { counts: TreeCounts; add(entry: Pick<TreeEntry, 'type' | 'size'>): void } {
  const counts: TreeCounts = { files: 0, folders: 0, links: 0, others: 0, bytes: 0 }
  return {
    counts,
    add({ type, size }) {
      if (type === 'file' || type === 'hard link') counts.files += 1
      else if (type === 'folder') counts.folders += 1
      else if (type === 'link') counts.links += 1
      else counts.others += 1
      if (type === 'file') counts.bytes += size
    },
  }
}

function buildInventory(counts: TreeCounts, digest: string, git?: GitState): Inventory {
  return {
    tree: { ...counts },
    index: { digest },
    ...(git && { git: { ...git } }),
  }
}

/** Returns the counts from a manifest's inventory, or undefined if it has none. */
export function getRecordedCounts(inventory: Inventory | undefined): TreeCounts | undefined {
  const tree = inventory?.['tree']
  return tree && (Object.fromEntries(Object.entries(tree).map(([name, value]) => [name, Number(value)])) as unknown as TreeCounts)
}
