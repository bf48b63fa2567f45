/**
 * Decides which files a delta backup reads although their timestamps are unchanged, and compares them with its chain.
 *
 * Timestamps can miss a change: a `write` sets them before it copies the data, and an image of a file system may have
 * fixed times. So a delta skips a file only if two backups have read the same contents, and the file system is still
 * the same. Each delta also reads a rotating sample of the other files. After one difference, all deltas of that full
 * backup read every file.
 */
import { hash } from 'node:crypto'
import { crc32 } from 'node:zlib'
import type { Manifest } from '../../core/records/schemas.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import type { BackupJob } from '../../driver-kit/job.ts'
import type { FilesSourceConfig } from './config.ts'
import { identifyFileSystems } from './mounts.ts'
import { type BytePath, formatPathList, MAX_LISTED_PATHS } from './paths.ts'
import { selectionSettings } from './selection.ts'
import type { TreeEntry } from './tree-index.ts'

/** Each delta reads one in this many paths, so that this many deltas of one full backup read all of them. */
export const SAMPLE_PERIOD = 32

/** The field `consistency.timestamps` of a manifest, from which the next delta continues. */
interface TrustState {
  /** The ID of the full backup. */
  base: string
  /** The number of deltas of that full backup, up to and including this one. */
  deltas: number
  /** Changes if one of the tree's file systems is replaced. */
  fileSystems: string
  /** A digest of the settings that selected the files. */
  selection: string
  /** True if a delta of that full backup has found a change that the timestamps did not show. */
  hasMissedChange: boolean
}

interface TimestampTrust {
  /** Returns true if a path that the chain has under this identity need not be read. */
  isTrusted(path: BytePath, identity: string): boolean
  /**
   * Records a path that was read. Returns true if the chain has the same contents.
   *
   * @param isStored - True if the chain has a member with this identity.
   */
  recordRead(entry: TreeEntry, identity: string, isStored: boolean): boolean
  /** Call after the last path. Stores the fingerprints of the new members in the chunk index, if the backup has one. */
  finish(): { state: TrustState; warnings: Warning[] }
}

/** Returns 52 bits of a digest as a number, so that a million files need only 8 MB. */
const fingerprint = (text: string): number => Number.parseInt(hash('sha256', text, 'hex').slice(0, 13), 16)
const fingerprintContents = ({ blake3, target, attributes }: TreeEntry, identity: string): number =>
  fingerprint(`${identity}\0${blake3}\0${target}\0${attributes}`)
/** Marks a path whose contents only this backup has read. */
const fingerprintUnconfirmed = (identity: string): number => fingerprint(`${identity}\0unconfirmed`)
/** Marks all paths as unconfirmed. */
const FIRST_BACKUP = 0

/** Opens the state for one backup attempt. Call it before the tree is read. */
export async function openTimestampTrust(job: BackupJob<FilesSourceConfig>): Promise<TimestampTrust> {
  const { config, request, sink } = job
  const fileSystems = await identifyFileSystems(config.root)
  const selection = hash('sha256', JSON.stringify(selectionSettings(config)), 'hex')
  const state: TrustState = { base: request.id, deltas: 0, fileSystems, selection, hasMissedChange: false }
  const stored = ((await sink.attachment?.read()) ?? []).map(({ bytes = Buffer.alloc(0) }) => bytes)
  const added = collectFingerprints(sink.attachment?.write)
  if (!request.base || sink.baseKey === undefined) {
    // A full backup copies the fingerprints, so that the rest of the previous chunk indexes can be freed.
    const copies = stored.map((bytes) => Buffer.from(bytes))
    return recordFingerprints(state, copies, added)
  }

  const [fullId = request.base.id] = request.base.parents
  const getState = (manifest?: Manifest) => manifest?.consistency['timestamps'] as TrustState | undefined
  const newest = [await request.readPrevious?.(), request.base].find((manifest) => getState(manifest)?.base === fullId)
  const previous = getState(newest)
  // Each delta reads the unconfirmed paths of its chain, unless it selects other files. That leaves only the paths that
  // it has added itself.
  const unconfirmed =
    previous?.selection !== selection ? stored : newest?.id === request.base.id ? stored.slice(-1) : []
  return compareFingerprints({ ...state, base: fullId }, previous, { stored, unconfirmed, added }, job)
}

type FingerprintCollector = ReturnType<typeof collectFingerprints>

