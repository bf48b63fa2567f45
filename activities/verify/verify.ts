/** Verifies a recovery point by checking its objects or by restoring and comparing it, and records the result. */
import { mkdir, rm } from 'node:fs/promises'
import { hostname } from 'node:os'
import { basename, join } from 'node:path'
import type { VerificationResult } from '../../src/contract/results.ts'
import { HoldfastError } from '../../src/core/errors.ts'
import type { Manifest, VerificationCheck, VerificationDepth, VerificationRecord } from '../../src/core/records.ts'
import type { Source } from '../../src/drivers/source.ts'
import type { DriverContext } from '../../src/core/progress.ts'
import { type ArtifactSourceOptions, createArtifactSource, readAndDiscardArtifact } from '../../src/repository/stream/artifact-source.ts'
import type { RotatedHeaderLookup } from '../../src/repository/stream/rotated-header.ts'
import type { Store } from '../../src/repository/stores/store.ts'
import { withProgress, type AttemptContext } from '../runtime/context.ts'
import { createPointSelectionActivities } from '../restore/select-point.ts'
import { recordVerification } from './record-result.ts'
import { openSourceRepository, type Services, getSourceConfig } from '../runtime/services.ts'
import { createRetrievalActivities } from '../restore/retrieve.ts'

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
    async verifyPoint(input: VerifyPointInput): Promise<VerificationResult> {
      return withProgress(async (context) => {
        const { store, catalog } = await openSourceRepository(services, input.source, input.repository)
        const started = Date.now()
        const { manifest, digest } = await catalog.readManifest(input.source, input.id)
        const { checks: found, ...kept } = await runVerificationChecks(input, manifest, { store, headersOf: catalog.headers() }, context)
        const checks = failIfNoChecks(found)
        const failures = checks.filter((one) => !one.ok).map((one) => `${one.name}: expected ${one.expected}, found ${one.actual}`)
        const seconds = (Date.now() - started) / 1000
        const verification: VerificationRecord = {
          format: 'holdfast/v1',
          type: 'verification',
          source: input.source,
          id: input.id,
          depth: input.depth,
          ok: failures.length === 0,
          startedAt: new Date(started).toISOString(),
          completedAt: new Date().toISOString(),
          seconds,
          where: hostname(),
          manifestDigest: digest,
          checks,
          workflowId: input.workflowId,
          runId: input.runId,
        }
        await context.requireCurrent()
        const writeError = await recordVerification(catalog, verification)
        return {
          ok: verification.ok,
          source: input.source,
          id: input.id,
          depth: input.depth,
          seconds,
          checks: checks.length,
          passed: checks.length - failures.length,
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
  ): Promise<Pick<VerificationResult, 'kept' | 'instance' | 'notes'> & { checks: VerificationCheck[] }> {
    const { identityFile } = config.encryption
    const openDriver = () => services.repositoryDriver(input.source, context.host)
    if (input.depth === 'list' || input.depth === 'read')
      return {
        checks: await runIntegrityChecks({ store, identityFile, headersOf, driver: openDriver }, context, manifest, input.depth),
      }
    const source = getSourceConfig(config, input.source)
    const driver = await openDriver()
    const root = services.scratchRoot(source)
    // Uses only the end of the run id, because a Unix socket path is limited to 107 bytes.
    const dirOf = (attempt: number) => join(root, `verify-${input.runId.slice(-12)}-${attempt}`)
    // Removes the directories of earlier attempts. A stale attempt that resumes then fails.
    for (let earlier = 1; earlier < context.attempt; earlier += 1) await driver.destroy({ dir: dirOf(earlier) })
    const dir = dirOf(context.attempt)
    await mkdir(dir, { recursive: true, mode: 0o755 })
    let keep = false
    try {
      const artifacts = createArtifactSource({ store, identityFile, headersOf, signal: context.signal })
      const restored = await driver.restore(context, manifest, artifacts, { dir }).catch(toFailedRestoreCheck)
      if ('refused' in restored) return { checks: [restored.refused] }
      const { target, warnings: notes } = restored
      const named = source.verify.checks.map(withDefaultName)
      const checks = await driver.verify(context, manifest, target, { depth: input.depth, checks: named })
      keep = input.keep
      return { checks, ...(notes && { notes }), ...(keep && { kept: target.connection, instance: basename(dir) }) }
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
function withDefaultName<T extends { name?: string | undefined }>(check: T): T & { name: string } {
  const { name, ...definition } = check
  const words = Object.values(definition).map((word) => (typeof word === 'string' ? word : JSON.stringify(word)))
  return { ...check, name: name ?? words.join(' ') }
}
/** The activities that select, retrieve and verify recovery points. */
export type VerifyActivities = ReturnType<typeof createVerifyActivities>

export interface IntegrityCheckOptions {
  store: Store
  identityFile: string | undefined
  headersOf?: RotatedHeaderLookup | undefined
  /** Called only for recovery points that reference an engine's own repository. */
  driver(): Promise<Pick<Source, 'kind' | 'externalRepository'>>
}

/**
 * Verifies a recovery point without restoring it. Depth `list` checks sizes and checksums; depth `read` also reads all data. Damaged and
 * missing objects are returned as failed checks.
 */
async function runIntegrityChecks(
  options: IntegrityCheckOptions,
  context: DriverContext,
  manifest: Manifest,
  depth: 'list' | 'read',
): Promise<VerificationCheck[]> {
  const listed = await checkObjectMetadata(options.store, manifest)
  const read = depth === 'read' ? await checkObjectContents(options, manifest, context) : []
  return [...listed, ...(manifest.reference ? await checkEngineRepository(options, context, manifest, depth) : []), ...read]
}

/** Replaces an empty list of checks with a failed check, because a verification without checks must not pass. */
function failIfNoChecks(checks: VerificationCheck[]): VerificationCheck[] {
  if (checks.length > 0) return checks
  return [
    { name: 'something to check', ok: false, expected: 'at least one check', actual: 'none: it has neither artifacts nor a reference' },
  ]
}

async function checkEngineRepository(
  options: IntegrityCheckOptions,
  context: DriverContext,
  manifest: Manifest,
  depth: 'list' | 'read',
): Promise<VerificationCheck[]> {
  const { kind, externalRepository } = await options.driver()
  if (!externalRepository) return [unsupportedCheck(kind)]
  const listed = await externalRepository.check(context, manifest)
  // Skips the expensive read if the listing has already failed.
  if (depth === 'list' || listed.some(({ ok }) => !ok)) return listed
  context.onProgress({ phase: 'read the repository' })
  const { ok, problems } = await externalRepository.verify(context, manifest)
  const actual = ok ? 'no problems' : problems.slice(0, MAX_PROBLEMS_LISTED).join('; ') || 'not reported as ok'
  return [...listed, { name: 'engine repository', ok, expected: 'no problems', actual }]
}
/** Maximum number of problems in the result. A lost disk can cause thousands. */
const MAX_PROBLEMS_LISTED = 20

function unsupportedCheck(kind: string): VerificationCheck {
  return { name: 'engine', ok: false, expected: 'the state of the referenced backup', actual: `the driver ${kind} cannot check it` }
}

async function checkObjectMetadata(store: Store, manifest: Manifest): Promise<VerificationCheck[]> {
  const checks: VerificationCheck[] = []
  for (const artifact of manifest.artifacts) {
    const found = await store.head(artifact.key)
    const expected = `${artifact.storedBytes} bytes, crc32 ${artifact.storeChecksum?.value ?? 'not kept'}`
    const sameSum = !found?.crc32 || !artifact.storeChecksum || found.crc32 === artifact.storeChecksum.value
    checks.push({
      name: `object ${artifact.part}`,
      ok: found?.size === artifact.storedBytes && sameSum,
      expected,
      actual: found ? `${found.size} bytes, crc32 ${found.crc32 ?? 'not kept'}` : 'absent',
    })
  }
  return checks
}

async function checkObjectContents(
  { store, identityFile, headersOf }: IntegrityCheckOptions,
  manifest: Manifest,
  { signal }: DriverContext,
): Promise<VerificationCheck[]> {
  const checks: VerificationCheck[] = []
  for (const artifact of manifest.artifacts) {
    try {
      await readAndDiscardArtifact(store, artifact, { identityFile, headersOf, signal })
      checks.push({ name: `read ${artifact.part}`, ok: true, expected: artifact.blake3, actual: artifact.blake3 })
    } catch (error) {
      if (!(error instanceof HoldfastError) || !['INTEGRITY', 'NOT_FOUND'].includes(error.code)) throw error
      checks.push({ name: `read ${artifact.part}`, ok: false, expected: artifact.blake3, actual: error.message })
    }
  }
  return checks
}
