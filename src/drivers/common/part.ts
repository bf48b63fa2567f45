/** Helpers for drivers that read a recovery point: its parts, its inventory totals, and the targets that it supports. */
import { HoldfastError } from '../../core/errors.ts'
import type { Artifact, Manifest } from '../../core/records.ts'
import type { ArtifactSource } from '../driver.ts'

/**
 * Returns the artifact with this part name.
 *
 * @throws INTEGRITY if the manifest has no such part.
 */
export function requireManifestPart(manifest: Manifest, part: string): Artifact {
  const found = manifest.artifacts.find((artifact) => artifact.part === part)
  const object = `${manifest.source}/${manifest.id}`
  if (!found) throw new HoldfastError('INTEGRITY', `${object} has no part ${part}`, { object })
  return found
}

/**
 * Reads a whole part into memory as UTF-8 text.
 *
 * @throws INTEGRITY if the part is missing or corrupt.
 */
export async function readPart(manifest: Manifest, source: ArtifactSource, part: string): Promise<string> {
  const chunks: Buffer[] = []
  for await (const chunk of await source.read(requireManifestPart(manifest, part))) chunks.push(chunk as Buffer)
  return Buffer.concat(chunks).toString('utf8')
}
