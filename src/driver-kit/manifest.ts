/** Helpers for drivers that read a recovery point: its parts and its inventory totals. */
import { buffer } from 'node:stream/consumers'
import { errors } from '../core/errors.ts'
import type { Artifact, Inventory, Manifest } from '../core/records/schemas.ts'
import type { ArtifactSource } from '../repository/stream/artifact-source.ts'

/**
 * Returns the artifact with this part name.
 *
 * @throws INTEGRITY if the manifest has no such part.
 */
export function requireManifestPart(manifest: Manifest, part: string): Artifact {
  const found = manifest.artifacts.find((artifact) => artifact.part === part)
  const object = `${manifest.source}/${manifest.id}`
  if (!found) throw errors.integrity(`${object} has no part ${part}`, { object })
  return found
}

/**
 * Returns the first artifact with this role.
 *
 * @throws INTEGRITY if the manifest has none.
 */
export function requireArtifactByRole(manifest: Manifest, role: string): Artifact {
  const found = manifest.artifacts.find((artifact) => artifact.role === role)
  const object = `${manifest.source}/${manifest.id}`
  if (!found) throw errors.integrity(`the manifest of ${object} lists no ${role}`, { object })
  return found
}

/**
 * Reads a whole part into memory as UTF-8 text.
 *
 * @throws INTEGRITY if the part is missing or corrupt.
 */
export async function readPart(manifest: Manifest, source: ArtifactSource, part: string): Promise<string> {
  return (await buffer(await source.read(requireManifestPart(manifest, part)))).toString('utf8')
}

/**
 * Sums a numeric field over a backup's inventory, which maps each backed-up item, such as a table, to its statistics.
 *
 * @param prefix - Only items whose name starts with this prefix are counted.
 * @param facts - Names of the field to sum, in order of preference. An item that has none of these fields counts as 0.
 */
export function sumFacts(inventory: Inventory, prefix: string, ...facts: string[]): number {
  return Object.entries(inventory)
    .filter(([name]) => name.startsWith(prefix))
    .reduce(
      (sum, [, entry]) => sum + Number(facts.map((fact) => entry[fact]).find((value) => value !== undefined) ?? 0),
      0,
    )
}
