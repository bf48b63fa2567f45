/** Verifies a recovery point by checking its objects or by restoring and comparing it, and records the result. */
import { mkdir, rm } from 'node:fs/promises'
import { hostname } from 'node:os'
import { basename, join } from 'node:path'
import type { VerificationResult } from '../src/contract/results.ts'
import { HoldfastError } from '../src/core/errors.ts'
import type { VerificationCheck, Manifest, VerificationRecord, VerificationDepth } from '../src/core/records.ts'
import { createArtifactSource, type ArtifactSourceOptions } from '../src/pipeline/read.ts'
import type { Store } from '../src/storage/store.ts'
import { withProgress, type AttemptContext } from './context.ts'
import { createPointSelectionActivities } from './find-point.ts'
import { runIntegrityChecks, failIfNoChecks } from './look.ts'
import { recordVerification } from './record-proof.ts'
import { openSourceRepository, type Services, getSourceConfig } from './services.ts'
import { createRetrievalActivities } from './thaw.ts'

interface VerifyPointInput {
  source: string
  id: string
  repository?: string
  depth: VerificationDepth
  keep: boolean
  workflowId: string
  runId: string
}

/** Creates the activities that select, retrieve and verify recovery points. */
export function createVerifyActivities(services: Services) {
  const { config } = services
  return {
    ...createPointSelectionActivities(services),
    ...createRetrievalActivities(services),

    /** Verifies a recovery point at the given depth. Failed checks are returned with `ok: false` instead of thrown. */
    async proveRestore(input: VerifyPointInput): Promise<VerificationResult> {
      return withProgress(async (context) => {
        const { store, catalog } = await openSourceRepository(services, input.source, input.repository)
        const started = Date.now()
        const { manifest, digest } = await catalog.readManifest(input.source, input.id)
        const { assertions: found, ...kept } = await runVerificationChecks(
          input,
          manifest,
          { store, headersOf: catalog.headers() },
          context,
        )
        const assertions = failIfNoChecks(found)
        const failures = assertions.filter((one) => !one.ok).map((one) => `${one.name}: expected ${one.expected}, found ${one.actual}`)
        const seconds = (Date.now() - started) / 1000
        const proof: VerificationRecord = {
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
        const writeError = await recordVerification(catalog, proof)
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

  async function runVerificationChecks(
    input: VerifyPointInput,
    manifest: Manifest,
    { store, headersOf }: Pick<ArtifactSourceOptions, 'store' | 'headersOf'> & { store: Store },
    context: AttemptContext,
  ): Promise<Pick<VerificationResult, 'kept' | 'instance' | 'notes'> & { assertions: VerificationCheck[] }> {
    const { identityFile } = config.encryption
    const openDriver = () => services.repositoryDriver(input.source, context.host)
    if (input.depth === 'list' || input.depth === 'read')
      return {
        assertions: await runIntegrityChecks({ store, identityFile, headersOf, driver: openDriver }, context, manifest, input.depth),
      }
    const source = getSourceConfig(config, input.source)
    const driver = await openDriver()
    const root = services.scratchRoot(source)
    // Uses only the end of the run id, because a Unix socket path is limited to 107 bytes.
    const dirOf = (attempt: number) => join(root, `proof-${input.runId.slice(-12)}-${attempt}`)
    // Removes the directories of earlier attempts. A stale attempt that resumes then fails.
    for (let earlier = 1; earlier < context.attempt; earlier += 1) await driver.destroy({ dir: dirOf(earlier) })
    const dir = dirOf(context.attempt)
    await mkdir(dir, { recursive: true, mode: 0o755 })
    let keep = false
    try {
      const artifacts = createArtifactSource({ store, identityFile, headersOf, signal: context.signal })
      const restored = await driver.restore(context, manifest, artifacts, { dir }).catch(toFailedRestoreCheck)
      if ('refused' in restored) return { assertions: [restored.refused] }
      const { target, warnings: notes } = restored
      const named = source.verify.checks.map(withDefaultName)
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
function toFailedRestoreCheck(error: unknown): { refused: VerificationCheck } {
  if (!(error instanceof HoldfastError) || error.retryable) throw error
  if (!(error.details['isDataAtFault'] ?? error.code === 'PROCESS_FAILED')) throw error
  return { refused: { name: 'restore', ok: false, expected: 'everything comes back', actual: error.message } }
}

/** Derives a name from the values of an unnamed check. */
function withDefaultName<T extends { name?: string | undefined }>(assertion: T): T & { name: string } {
  const { name, ...definition } = assertion
  const words = Object.values(definition).map((word) => (typeof word === 'string' ? word : JSON.stringify(word)))
  return { ...assertion, name: name ?? words.join(' ') }
}
/** The activities that select, retrieve and verify recovery points. */
export type VerifyActivities = ReturnType<typeof createVerifyActivities>
