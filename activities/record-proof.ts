/** Verifications as they are written into the catalogue, and restores that failed for a fault of their recovery point. */
import { hostname } from 'node:os'
import type { Catalog } from '../src/catalog/catalog.ts'
import type { HoldfastError } from '../src/core/errors.ts'
import type { Manifest, Proof } from '../src/core/records.ts'
import { withProgress } from './context.ts'
import { openSource, type Services } from './services.ts'

interface FailedRestore {
  source: string
  id: string
  repository?: string | undefined
  /** What the restore found. */
  problem: string
  workflowId: string
  runId: string
}

export function createDamageRecord(services: Services) {
  return {
    /** For the next restore, which then takes another copy, and for the next copy run, which replaces this one. */
    recordDamage: (failed: FailedRestore): Promise<void> => withProgress(() => recordFailedRestore(services, failed, 'read')),
  }
}

/** It counts as a failed verification, until one of this `depth` or a deeper one passes. */
export async function recordFailedRestore(services: Services, failed: FailedRestore, depth: 'read' | 'restore'): Promise<void> {
  const { source, id, repository, problem, workflowId, runId } = failed
  const { catalog } = await openSource(services, source, repository)
  const { digest } = await catalog.readManifest(source, id)
  const at = new Date().toISOString()
  await recordOnce(catalog, {
    format: 'holdfast/v1',
    type: 'proof',
    source,
    id,
    depth,
    ok: false,
    startedAt: at,
    completedAt: at,
    seconds: 0,
    where: hostname(),
    manifestDigest: digest,
    assertions: [{ name: 'restore', ok: false, expected: 'a whole recovery point', actual: problem }],
    workflowId,
    runId,
  })
}

/** A stored object of this recovery point is certainly not what was written. INTEGRITY alone may also mean a key or a live server. */
export const isDamageOf = ({ artifacts, reference }: Manifest, { object, details }: HoldfastError): boolean =>
  details['isDamaged'] === true && (object === reference?.stanza || artifacts.some(({ key }) => key === object))

/** A try that was killed after it recorded its proof records no second one of the same run. */
export async function recordOnce(catalog: Catalog, proof: Proof): Promise<void> {
  const before = await catalog.proofsOf(proof.source, proof.id)
  if (!before.some((one) => one.runId === proof.runId && one.depth === proof.depth && one.ok === proof.ok)) await catalog.appendProof(proof)
}
