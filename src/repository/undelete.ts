/**
 * Finds objects that were hidden by a delete marker or overwritten, and plans how to make them current again.
 *
 * Holdfast never overwrites an object, and deletes by version ID. So in its own keys, every delete marker and second
 * version is the work of another program, and a pruned object has no version that could come back. The exceptions are
 * its tests of conditional writes, which leave a second version in a store that fails them: the probes of `doctor`,
 * and the reservation of a backup. A move also overwrites the repository ID.
 */
import { createHash } from 'node:crypto'
import { buffer } from 'node:stream/consumers'
import { z } from 'zod'
import type { RepositoryConfig } from './config.ts'
import { formatUndeleteCommand } from '../contract/expected-records.ts'
import { amendError, HoldfastError, isUnusableRecordError } from '../core/errors.ts'
import { plural } from '../core/format.ts'
import { forEachConcurrently } from '../util/concurrency/parallel.ts'
import { isForeignKey, REPOSITORY_ROOT } from './foreign-files.ts'
import { parsePointKey } from './catalog/layout.ts'
import { parseSignedRecord, needsUpgrade } from './catalog/signed-records.ts'
import type { Verifier } from './catalog/signing.ts'
import { openStore } from './stores/open.ts'
import { PROBE_ROOT } from './stores/probe.ts'
import { REPOSITORY_ID_KEY } from './stores/repository-id.ts'
import type { ObjectHistory, ObjectVersion, Store } from './stores/store.ts'
import { requireVersions, selectVersion } from './stores/versions.ts'
import { getCapabilities } from './stores/registry.ts'

/** A change to one key: `version` becomes current. Without `version`, the object is hidden. */
interface UndeleteStep {
  history: ObjectHistory
  version?: ObjectVersion
}

type Histories = AsyncIterable<ObjectHistory> | ObjectHistory[]

/** Matches the objects of `doctor`, also if the listing starts above the repository. */
const isProbeObject = ({ key }: ObjectHistory): boolean => `/${key}`.includes(`/${PROBE_ROOT}`)

/** Lists the histories of Holdfast's own keys. Other programs may share the bucket. */
export async function* listOwnHistories(store: Store): AsyncGenerator<ObjectHistory> {
  for (const prefix of [REPOSITORY_ID_KEY, REPOSITORY_ROOT])
    for await (const history of requireVersions(store).list(prefix)) if (!isForeignKey(history.key)) yield history
}

/**
 * Plans to undo every deletion and overwrite after `time` (epoch milliseconds). An object that was created later gets
 * its first version. With a `verifier`, such an object is hidden instead if it is a record without a trusted signature.
 */
export async function planUndelete(store: Store, histories: Histories, time: number, verifier?: Verifier) {
  const read = ({ key, id }: ObjectVersion) => store.get(key, { versionId: id })
  const digest = async (version: ObjectVersion) => {
    const hash = createHash('sha256')
    for await (const chunk of await read(version)) hash.update(chunk)
    return hash.digest('hex')
  }
  // The ETag of a copy differs if the original was uploaded in parts. Checksums and metadata could be forged.
  const isSame = async (a: ObjectVersion, b: ObjectVersion) =>
    a.size === b.size && (a.etag === b.etag || (await digest(a)) === (await digest(b)))
  const isForged = async (version: ObjectVersion) => {
    if (!verifier || !isSignedKey(version.key)) return false
    const parse = async () => parseSignedRecord(verifier, z.unknown(), version.key, await buffer(await read(version)))
    const isTrusted = parse().then(
      () => true,
      (error: unknown) => (isUnusableRecordError(error) ? needsUpgrade(error) : Promise.reject(error)),
    )
    return !(await isTrusted)
  }
  const steps: UndeleteStep[] = []
  await forEachConcurrently(histories, 8, async (history) => {
    if (isProbeObject(history)) return
    const current = history.versions.find(({ isCurrent }) => isCurrent)
    const version = selectVersion(history, time) ?? history.versions.findLast(({ modified }) => +modified > time)
    if (!version) return
    if (+version.modified > time && (await isForged(version))) {
      if (current) steps.push({ history })
    } else if (!current || !(await isSame(version, current))) steps.push({ history, version })
  })
  return steps
}

