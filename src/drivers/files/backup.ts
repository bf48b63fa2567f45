/**
 * Backs up a directory tree as a tar archive, an index and summary counts. The artifacts are streamed without temporary
 * files.
 */
import { readlink, realpath } from 'node:fs/promises'
import { resolve } from 'node:path'
import { messageOf } from '../../core/errors.ts'
import type { OmissionReason } from '../../core/points/omissions.ts'
import type { Inventory } from '../../core/records/schemas.ts'
import { listMappedFiles } from '../../util/process/procfs.ts'
import type { BackupJob } from '../../driver-kit/job.ts'
import type { BackupOutput } from '../../core/records/driver-results.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { type ArchiveSection, archiveTree } from './archive.ts'
import type { FilesSourceConfig } from './config.ts'
import { commitTree, findGitRepository, readGitState } from './git.ts'
import { openEncryptedWriter, type StreamWriter } from './gpg.ts'
import { compareMounts } from './mounts.ts'
import { findOpenFiles } from './open-files.ts'
import { openFileSelection, reportForeignFiles } from './own-folders.ts'
import { readOwnerNames } from './owners.ts'
import {
  type BytePath,
  formatPath,
  formatPathList,
  getParent,
  isWithin,
  MAX_LISTED_PATHS,
  toFsPath,
  toText,
} from './paths.ts'
import { createWalkReport, type FileSelection, selectionSettings, type WalkReport } from './selection.ts'
import { END_OF_ARCHIVE, type TarWarnings } from './tar.ts'
import { openTimestampTrust } from './timestamp-trust.ts'
import { countEntry, createTreeCounts, formatIndexLine, IndexDigest } from './tree-index.ts'

type FilesBackupJob = BackupJob<FilesSourceConfig>

/** Backs up the directory tree. If the source sets `git.commit`, changed files are first committed to git. */
export async function backup(job: FilesBackupJob): Promise<BackupOutput> {
  const { config } = job
  const repository = await findGitRepository(config.root, job.signal)
  const selection = await openFileSelection(job)
  const gitWarnings =
    repository && config.git.commit ? await commitTree(config, selection, repository, job.request.id) : []
  const git = repository && (await readGitState(repository))
  const time = new Date().toISOString()
  const report = createWalkReport()
  const mounts = await compareMounts(config.root, selection, await job.request.readPrevious?.(), report.omissions)
  const { artifacts, counts, digest, warnings, unreadFiles, timestamps, ownerIds } = await storeTree(
    job,
    selection,
    report,
  )
  const owners = await readOwnerNames(ownerIds, job.signal).catch((error: unknown) => {
    if (job.signal.aborted) throw error
    warnings.push({
      id: 'privileges',
      message: `cannot read the names of the owners, so a restore uses their IDs: ${messageOf(error)}. Check: getent passwd root`,
    })
  })
  const readAll = `To read every file, set sources.${job.source}.trustTimestamps to false`
  const inventory: Inventory = { tree: counts, index: { digest } }
  if (git) inventory['git'] = git
  return {
    artifacts,
    consistency: {
      time,
      root: config.root,
      selection: selectionSettings(config),
      ...mounts,
      unreadFiles,
      timestamps,
      ...(owners && { owners }),
      ...(git && { git }),
    },
    inventory,
    counts: { files: counts.files },
    sizeBytes: counts.bytes,
    fileCount: counts.files,
    warnings: [...gitWarnings, ...warnings],
    omissions: report.omissions.list(),
    note:
      unreadFiles > 0
        ? `${unreadFiles} of ${counts.files} files were not read, because their timestamps are unchanged. ${readAll}`
        : undefined,
  }
}

/**
 * Size of one object of the archive. The restore of a single file downloads only the objects that contain the file. An
 * object of this size fits into one upload part, so it needs one request and one buffer.
 */
const SEGMENT_BYTES = 7.25 * 1024 * 1024

/** Number of archived bytes between two progress reports. `PROGRESS_FILES` is the equivalent number of files. */
const PROGRESS_BYTES = 8 * 1024 * 1024
const PROGRESS_FILES = 2000

