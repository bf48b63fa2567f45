/**
 * Turns a directory tree into tar members and index entries. Only paths that the chain lacks are read, in batches, by
 * GNU tar.
 *
 * Index entries are computed from the tar stream itself, so they match the archive even if a file changes during the
 * backup.
 */
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors } from '../../core/errors.ts'
import { VANISHED } from '../../core/points/omissions.ts'
import type { MappedFiles } from '../../util/process/procfs.ts'
import { noteProgress } from '../../util/concurrency/watchdog.ts'
import { hashZeros } from '../../driver-kit/tar-reader.ts'
import { type BytePath, formatPath } from './paths.ts'
import { MAX_BUFFERED_SCAN_BYTES, SECRET_RULES_VERSION, secretContentReason, SecretScanner } from './secrets.ts'
import { entryFromStat, type FileSelection, statFile, type WalkedPath, type WalkReport, walkTree } from './selection.ts'
import { formatMember, type MemberPiece, readWithTar, type TarOptions } from './tar.ts'
import { entryFromMember, type TreeEntry } from './tree-index.ts'

interface TreeArchiveOptions extends TarOptions {
  selection: FileSelection
  /** Receives the paths that are left out. */
  report?: WalkReport
  /** Returns true if the member with this identity is already stored. By default, all files are read. */
  isStored?(identity: string): boolean
  /** These files get no identity, because a write to a mapped page that is already dirty changes no timestamp. */
  mappedFiles?: MappedFiles
  /** Returns true for a file that gets no identity, because a write to it may still be running. */
  isOpenForWriting?(file: WalkedPath): boolean
  /** Returns false if a stored member must be read anyway. By default, all are trusted. */
  isTrusted?(path: BytePath, identity: string): boolean
}

/** A tar member, or a section of a large member. */
export interface ArchiveSection {
  /** Set in the first section of a member, unless the member is already stored. */
  header?: Buffer
  /** The bytes after the header, including padding. */
  body: Buffer[]
  /**
   * Set in the last section of a member. If the member is already stored, the entry has only the fields that `lstat`
   * provides.
   */
  entry?: TreeEntry
  /** Set with `entry`, unless a later backup must read the file again. */
  identity?: string
  isStored?: boolean
}

/**
 * Limits of one run of tar. The byte limit keeps a large file in the page cache between its secret scan and its
 * archiving.
 */
const BATCH_PATHS = 4096
const BATCH_BYTES = 256 * 1024 * 1024

/** Yields the members of the archive in walk order, without the end-of-archive marker. */
export async function* archiveTree(options: TreeArchiveOptions): AsyncGenerator<ArchiveSection> {
  const archive: Archive = { ...options, linkTargets: new Map(), hasher: new Blake3Hasher() }
  let batch: PlannedPath[] = []
  let bytes = 0
  for await (const walked of walkTree(options.root, options.selection, options.report)) {
    options.signal?.throwIfAborted()
    const file = planPath(archive, walked)
    batch.push(file)
    if (file.action === 'read') bytes += file.entry.size
    if (batch.length < BATCH_PATHS && bytes < BATCH_BYTES) continue
    yield* archiveBatch(archive, batch)
    batch = []
    bytes = 0
  }
  yield* archiveBatch(archive, batch)
}

interface Archive extends TreeArchiveOptions {
  /**
   * The archived path of each inode that has several hard links. Undefined if its first path is not archived yet, or
   * was left out.
   */
  linkTargets: Map<string, BytePath | undefined>
  hasher: Blake3Hasher
}

interface PlannedPath {
  action: 'read' | 'reuse' | 'link'
  entry: TreeEntry
  identity: string | undefined
  /** Set for a file with several hard links. */
  inode: string | undefined
  isScanned: boolean
  /** The kind of secret that was found in a large file before its archiving. */
  secret?: string
}

