import { HoldfastError } from '../src/core/errors.ts'
import type { VerificationCheck, Manifest } from '../src/core/records.ts'
import type { DriverContext, SourceDriver } from '../src/drivers/driver.ts'
import { readAndDiscardArtifact } from '../src/pipeline/read-back.ts'
import type { RotatedHeaderLookup } from '../src/pipeline/under-header.ts'
import type { Store } from '../src/storage/store.ts'

export interface IntegrityCheckOptions {
  store: Store
  identityFile: string | undefined
  headersOf?: RotatedHeaderLookup | undefined
  /** Called only for recovery points that reference an engine's own repository. */
  driver(): Promise<Pick<SourceDriver, 'kind' | 'listReference' | 'verifyRepository'>>
}

/**
 * Verifies a recovery point without restoring it. Depth `list` checks sizes and checksums; depth `read` also reads all data. Damaged and
 * missing objects are returned as failed checks.
 */
export async function runIntegrityChecks(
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
export function failIfNoChecks(assertions: VerificationCheck[]): VerificationCheck[] {
  if (assertions.length > 0) return assertions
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
  const driver = await options.driver()
  const listed = driver.listReference ? await driver.listReference(manifest) : [unsupportedCheck(driver.kind)]
  // Skips the expensive read if the listing has already failed.
  if (depth === 'list' || listed.some(({ ok }) => !ok)) return listed
  if (!driver.verifyRepository) return [...listed, unsupportedCheck(driver.kind)]
  context.onProgress({ phase: 'read the repository' })
  const { ok, problems } = await driver.verifyRepository(context, manifest)
  const actual = ok ? 'no problems' : problems.slice(0, MAX_PROBLEMS_LISTED).join('; ') || 'not reported as ok'
  return [...listed, { name: 'engine repository', ok, expected: 'no problems', actual }]
}
/** Maximum number of problems in the result. A lost disk can cause thousands. */
const MAX_PROBLEMS_LISTED = 20

function unsupportedCheck(kind: string): VerificationCheck {
  return { name: 'engine', ok: false, expected: 'the state of the referenced backup', actual: `the driver ${kind} cannot check it` }
}

async function checkObjectMetadata(store: Store, manifest: Manifest): Promise<VerificationCheck[]> {
  const assertions: VerificationCheck[] = []
  for (const artifact of manifest.artifacts) {
    const found = await store.head(artifact.key)
    const expected = `${artifact.storedBytes} bytes, crc32 ${artifact.storeChecksum?.value ?? 'not kept'}`
    const sameSum = !found?.crc32 || !artifact.storeChecksum || found.crc32 === artifact.storeChecksum.value
    assertions.push({
      name: `object ${artifact.part}`,
      ok: found?.size === artifact.storedBytes && sameSum,
      expected,
      actual: found ? `${found.size} bytes, crc32 ${found.crc32 ?? 'not kept'}` : 'absent',
    })
  }
  return assertions
}

async function checkObjectContents(
  { store, identityFile, headersOf }: IntegrityCheckOptions,
  manifest: Manifest,
  { signal }: DriverContext,
): Promise<VerificationCheck[]> {
  const assertions: VerificationCheck[] = []
  for (const artifact of manifest.artifacts) {
    try {
      await readAndDiscardArtifact(store, artifact, { identityFile, headersOf, signal })
      assertions.push({ name: `read ${artifact.part}`, ok: true, expected: artifact.blake3, actual: artifact.blake3 })
    } catch (error) {
      if (!(error instanceof HoldfastError) || !['INTEGRITY', 'NOT_FOUND'].includes(error.code)) throw error
      assertions.push({ name: `read ${artifact.part}`, ok: false, expected: artifact.blake3, actual: error.message })
    }
  }
  return assertions
}