/** Uploads the archive and its index at the same time. */
async function storeTree(job: FilesBackupJob, selection: FileSelection, report: WalkReport) {
  const { root, include = [] } = job.config
  const findOutsideTarget = await openLinkCheck(root)
  const mappedFiles = await listMappedFiles()
  // A delta reads every file that its chain has without an identity, so only a backup that gets an index looks for open
  // files.
  const isOpenForWriting = job.sink.attachment?.write && (await findOpenFiles())
  const trust = await openTimestampTrust(job)
  job.onProgress({ phase: 'read the files', bytes: 0 })
  const tree = openWriter(job, 'tree.tar', 'tree', SEGMENT_BYTES)
  const index = openWriter(job, 'index.jsonl', 'index')
  const isStored = (identity: string) => tree.has(identity) && index.has(identity)
  const changed = new ChangedFiles()
  const digest = new IndexDigest()
  const counts = createTreeCounts()
  const ownerIds = { user: new Set<number>(), group: new Set<number>() }
  let reported = { ...counts }
  let unreadFiles = 0
  try {
    const sections = archiveTree({
      root,
      report,
      signal: job.signal,
      selection,
      mappedFiles,
      isOpenForWriting,
      isStored,
      isTrusted: trust.isTrusted,
      onWarnings: (warnings) => changed.add(warnings),
    })
    for await (const section of sections) {
      const { entry, identity, header } = section
      const wasRead = !section.isStored && entry !== undefined && entry.type !== 'hard link' && identity !== undefined
      // A small file is indexed only by its identity, so its unchanged contents would be stored again unless the member
      // is reused.
      const isUnchanged = wasRead && trust.recordRead(entry, identity, isStored(identity))
      writeSection(tree, index, isUnchanged && header ? { ...section, isStored: true } : section)
      await tree.drain()
      if (!section.entry) continue
      await index.drain()
      digest.add(section.entry)
      countEntry(counts, section.entry)
      ownerIds.user.add(section.entry.uid)
      ownerIds.group.add(section.entry.gid)
      if (section.isStored && section.entry.type === 'file') unreadFiles += 1
      if (section.entry.type === 'link') report.omissions.add(OUTSIDE_LINK, await findOutsideTarget(section.entry.path))
      if (counts.bytes - reported.bytes <= PROGRESS_BYTES && counts.files - reported.files <= PROGRESS_FILES) continue
      reported = { ...counts }
      job.onProgress({ phase: 'read the files', bytes: counts.bytes })
    }
    tree.append(END_OF_ARCHIVE)
    const artifacts = (await Promise.all([tree.end(), index.end()])).flat()
    await reportForeignFiles(root, selection, report)
    const { state: timestamps, warnings: missedChanges } = trust.finish()
    const warnings = [...changed.listWarnings(), ...missedChanges]
    const unmatched = include.filter((pattern) => !report.matched.has(pattern))
    if (unmatched.length > 0)
      warnings.push({ id: 'left-out', message: `no file matches these include patterns: ${unmatched.join(', ')}` })
    if (counts.files === 0) warnings.push({ id: 'source-empty', message: 'there was no file to back up' })
    return { artifacts, counts, digest: digest.hex(), warnings, unreadFiles, timestamps, ownerIds }
  } catch (error) {
    await Promise.all([tree.abort(error), index.abort(error)])
    throw error
  }
}

const OUTSIDE_LINK: OmissionReason = {
  id: 'link-targets',
  cause: 'unsupported',
  reason: 'the targets of links that lead out of the root',
  next: 'To back up a target, add a source for it',
}

/**
 * Returns a function that describes a link as `name -> target` if its target is outside `root`, and otherwise returns
 * nothing.
 */
async function openLinkCheck(root: string): Promise<(link: BytePath) => Promise<string[]>> {
  const roots = [resolve(root), await realpath(root).catch(() => root)]
  return async (link) => {
    const text = await readlink(toFsPath(root, link)).catch(() => '')
    const target = resolve(roots.at(-1) ?? root, toText(getParent(link)), text)
    return roots.some((folder) => isWithin(target, folder)) ? [] : [`${formatPath(link)} -> ${target}`]
  }
}

function openWriter(job: FilesBackupJob, part: string, role: string, segmentBytes?: number): StreamWriter {
  const { gpg } = job.config
  if (gpg) return openEncryptedWriter(job, gpg, part, role)
  // The preflight underestimates a tree with many files, so the default chunk size could overflow the chunk index.
  return job.sink.openChunked({ part, role, required: true, segmentBytes, minChunkBytes: 32 * 1024 })
}

/**
 * From this size, the content of a file is a chunk of its own, so that it is found again after the file was moved or
 * touched. A smaller file is not worth the additional entries in the chunk index.
 */
const SEPARATE_CONTENT_BYTES = 4 * 1024
/**
 * From this size, the content of a file is cut into content-defined chunks, so that only its changed parts are stored.
 */
const CHUNKED_CONTENT_BYTES = 256 * 1024

/**
 * Appends a section to the archive. The last section of a member also adds its line to the index, under the same
 * identity.
 */
function writeSection(
  tree: StreamWriter,
  index: StreamWriter,
  { header, body, entry, identity, isStored }: ArchiveSection,
): void {
  if (isStored && identity !== undefined) {
    tree.reuse(identity)
    index.reuse(identity)
    return
  }
  const size = entry?.size ?? Number.POSITIVE_INFINITY
  if (header) tree.append(header)
  if (header && size >= SEPARATE_CONTENT_BYTES) tree.cut()
  for (const bytes of body) {
    if (size >= CHUNKED_CONTENT_BYTES) tree.write(bytes)
    else tree.append(bytes)
  }
  if (!entry) return
  tree.endItem(identity)
  index.append(Buffer.from(formatIndexLine(entry)))
  index.endItem(identity)
}

/** Counts the files that changed while tar read them, and keeps the first names. */
class ChangedFiles {
  readonly #paths: BytePath[] = []
  #count = 0
  #isTruncated = false

  add({ changed, isTruncated }: TarWarnings): void {
    this.#paths.push(...changed.slice(0, MAX_LISTED_PATHS - this.#paths.length))
    this.#count += changed.length
    this.#isTruncated ||= isTruncated
  }

  listWarnings(): Warning[] {
    const names = `${formatPathList(this.#paths, this.#count)}${this.#isTruncated ? ', and more' : ''}`
    return this.#count === 0
      ? []
      : toWarnings('source-changed', `these files changed while they were read, and may be inconsistent: ${names}`)
  }
}