function planPath(
  { selection, linkTargets, isStored, isTrusted, isOpenForWriting, mappedFiles }: Archive,
  walked: WalkedPath,
): PlannedPath {
  const { path, stat } = walked
  const entry = entryFromStat(path, stat)
  const isScanned = entry.type === 'file' && selection.isScanned(path)
  // A file that changed after the mappings were listed may have been mapped since.
  const seenAt = Math.min(walked.seenAt, mappedFiles?.listedAt ?? walked.seenAt)
  const isBeingWritten = stat.isFile() && (mappedFiles?.inodes.has(stat.ino) || isOpenForWriting?.(walked))
  const identity =
    isBeingWritten || mayHaveFixedTimes(walked) ? undefined : getIdentity({ path, stat, seenAt }, isScanned)
  // The creation time tells a recycled inode number from the deleted file that had it.
  const inode = entry.type === 'file' && stat.nlink > 1n ? `${stat.dev}:${stat.ino}:${stat.birthtimeNs}` : undefined
  if (inode !== undefined) {
    if (linkTargets.has(inode)) return { action: 'link', entry, identity, inode, isScanned }
    linkTargets.set(inode, undefined)
  }
  const isReused = identity !== undefined && isTrusted?.(path, identity) !== false && isStored?.(identity)
  return { action: isReused ? 'reuse' : 'read', entry, identity, inode, isScanned }
}

/**
 * Returns true if the path may come from an image whose replacement cannot be noticed, as through FUSE or below an
 * overlay. Such a file system has no block device (major number 0), and the change times in an image are whole seconds.
 */
const mayHaveFixedTimes = ({ stat }: WalkedPath): boolean =>
  stat.ctimeNs % 1_000_000_000n === 0n && (stat.dev & 0xfff00n) === 0n

/**
 * Upper bounds of the timestamp granularity: of file systems that record fractions of a second, and of all others, such
 * as FAT.
 */
const FINE_GRANULARITY_MS = 100
const COARSE_GRANULARITY_MS = 2100

/** The user determines which extended attributes tar can read. */
const READER = process.geteuid?.()

/**
 * Returns a string that changes whenever the tar member of the path would change. The change time covers ACLs and
 * extended attributes, and content whose modification time was set back. The device number is left out, because it can
 * change at a reboot.
 *
 * Returns undefined if the file changed so recently that another change could leave its timestamps as they are.
 */
export function getIdentity({ path, stat, seenAt }: WalkedPath, isScanned: boolean): string | undefined {
  const { size, mtimeNs, ctimeNs, ino, mode, uid, gid } = stat
  const granularityMs = ctimeNs % 1_000_000_000n === 0n ? COARSE_GRANULARITY_MS : FINE_GRANULARITY_MS
  if (seenAt - Math.max(Number(stat.mtimeMs), Number(stat.ctimeMs)) <= granularityMs) return undefined
  return `${path}\0${size} ${mtimeNs} ${ctimeNs} ${ino} ${mode} ${uid} ${gid} ${READER} ${isScanned && SECRET_RULES_VERSION}`
}

async function* archiveBatch(archive: Archive, batch: readonly PlannedPath[]): AsyncGenerator<ArchiveSection> {
  const changed = batch.filter(({ action }) => action === 'read')
  for (const file of changed) if (isScannedFirst(file)) file.secret = await findSecret(archive, file.entry.path)
  const paths = changed.flatMap(({ entry, secret }) => (secret === undefined ? [entry.path] : []))
  const pieces = readWithTar(paths, archive)
  try {
    let next = (await pieces.next()).value
    for (const file of batch) {
      const { action, entry, identity, inode, secret } = file
      if (action === 'reuse') {
        if (inode !== undefined) archive.linkTargets.set(inode, entry.path)
        yield { body: [], entry, identity, isStored: true }
      } else if (action === 'link') yield* archiveHardLink(archive, file)
      else if (secret !== undefined)
        archive.report?.omissions.add(secretContentReason(secret), [formatPath(entry.path)])
      else if (next?.member.path !== entry.path) archive.report?.omissions.add(VANISHED, [formatPath(entry.path)])
      else {
        yield* readMember(archive, file, next, pieces)
        next = (await pieces.next()).value
      }
    }
    if (next)
      throw errors.unexpected(`tar archived ${formatPath(next.member.path)} out of order`, { object: archive.root })
  } finally {
    await pieces.return()
  }
}

/**
 * True if the file is too large to buffer. It must be scanned in a separate pass, because stored data cannot be taken
 * back.
 */
const isScannedFirst = ({ isScanned, entry }: PlannedPath): boolean => isScanned && entry.size > MAX_BUFFERED_SCAN_BYTES

/**
 * Returns the kind of secret that a file contains, if any. Reads through tar, which skips the holes of a sparse file.
 */
