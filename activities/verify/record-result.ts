/** Writes the result of a verification to the catalog. */
import { hostname } from 'node:os'
import type { Catalog } from '../../src/repository/catalog/catalog.ts'
import { writeIfPossible } from '../../src/repository/catalog/signed-records.ts'
import type { HoldfastError } from '../../src/core/errors.ts'
import type { VerificationRecord } from '../../src/core/records.ts'

type FinishedVerification = Pick<
  VerificationRecord,
  'source' | 'id' | 'depth' | 'seconds' | 'manifestDigest' | 'checks' | 'workflowId' | 'runId'
>

/**
 * Appends the record of a verification that has just ended. Idempotent: a retried attempt does not add a second record for the same run.
 *
 * @returns The error if the record could not be written, otherwise undefined.
 * @throws SIGNATURE_INVALID or INTEGRITY if an existing record of the recovery point was altered.
 */
export async function recordVerification(catalog: Catalog, verification: FinishedVerification): Promise<HoldfastError | undefined> {
  const { source, id, depth, runId, checks, seconds } = verification
  const ok = checks.every((check) => check.ok)
  const now = Date.now()
  const times = { startedAt: new Date(now - seconds * 1000).toISOString(), completedAt: new Date(now).toISOString() }
  const record: VerificationRecord = { format: 'holdfast/v1', type: 'verification', ...verification, ...times, ok, location: hostname() }
  const existing = await catalog.listVerifications(source, id)
  if (existing.some((other) => other.runId === runId && other.depth === depth && other.ok === ok)) return undefined
  return (await writeIfPossible(() => catalog.appendVerification(record))).error
}
