/** Completes a backup: publishes its manifest, and cleans up after its own and earlier attempts. */
import type { Manifest, PointSummary } from '../../core/records/schemas.ts'
import { listSourceObjects, type SourceObjects } from './layout.ts'
import { summarizeObjects } from './list.ts'
import { publishManifest, type PublishOptions } from './manifests.ts'
import type { CachingContext } from './memory-cache.ts'
import { ORPHAN_AGE_MS, sweepOrphans } from './orphans.ts'

/**
 * Publishes a manifest like `publishManifest`, and deletes the leftovers of failed attempts and backups. One listing of
 * the source, taken after the manifest was written, serves the second check of the artifacts, the cleanup and the
 * result.
 *
 * @returns The recovery points of the source, including the new one.
 */
export async function publishBackup(
  context: CachingContext,
  manifest: Manifest,
  options: PublishOptions,
): Promise<PointSummary[]> {
  const { source, id } = manifest
  let listing: Promise<SourceObjects> | undefined
  const list = () => (listing ??= listSourceObjects(context.store, source))
  const published = await publishManifest(context, manifest, { ...options, list })
  const olderThan = new Date(Date.now() - ORPHAN_AGE_MS)
  await sweepOrphans(context, source, { olderThan, inUse: [id], published: { ...published, ...(await list()) } })
  return (await summarizeObjects(context, await list(), published)).points
}
