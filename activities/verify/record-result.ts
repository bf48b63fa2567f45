/** Writes the result of a verification, and damage to stored objects, to the catalog. */
import { hostname } from 'node:os'
import type { Catalog } from '../../src/repository/catalog/catalog.ts'
import { writeIfPossible } from '../../src/repository/catalog/signed-records.ts'
import { listOwnerIds } from '../../src/repository/catalog/layout.ts'
import { HoldfastError } from '../../src/core/errors.ts'
import { describeHiddenChanges, type PageViolation, SKIPPED_PAGES_CHECK } from '../../src/core/points/page-report.ts'
import { listStoredObjects, type PointSummary } from '../../src/core/records/schemas.ts'
import {
  getDepthRank,
  isDamaged,
  omitRepairedFailures,
  REPAIRED_CHECK,
} from '../../src/core/points/verification-failures.ts'
import { mapConcurrently } from '../../src/util/concurrency/parallel.ts'
import type { VerificationRecord } from '../../src/core/records/verification-record.ts'

type FinishedVerification = Pick<
  VerificationRecord,
  'source' | 'id' | 'depth' | 'seconds' | 'manifestDigest' | 'checks' | 'workflowId' | 'runId'
>

/**
 * Appends the record of a verification that has just ended. Idempotent: a retried attempt does not add a second record
 * for the same run.
 *
 * @returns The error if the record could not be written, otherwise undefined.
 * @throws SIGNATURE_INVALID or INTEGRITY if an existing record of the recovery point was altered.
 */
export async function recordVerification(
  catalog: Catalog,
  verification: FinishedVerification,
): Promise<HoldfastError | undefined> {
  const { source, id, depth, runId, checks, seconds } = verification
  const ok = checks.every((check) => check.ok)
  const now = Date.now()
  const times = { startedAt: new Date(now - seconds * 1000).toISOString(), completedAt: new Date(now).toISOString() }
  const record: VerificationRecord = {
    format: 'holdfast/v1',
    type: 'verification',
    ...verification,
    ...times,
    ok,
    location: hostname(),
  }
  const existing = await catalog.listVerifications(source, id)
  if (existing.some((other) => other.runId === runId && other.depth === depth && other.ok === ok)) return undefined
  return (await writeIfPossible(() => catalog.appendVerification(record))).error
}

/** Descriptions of damage, by the key of the stored object. */
export type ObjectDamage = Map<string, string>

/** Returns the damaged object that an error reports, if any. */
export const getObjectDamage = (error: unknown): ObjectDamage =>
  new Map(
    error instanceof HoldfastError && error.details['isDamaged'] === true && error.object
      ? [[error.object, error.message]]
      : [],
  )

/**
 * Adds a failed verification to every recovery point that uses a damaged object. Each gets its own record, so the
 * damage stays known when any of them is deleted. Idempotent.
 *
 * @returns The first error of a record that could not be written, if any.
 */
export async function recordDamage(
  catalog: Catalog,
  damage: ObjectDamage,
  finding: Pick<VerificationRecord, 'source' | 'depth' | 'workflowId' | 'runId'>,
) {
  const owners = listOwnerIds([...damage.keys()])
  if (owners.length === 0) return undefined
  const candidates = (await catalog.listPoints(finding.source)).filter(
    ({ id, parents, verification }) =>
      [id, ...parents].some((used) => owners.includes(used)) &&
      !(verification?.ok === false && getDepthRank(verification) >= getDepthRank(finding)),
  )
  const mark = async (id: string) => {
    const { manifest, digest: manifestDigest } = await catalog.readManifest(finding.source, id)
    const checks = listStoredObjects(manifest).flatMap(({ key }) => {
      const actual = damage.get(key)
      return actual === undefined
        ? []
        : [{ id: 'stored-object', object: key, name: key, ok: false, expected: 'an intact object', actual }]
    })
    return checks.length > 0
      ? recordVerification(catalog, { ...finding, id, manifestDigest, checks, seconds: 0 })
      : undefined
  }
  const outcomes = await mapConcurrently(candidates, ({ id }) => writeIfPossible(() => mark(id)))
  // NOT_FOUND means that the recovery point was deleted in the meantime.
  return outcomes.map(({ written, error }) => error ?? written).find((error) => error && error.code !== 'NOT_FOUND')
}

/**
 * Withdraws the marks of the damaged recovery points whose objects are all `intact` again. A failure that may have
 * another cause stays, unless one of its objects is among the `repaired` ones. Idempotent.
 */
export async function clearDamage(
  catalog: Catalog,
  { intact, repaired }: Record<'intact' | 'repaired', ReadonlySet<string>>,
  run: Pick<VerificationRecord, 'source' | 'depth' | 'workflowId' | 'runId'>,
): Promise<void> {
  const clear = async ({ source, id }: PointSummary) => {
    const { manifest, digest: manifestDigest } = await catalog.readManifest(source, id)
    const keys = listStoredObjects(manifest).map(({ key }) => key)
    if (!keys.every((key) => intact.has(key))) return

    // The data of a pgBackRest backup was not read.
    const earlier = omitRepairedFailures(await catalog.listVerifications(source, id)).flatMap(({ checks }) => checks)
    const isRepaired = !manifest.reference && keys.some((key) => repaired.has(key))
    if (!isRepaired && earlier.some((check) => !check.ok && check.id !== 'stored-object')) return
    const checks = [{ id: REPAIRED_CHECK, name: 'stored objects', ok: true, expected: 'intact', actual: 'intact' }]
    await recordVerification(catalog, { ...run, id, manifestDigest, checks, seconds: 0 })
  }
  const marked = (await catalog.listPoints(run.source)).filter(isDamaged)
  await mapConcurrently(marked, (point) => writeIfPossible(() => clear(point)))
}

/**
 * Adds a failed verification to every delta among `points` that may have skipped changed pages. Idempotent within a
 * run.
 */
export async function recordPageViolation(
  catalog: Catalog,
  violation: PageViolation,
  points: readonly PointSummary[],
  run: Pick<VerificationRecord, 'workflowId' | 'runId'>,
): Promise<void> {
  const checks = [
    {
      id: SKIPPED_PAGES_CHECK,
      name: 'skipped pages',
      ok: false,
      expected: 'unchanged rows',
      actual: `${describeHiddenChanges(violation)} (by ${violation.foundBy})`,
    },
  ]
  const deltas = points.filter(({ parents, pages }) => parents.includes(violation.base) && pages?.skippedPages)
  await mapConcurrently(deltas, async ({ source, id }) => {
    const { digest: manifestDigest } = await catalog.readManifest(source, id)
    const error = await recordVerification(catalog, {
      ...run,
      source,
      id,
      depth: 'full',
      manifestDigest,
      checks,
      seconds: 0,
    })
    if (error) throw error
  })
}

/**
 * Returns the failed check with which `recordPageViolation` has marked a delta, if any. A restore of that delta would
 * show no fault.
 */
export async function findPageViolation(
  catalog: Catalog,
  source: string,
  id: string,
): Promise<VerificationRecord['checks']> {
  const checks = (await catalog.listVerifications(source, id)).flatMap((record) => record.checks)
  return checks.filter((check) => check.id === SKIPPED_PAGES_CHECK).slice(0, 1)
}
