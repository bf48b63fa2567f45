import { HoldfastError } from '../../core/errors.ts'
import type { VerificationCheck, Manifest } from '../../core/records.ts'
import { getBackupReference } from './bases.ts'
import type { PhysicalEngine } from './engine.ts'

const LISTED = 'listed'
const ABSENT = 'absent'

/**
 * Checks that pgBackRest still lists the backup and its dependencies, and that its manifest has the recorded digest. Implements the
 * verification depth `list`, which reads no data files.
 */
export async function checkBackupListed(engine: PhysicalEngine, manifest: Manifest): Promise<VerificationCheck[]> {
  const { label, needs, manifestDigest } = getBackupReference(manifest)
  const { backups } = await engine.info()
  const has = (wanted: string) => backups.some((backup) => backup.label === wanted)
  const listed = [label, ...needs].map((wanted) => equalityCheck(`backup ${wanted}`, LISTED, has(wanted) ? LISTED : ABSENT))
  return [
    ...listed,
    equalityCheck(`engine manifest ${label}`, manifestDigest, has(label) ? await readManifestDigest(engine, label) : ABSENT),
  ]
}

function equalityCheck(name: string, expected: string, actual: string): VerificationCheck {
  return { name, ok: expected === actual, expected, actual }
}

/** A missing manifest fails the check. Other errors, such as an unreachable repository, are thrown so that the activity is retried. */
async function readManifestDigest(engine: PhysicalEngine, label: string): Promise<string> {
  try {
    return await engine.manifestDigest(label)
  } catch (error) {
    if (error instanceof HoldfastError && error.code === 'NOT_FOUND') return ABSENT
    throw error
  }
}