async function findSecret({ root, signal }: Archive, path: BytePath): Promise<string | undefined> {
  const scanner = new SecretScanner()
  for await (const { kind, bytes } of readWithTar([path], { root, signal })) {
    noteProgress()
    if (kind === 'data') scanner.add(bytes)
    if (scanner.found !== undefined) break
  }
  return scanner.found
}

async function* archiveHardLink(archive: Archive, file: PlannedPath): AsyncGenerator<ArchiveSection> {
  const target = archive.linkTargets.get(file.inode ?? '')
  // The earlier paths of this inode have vanished, changed or were left out, so this path needs its own copy of the
  // content.
  if (target === undefined) return yield* archiveBatch(archive, [{ ...file, action: 'read' }])
  const entry: TreeEntry = { ...file.entry, type: 'hard link', size: 0, target }
  const identity = file.identity && `${file.identity}\0${target}`
  if (identity !== undefined && archive.isStored?.(identity)) return yield { body: [], entry, identity, isStored: true }
  // GNU tar writes a link only if it has read the target in the same run.
  const header = formatMember(entry)
  yield { header, body: [], entry: { ...entry, tarBytes: header.length }, identity }
}

/** Minimum size of a section of a large member. */
const SECTION_BYTES = 1024 * 1024

/** Consumes the pieces of the member that begins with `first`. Yields nothing if the file contains a secret. */
async function* readMember(
  { root, hasher, linkTargets, report }: Archive,
  file: PlannedPath,
  first: MemberPiece,
  pieces: AsyncIterator<MemberPiece, void>,
): AsyncGenerator<ArchiveSection> {
  const { member } = first
  const entry = entryFromMember(member)
  // If tar saw another file than the walk, the member must not be stored under the identity from the walk.
  const isUnchanged = STAT_FIELDS.every((field) => entry[field] === file.entry[field])
  const identity = isUnchanged ? file.identity : undefined
  const scanner = file.isScanned && !(isScannedFirst(file) && identity !== undefined) ? new SecretScanner() : undefined
  const isBuffered = scanner !== undefined && member.storedSize <= MAX_BUFFERED_SCAN_BYTES
  let section: ArchiveSection = { header: first.bytes, body: [] }
  let tarBytes = first.bytes.length
  let yieldedBytes = 0
  hasher.reset()
  for (let piece = (await pieces.next()).value; piece && piece.kind !== 'end'; piece = (await pieces.next()).value) {
    if (piece.kind === 'hole') await hashZeros(hasher, piece.length)
    else section.body.push(piece.bytes)
    if (piece.kind === 'data') {
      hasher.update(piece.bytes)
      scanner?.add(piece.bytes)
    }
    tarBytes += piece.bytes.length
    if (isBuffered) continue
    if (scanner?.found !== undefined) throw lateSecretError(root, member.path)
    if (tarBytes - yieldedBytes < SECTION_BYTES) continue
    yield section
    section = { body: [] }
    yieldedBytes = tarBytes
  }
  if (scanner?.found !== undefined)
    return report?.omissions.add(secretContentReason(scanner.found), [formatPath(member.path)])
  if (file.inode !== undefined && isUnchanged) linkTargets.set(file.inode, member.path)
  if (member.type === 'file') entry.blake3 = hasher.digest('hex')
  entry.tarBytes = tarBytes
  yield { header: section.header, body: section.body, entry, identity: identity && confirmIdentity(root, file) }
}

/**
 * Returns the identity of a path that tar has read, if it has not changed since the directory walk. After a parent
 * directory was swapped, tar may have read another file with the same size and modification time. The original file is
 * unchanged, and returns if the swap is undone.
 */
function confirmIdentity(root: string, { entry, identity, isScanned }: PlannedPath): string | undefined {
  const current = statFile(root, entry.path)
  return current && getIdentity(current, isScanned) === identity ? identity : undefined
}

const STAT_FIELDS = ['type', 'mode', 'uid', 'gid', 'size', 'mtime'] as const

/** The error is retryable, because the next attempt finds the secret before it archives the file. */
const lateSecretError = (root: string, path: BytePath) =>
  errors.sourceUnfit(
    `Cannot leave out ${root}/${formatPath(path)}: a secret was written to the file during the backup`,
    {
      object: root,
      retryable: true,
      next: 'start the backup again, or add the file to exclude or secrets.allow',
    },
  )