/** Collects fingerprints, and passes them to `write` in the end. Returns undefined if the backup has no chunk index. */
function collectFingerprints(write?: (bytes: Buffer) => void) {
  let values = new Float64Array(1024)
  let count = 0
  return (
    write && {
      add(value: number): void {
        if (count === values.length) values = new Float64Array(values.buffer.transfer(Math.ceil(count * 1.5) * 8))
        values[count++] = value
      },
      finish(): void {
        const sorted = values.subarray(0, count).sort()
        const bytes = Buffer.from(sorted.buffer, 0, sorted.byteLength)
        // The stored byte order must not depend on the machine.
        for (let at = 0; at < count; at += 1) bytes.writeDoubleLE(sorted[at] ?? 0, at * 8)
        write(bytes)
      },
    }
  )
}

/** Collects the fingerprints of a full backup. `previous` has the fingerprints of each backup of the previous chain. */
function recordFingerprints(
  state: TrustState,
  previous: readonly Buffer[],
  added: FingerprintCollector,
): TimestampTrust {
  if (previous.length === 0) added?.add(FIRST_BACKUP)
  return {
    isTrusted: () => false,
    recordRead(entry, identity) {
      if (!added) return false
      const contents = fingerprintContents(entry, identity)
      added.add(contents)
      if (previous.length > 0 && !hasFingerprint(previous, contents)) added.add(fingerprintUnconfirmed(identity))
      return false
    },
    finish() {
      added?.finish()
      return { state, warnings: [] }
    },
  }
}

interface ChainFingerprints {
  /** The fingerprints of each backup of the chain. */
  stored: readonly Buffer[]
  /** The fingerprints of the backups whose unconfirmed paths no other backup has read yet. */
  unconfirmed: readonly Buffer[]
  added: FingerprintCollector
}

/**
 * Checks a delta against the fingerprints of its chain. `previous` is the state of the newest backup with the same full
 * backup.
 */
function compareFingerprints(
  state: TrustState,
  previous: TrustState | undefined,
  { stored, unconfirmed, added }: ChainFingerprints,
  { source, config }: BackupJob<FilesSourceConfig>,
): TimestampTrust {
  const deltas = previous?.deltas ?? 0
  const wereTrusted = config.trustTimestamps && previous?.fileSystems === state.fileSystems && !previous.hasMissedChange
  const isFirstBackup = hasFingerprint(unconfirmed, FIRST_BACKUP)
  const missed = { paths: [] as BytePath[], count: 0 }
  return {
    isTrusted(path, identity) {
      if (!wereTrusted || isFirstBackup || missed.count > 0 || crc32(path) % SAMPLE_PERIOD === deltas % SAMPLE_PERIOD)
        return false
      return unconfirmed.length === 0 || !hasFingerprint(unconfirmed, fingerprintUnconfirmed(identity))
    },
    recordRead(entry, identity, isStored) {
      if (!isStored) {
        added?.add(fingerprintContents(entry, identity))
        added?.add(fingerprintUnconfirmed(identity))
        return false
      }
      if (hasFingerprint(stored, fingerprintContents(entry, identity))) return true
      if (++missed.count <= MAX_LISTED_PATHS) missed.paths.push(entry.path)
      return false
    },
    finish() {
      added?.finish()
      const hasMissedChange = missed.count > 0 || previous?.hasMissedChange === true
      const warning =
        `these files differ from an earlier backup, although their timestamps are unchanged: ${formatPathList(missed.paths, missed.count)}. ` +
        `The recovery points since ${state.base} may have outdated contents for them, and this one for files that it did not read. ` +
        `Back up again: deltas now read every file until the next full backup. If this happens again, set sources.${source}.trustTimestamps to false`
      return {
        state: { ...state, deltas: deltas + 1, hasMissedChange },
        warnings: wereTrusted && missed.count > 0 ? toWarnings('left-out', warning) : [],
      }
    },
  }
}

const hasFingerprint = (lists: readonly Buffer[], value: number): boolean =>
  lists.some((sorted) => searchFingerprint(sorted, value))

/** Searches sorted fingerprints, which are stored as little-endian doubles. */
function searchFingerprint(sorted: Buffer, value: number): boolean {
  for (let low = 0, high = sorted.length / 8 - 1; low <= high; ) {
    const middle = (low + high) >>> 1
    const found = sorted.readDoubleLE(middle * 8)
    if (found === value) return true
    if (found < value) low = middle + 1
    else high = middle - 1
  }
  return false
}