function isSignedKey(key: string): boolean {
  const kind = parsePointKey(key)?.kind
  return kind ? !['data', 'reservation', 'other'].includes(kind) : /^holdfast\/.*\.json$/.test(key)
}

/**
 * Counts the objects whose first version is not current. `asOf` is the last time (ISO 8601) before the first of them
 * was hidden.
 */
export async function findHiddenObjects(histories: Histories): Promise<{ count: number; asOf: string } | undefined> {
  let count = 0
  let first = Number.POSITIVE_INFINITY
  for await (const history of histories) {
    const { key, versions, markers } = history
    const original = versions.at(-1)
    if (!original || isProbeObject(history)) continue

    // A repeated write is not a change. With SSE-KMS it has another ETag, so that is not compared for a reservation.
    const isReservation = parsePointKey(key)?.kind === 'reservation'
    const isUnchanged = ({ etag }: ObjectVersion) => isReservation || etag === original.etag
    if (versions.some((version) => version.isCurrent && isUnchanged(version))) continue
    count += 1

    // A move that was given up has overwritten the repository ID, and then written it again.
    const suspects = key === REPOSITORY_ID_KEY ? versions.slice(0, versions.findIndex(isUnchanged)) : versions
    for (const change of [...suspects.filter((version) => !isUnchanged(version)), ...markers])
      first = Math.min(first, +change.modified)
  }
  return Number.isFinite(first) ? { count, asOf: new Date(first - 1).toISOString() } : undefined
}

/** The time that a failed command waits for the search for older versions. */
const SEARCH_TIMEOUT_MS = 20_000

/**
 * Searches S3 repositories for hidden objects, and returns advice with the command that brings them back. Returns
 * undefined if there are none. Never rejects: a repository that has no versions or cannot be read in time is skipped.
 */
export async function suggestUndelete(repositories: Record<string, RepositoryConfig>): Promise<string | undefined> {
  const search = async ([name, config]: [string, RepositoryConfig]) => {
    if (!getCapabilities(config).hasVersions || config.asOf) return
    const store = await openStore(name, config, { attempts: 1 })
    const timer = setTimeout(store.close, SEARCH_TIMEOUT_MS)
    const hidden = await findHiddenObjects(listOwnHistories(store)).finally(() => {
      clearTimeout(timer)
      store.close()
    })
    return (
      hidden &&
      `${name} has older versions of ${plural(hidden.count, 'deleted or overwritten object')} (docs/ransomware.md). To preview their recovery: ${formatUndeleteCommand(name)} --as-of ${hidden.asOf}`
    )
  }
  const found = await Promise.all(Object.entries(repositories).map((entry) => search(entry).catch(() => undefined)))
  return found.filter(Boolean).join('. ') || undefined
}

/** The errors that hidden objects can cause. */
const MISSING_DATA_CODES =
  /^(NOT_FOUND|INTEGRITY|SIGNATURE_INVALID|REPOSITORY_MISMATCH|TARGET_OUT_OF_RANGE|TARGET_NOT_REACHED)$/

/**
 * Replaces the advice of an error about missing or damaged data, if a repository has hidden objects. Returns other
 * errors unchanged.
 *
 * @param search - Returns the result of {@link suggestUndelete}. Called only for such an error.
 */
export async function explainHiddenObjects(
  error: unknown,
  search: () => Promise<string | undefined>,
): Promise<unknown> {
  if (!(error instanceof HoldfastError) || !MISSING_DATA_CODES.test(error.code)) return error
  // A mistyped name of a source or run is not worth a listing of all versions.
  if (error.details['isUnknownName']) return error
  const advice = await search().catch(() => undefined)
  return advice ? amendError(error, { next: `${advice}. Otherwise: ${error.next}` }) : error
}
