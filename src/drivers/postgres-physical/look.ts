import { HoldfastError } from '../../core/errors.ts'
import type { Assertion, Manifest } from '../../core/records.ts'
import { referenceOf } from './bases.ts'
import type { PhysicalEngine } from './engine.ts'

const LISTED = 'listed'
const ABSENT = 'absent'

/**
 * Checks that pgBackRest still lists the backup and its dependencies, and that its manifest has the recorded digest. Implements the
 * verification depth `list`, which reads no data files.
 */
export async function listReference(engine: PhysicalEngine, manifest: Manifest): Promise<Assertion[]> {
  const { label, needs, manifestDigest } = referenceOf(manifest)
  const { backups } = await engine.info()
  const has = (wanted: string) => backups.some((backup) => backup.label === wanted)
  const listed = [label, ...needs].map((wanted) => compare(`backup ${wanted}`, LISTED, has(wanted) ? LISTED : ABSENT))
  return [...listed, compare(`engine manifest ${label}`, manifestDigest, has(label) ? await digestOf(engine, label) : ABSENT)]
}

function compare(name: string, expected: string, actual: string): Assertion {
  return { name, ok: expected === actual, expected, actual }
}

/** A missing manifest fails the check. Other errors, such as an unreachable repository, are thrown so that the activity is retried. */
async function digestOf(engine: PhysicalEngine, label: string): Promise<string> {
  try {
    return await engine.manifestDigest(label)
  } catch (error) {
    if (error instanceof HoldfastError && error.code === 'NOT_FOUND') return ABSENT
    throw error
  }
}
