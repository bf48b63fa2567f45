/** Verifies a recovery point by checking its objects or by restoring and comparing it, and records the result. */
import { mkdir, rm } from 'node:fs/promises'
import { hostname } from 'node:os'
import { basename, join } from 'node:path'
import type { VerificationResult } from '../src/contract/results.ts'
import { HoldfastError } from '../src/core/errors.ts'
import type { Assertion, Manifest, Proof, ProofDepth } from '../src/core/records.ts'
import { createSource, type SourceOptions } from '../src/pipeline/read.ts'
import type { Store } from '../src/storage/store.ts'
import { withProgress, type RunningContext } from './context.ts'
import { createFindPoint } from './find-point.ts'
import { lookAt, refuseEmpty } from './look.ts'
import { recordOnce } from './record-proof.ts'
import { openSource, type Services, sourceOf } from './services.ts'
import { createThaw } from './thaw.ts'

interface ProofInput {
  source: string
  id: string
  repository?: string
  depth: ProofDepth
  keep: boolean
  workflowId: string
  runId: string
}

/** Creates the activities that select, retrieve and verify recovery points. */
export function createProofActivities(services: Services) {
  const { config } = services
  return {
    ...createFindPoint(services),
    ...createThaw(services),

    /** Verifies a recovery point at the given depth. Failed checks are returned with `ok: false` instead of thrown. */
    async proveRestore(input: ProofInput): Promise<VerificationResult> {
      return withProgress(async (context) => {
        const { store, catalog } = await openSource(services, input.source, input.repository)
        const started = Date.now()
        const { manifest, digest } = await catalog.readManifest(input.source, input.id)
        const { assertions: found, ...kept } = await assertionsOf(input, manifest, { store, headersOf: catalog.headers() }, context)
        const assertions = refuseEmpty(found)
        const failures = assertions.filter((one) => !one.ok).map((one) => `${one.name}: expected ${one.expected}, found ${one.actual}`)
        const seconds = (Date.now() - started) / 1000
        const proof: Proof = {
          format: 'holdfast/v1',
          type: 'proof',
          source: input.source,
          id: input.id,
          depth: input.depth,
          ok: failures.length === 0,
          startedAt: new Date(started).toISOString(),
          completedAt: new Date().toISOString(),
          seconds,
          where: hostname(),
          manifestDigest: digest,
          assertions,
          workflowId: input.workflowId,
          runId: input.runId,
        }
        await context.requireCurrent()
        const writeError = await recordOnce(catalog, proof)
        return {
          ok: proof.ok,
          source: input.source,
          id: input.id,
          depth: input.depth,
          seconds,
          assertions: assertions.length,
          passed: assertions.length - failures.length,
          failures: failures.slice(0, 20),
          ...kept,
          ...(writeError && { notRecorded: { code: writeError.code, message: writeError.message } }),
        }
      })
    },
  }

  async function assertionsOf(
    input: ProofInput,
    manifest: Manifest,
    { store, headersOf }: Pick<SourceOptions, 'store' | 'headersOf'> & { store: Store },
    context: RunningContext,
  ): Promise<Pick<VerificationResult, 'kept' | 'instance' | 'notes'> & { assertions: Assertion[] }> {
    const { identityFile } = config.encryption
    const driverHere = () => services.repositoryDriver(input.source, context.host)
    if (input.depth === 'list' || input.depth === 'read')
      return { assertions: await lookAt({ store, identityFile, headersOf, driver: driverHere }, context, manifest, input.depth) }
    const source = sourceOf(config, input.source)
    const driver = await driverHere()
    const root = services.scratchRoot(source)
    // Uses only the end of the run id, because a Unix socket path is limited to 107 bytes.
    const dirOf = (attempt: number) => join(root, `proof-${input.runId.slice(-12)}-${attempt}`)
    // Removes the directories of earlier attempts. A stale attempt that resumes then fails.
    for (let earlier = 1; earlier < context.attempt; earlier += 1) await driver.destroy({ dir: dirOf(earlier) })
    const dir = dirOf(context.attempt)
    await mkdir(dir, { recursive: true, mode: 0o755 })
    let keep = false
    try {
      const artifacts = createSource({ store, identityFile, headersOf, signal: context.signal })
      const restored = await driver.restore(context, manifest, artifacts, { dir }).catch(orRefused)
      if ('refused' in restored) return { assertions: [restored.refused] }
      const { target, warnings: notes } = restored
      const named = source.verify.checks.map(nameOf)
      const assertions = await driver.verify(context, manifest, target, { depth: input.depth, assertions: named })
      keep = input.keep
      return { assertions, ...(notes && { notes }), ...(keep && { kept: target.connection, instance: basename(dir) }) }
    } finally {
      if (!keep) {
        await driver.destroy({ dir })
        await rm(dir, { recursive: true, force: true })
      }
    }
  }
}

/**
 * Returns a fault of the recovery point as a failed check, and rethrows a fault of the worker. `details.isDataAtFault` distinguishes them
 * if the error code does not. Errors about damaged or missing objects are rethrown, so that the workflow falls back to a replica.
 */
function orRefused(error: unknown): { refused: Assertion } {
  if (!(error instanceof HoldfastError) || error.retryable) throw error
  if (!(error.details['isDataAtFault'] ?? error.code === 'PROCESS_FAILED')) throw error
  return { refused: { name: 'restore', ok: false, expected: 'everything comes back', actual: error.message } }
}

/** Derives a name from the values of an unnamed check. */
function nameOf<T extends { name?: string | undefined }>(assertion: T): T & { name: string } {
  const { name, ...question } = assertion
  const words = Object.values(question).map((word) => (typeof word === 'string' ? word : JSON.stringify(word)))
  return { ...assertion, name: name ?? words.join(' ') }
}
/** The activities that select, retrieve and verify recovery points. */
export type ProofActivities = ReturnType<typeof createProofActivities>
