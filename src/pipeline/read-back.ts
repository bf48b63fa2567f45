/** Reads a stored artifact whole, as a restore would, into nothing: what a proof of depth `read` rests on. */
import type { Artifact } from '../core/records.ts'
import { pipeToCommands, type ArtifactSourceOptions } from './read.ts'

export interface ArtifactSizes {
  storedBytes: number
  plainBytes: number
}

/**
 * Downloads, decrypts and decompresses a whole artifact and discards the output, for a verification at depth `read`.
 *
 * @returns The stored and uncompressed sizes in bytes.
 * @throws INTEGRITY, KEY_WRONG, KEY_MISSING or a store error.
 */
export async function readAndDiscardArtifact(
  store: ArtifactSourceOptions['store'],
  artifact: Artifact,
  options: Omit<ArtifactSourceOptions, 'store'>,
): Promise<ArtifactSizes> {
  const printed = await pipeToCommands({ ...options, store }, artifact, [{ program: 'wc', args: ['-c'] }])
  return { storedBytes: artifact.storedBytes, plainBytes: Number(printed) }
}
