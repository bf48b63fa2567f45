/** Whether somebody here can still decrypt an artifact: a look that stays short however large it is. */
import type { Artifact } from '../core/records.ts'
import { createArtifactSource, type ArtifactSourceOptions } from './read.ts'
import { readAndDiscardArtifact } from './read-back.ts'

/** Artifacts up to this size can be read completely within seconds. */
const DEFAULT_FULL_READ_BYTES = 64 * 1024 * 1024

export interface DecryptionCheckOptions extends ArtifactSourceOptions {
  /** Artifacts up to this stored size are read completely; 64 MiB by default. */
  wholeUpTo?: number
}

/**
 * Checks that the identity can decrypt an artifact. Reads only the beginning of a large artifact, so the check is always fast.
 *
 * @returns How much of the artifact was read.
 * @throws KEY_WRONG, KEY_MISSING, INTEGRITY or a store error.
 */
export async function checkDecryptable(
  artifact: Artifact,
  { wholeUpTo = DEFAULT_FULL_READ_BYTES, ...options }: DecryptionCheckOptions,
): Promise<'whole' | 'beginning'> {
  if (artifact.storedBytes <= wholeUpTo) {
    await readAndDiscardArtifact(options.store, artifact, options)
    return 'whole'
  }
  // The first chunk shows that the key is correct, and age has authenticated it. A verification checks the rest.
  const stream = await createArtifactSource(options).read(artifact)
  for await (const _ of stream) break
  return 'beginning'
}
