/** Backs up a directory tree as a tar archive, an index and summary counts. The artifacts are streamed without temporary files. */
import { Readable } from 'node:stream'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors, HoldfastError } from '../../core/errors.ts'
import { VANISHED } from '../../core/omissions.ts'
import type { Artifact, Inventory } from '../../core/records.ts'
import { startChain } from '../../process/pipeline.ts'
import type { BackupJob, BackupOutput } from '../job.ts'
import { openPartWriter } from '../kit/part-writer.ts'
import { archiveTree, type TreeArchiveOptions } from './tar.ts'
import type { FilesSourceConfig } from './config.ts'
import { commitTree, findGitRepository, readGitState } from './git.ts'
import { getEncryptCommands } from './gpg.ts'
import { type BytePath, formatPath, formatPathList } from './paths.ts'
import { secretContentReason } from './secrets.ts'
import { createFileSelection, createWalkReport, selectionSettings, walkTree } from './selection.ts'
import { countEntry, createTreeCounts, formatIndexLine } from './tree-index.ts'

type FilesBackupJob = BackupJob<FilesSourceConfig>

/** Backs up the directory tree. If the source sets `git.commit`, changed files are first committed to git. */
export async function backup(job: FilesBackupJob): Promise<BackupOutput> {
  const { config } = job
  const repository = await findGitRepository(config.root, job.signal)
  const gitWarnings = repository && config.git.commit ? await commitTree(config, repository, job.request.id) : []
  const git = repository && (await readGitState(repository))
  const time = new Date().toISOString()
  const { artifacts, counts, digest, warnings, omissions } = await storeTreeWithoutSecrets(job)
  const inventory: Inventory = { tree: counts, index: { digest } }
  if (git) inventory['git'] = git
  return {
    artifacts,
    consistency: { time, root: config.root, selection: selectionSettings(config), ...(git && { git }) },
    inventory,
    counts: { files: counts.files },
    sizeBytes: counts.bytes,
    fileCount: counts.files,
    warnings: [...gitWarnings, ...warnings],
    omissions,
  }
}

/** Stores the directory tree. If a large file turns out to contain a secret after its upload has begun, starts again without that file. */
async function storeTreeWithoutSecrets(job: FilesBackupJob) {
  const skipped = new Map<BytePath, string>()
  for (;;) {
    const skippedBefore = skipped.size
    try {
      return await storeTree(job, skipped)
    } catch (error) {
      if (skipped.size === skippedBefore || job.signal.aborted) throw error
    }
  }
}

/**
 * Makes one pass over the directory tree, and stores its archive and index.
 *
 * @param skipped - Large files to leave out, each with the kind of secret that it contains. If the pass finds another such file, it adds
 *   the file to this map and throws.
 */
async function storeTree(job: FilesBackupJob, skipped: Map<BytePath, string>) {
  const { root, include = [] } = job.config
  const selection = createFileSelection(job.config)
  const report = createWalkReport()
  const { omissions } = report
  for (const [path, rule] of skipped) omissions.add(secretContentReason(rule), [formatPath(path)])
  const { changed, isTruncated, ...stored } = await storeArchiveAndIndex(job, {
    root,
    list: walkTree(root, selection, report),
    skipped,
    isScanned: selection.isScanned,
    onVanished: (path) => omissions.add(VANISHED, [formatPath(path)]),
    onSecret(path, rule, isStreamed) {
      if (!isStreamed) return omissions.add(secretContentReason(rule), [formatPath(path)])
      skipped.set(path, rule)
      throw errors.sourceUnfit(`Cannot leave out ${formatPath(path)}: a secret was found after a part of the file had been stored`, {
        object: root,
      })
    },
  })
  const warnings: string[] = []
  if (changed.length > 0)
    warnings.push(
      `these files changed while they were read, and may be inconsistent: ${formatPathList(changed)}${isTruncated ? ', and more' : ''}`,
    )
  const unmatched = include.filter((pattern) => !report.matched.has(pattern))
  if (unmatched.length > 0) warnings.push(`no file matches these include patterns: ${unmatched.join(', ')}`)
  if (stored.counts.files === 0) warnings.push('there was no file to back up')
  return { ...stored, warnings, omissions: omissions.list() }
}

/** Number of archived bytes between two progress reports. `PROGRESS_FILES` is the equivalent number of files. */
const PROGRESS_BYTES = 8 * 1024 * 1024
const PROGRESS_FILES = 2000

/** Uploads the archive and its index at the same time. */
async function storeArchiveAndIndex(job: FilesBackupJob, options: Omit<TreeArchiveOptions, 'signal' | 'onEntry'>) {
  job.onProgress({ phase: 'tree', bytes: 0 })
  const failed = new AbortController()
  const signal = AbortSignal.any([job.signal, failed.signal])
  const index = openPartWriter((stream) => storeArtifact({ ...job, signal }, 'index.jsonl', 'index', stream))
  const hasher = new Blake3Hasher()
  const counts = createTreeCounts()
  let reported = { ...counts }
  const onEntry: TreeArchiveOptions['onEntry'] = (entry) => {
    countEntry(counts, entry)
    if (counts.bytes - reported.bytes > PROGRESS_BYTES || counts.files - reported.files > PROGRESS_FILES) {
      reported = { ...counts }
      job.onProgress({ phase: 'tree', bytes: counts.bytes })
    }
    const line = formatIndexLine(entry)
    hasher.update(line)
    return index.write(line)
  }
  let tarWarnings = { changed: [] as BytePath[], isTruncated: false }
  async function* archive() {
    tarWarnings = yield* archiveTree({ ...options, signal, onEntry })
  }
  const stream = Readable.from(archive(), { objectMode: false })
  try {
    const artifacts = [await storeArtifact({ ...job, signal }, 'tree.tar', 'tree', stream), await index.end()]
    return { artifacts, counts, digest: hasher.digest('hex'), ...tarWarnings }
  } catch (error) {
    // If the archive failed, the error of the upload is only a consequence.
    const rootCause = stream.errored instanceof HoldfastError ? stream.errored : error
    failed.abort(rootCause)
    await index.abort(rootCause)
    throw rootCause
  }
}

async function storeArtifact(
  { config: { gpg }, sink, signal }: FilesBackupJob,
  part: string,
  role: string,
  stream: Readable,
): Promise<Artifact> {
  const chain = gpg && startChain(getEncryptCommands(gpg), { stdin: stream, signal })
  try {
    const artifact = await sink.storeStream({ part: gpg ? `${part}.zst.gpg` : part, role, required: true, stream: chain?.stdout ?? stream })
    return gpg ? { ...artifact, inner: 'gpg', innerRecipients: gpg.recipients } : artifact
  } finally {
    stream.destroy()
    await chain?.stop()
  }
}
