/** Moves the data of old recovery points to another storage class. Manifests and other metadata are not moved. */
import type { Catalog } from '../../src/repository/catalog/catalog.ts'
import { mapConcurrently } from '../../src/util/concurrency/parallel.ts'
import { dataPrefix, listOwnObjects } from '../../src/repository/catalog/layout.ts'
import { listOwnEncryptedArtifacts } from '../../src/repository/catalog/annotations.ts'
import type { Config } from '../../src/config/schema.ts'
import type { TransitionSummary } from '../../src/contract/results.ts'
import { hasErrorCode } from '../../src/core/errors.ts'
import type { Artifact, Manifest } from '../../src/core/records/schemas.ts'
import { isArchiveClass, type Transition, type TransitionPlan } from '../../src/core/retention/storage-classes.ts'
import { readAgeHeader } from '../../src/repository/stream/key-rotation.ts'
import { requireStoredObject } from '../../src/repository/stream/download.ts'
import type { Store } from '../../src/repository/stores/store.ts'
import { withProgress, type AttemptContext } from '../runtime/heartbeat-context.ts'
import { openSourceRepository, requireSameRepository, type Services } from '../runtime/services.ts'

type MovePointsInput = {
  source: string
  repository?: string
  ownRepository?: string
  transitions: TransitionPlan['transitions']
}

/** Returns the storage class transitions of a repository. Only S3 repositories have any. */
export function getTransitions({ repositories }: Config, repository: string): readonly Transition[] {
  const configured = repositories[repository]
  return configured && 'transitions' in configured ? (configured.transitions ?? []) : []
}

/** Creates the activity that moves recovery points between storage classes. */
export function createStorageClassActivities(services: Services) {
  return {
    /**
     * Moves the listed recovery points to their target storage classes. Idempotent: objects that are already in the
     * target class are skipped.
     */
    async movePoints({ source, repository, ownRepository, transitions }: MovePointsInput): Promise<TransitionSummary> {
      return withProgress(async (context) => {
        requireSameRepository(services.config, { source, ownRepository })
        const { store, catalog } = await openSourceRepository(services, source, repository)
        const moved: TransitionSummary = { objects: 0, bytes: 0, locked: 0 }
        // The bases of recovery points that were planned for an archive class, but have objects that could not be
        // moved.
        const stillNeeded = new Set<string>()
        for (const { id, storageClass } of transitions) {
          if (isArchiveClass(storageClass) && stillNeeded.has(id)) continue
          await context.requireCurrent()
          const manifest = await catalog.findManifest(source, id)
          if (manifest && isArchiveClass(storageClass)) await saveEncryptionHeaders(store, catalog, manifest, context)
          const artifactsByKey = new Map(manifest?.artifacts.map((artifact) => [artifact.key, artifact]))
          // Objects in a different archive class cannot be moved. Objects that are already in the target class are
          // included, because an earlier move may have left an old version.
          const objects = await listOwnObjects(store, dataPrefix(source, id))
          const movable = objects.filter(
            (object) => !isArchiveClass(object.storageClass) || object.storageClass === storageClass,
          )
          const countUnmoved = () => moved.locked + (moved.mismatched?.objects ?? 0)
          const unmovedBefore = countUnmoved()
          await mapConcurrently(movable, async ({ key, size }) => {
            context.signal.throwIfAborted()
            // Damage to the chunk index needs no attention, because no restore reads it.
            const problem =
              key === manifest?.chunkIndex?.key
                ? undefined
                : await findObjectProblem(store, key, artifactsByKey.get(key))
            if (problem !== undefined) {
              moved.mismatched = {
                objects: (moved.mismatched?.objects ?? 0) + 1,
                first: moved.mismatched?.first ?? problem,
              }
              return
            }
            const outcome = await store.classes?.moveTo(key, storageClass, context.signal)
            if (outcome === 'locked') moved.locked += 1
            if (outcome !== 'moved') return
            moved.objects += 1
            moved.bytes += size
            context.onProgress({ phase: `${id} to ${storageClass}`, bytes: moved.bytes, parts: moved.objects })
          })
          if (countUnmoved() > unmovedBefore) for (const parent of manifest?.parents ?? []) stillNeeded.add(parent)
        }
        return moved
      })
    },
  }
}

/**
 * Checks a stored object against its manifest entry. Returns a description of the problem, or undefined if the object
 * matches.
 *
 * Call this before changing the storage class. S3 rewrites the object with a new checksum then, which would hide any
 * damage.
 */
async function findObjectProblem(
  store: Store,
  key: string,
  artifact: Artifact | undefined,
): Promise<string | undefined> {
  if (!artifact) return `the manifest of its recovery point does not list ${key}`
  try {
    await requireStoredObject(store, artifact)
    return undefined
  } catch (error) {
    if (!hasErrorCode(error, 'INTEGRITY')) throw error
    return error.message
  }
}

/**
 * Saves a copy of the age encryption headers of a recovery point before its objects move to an archive class such as
 * Glacier. A later key rotation can then use the copy instead of retrieving the objects.
 *
 * Does nothing if a key rotation record already holds the headers, or if a header cannot be read.
 */
async function saveEncryptionHeaders(
  store: Store,
  catalog: Catalog,
  manifest: Manifest,
  { workflowId, runId }: AttemptContext,
): Promise<void> {
  const { source, id, encryption } = manifest
  const own = listOwnEncryptedArtifacts(manifest)
  if (own.length === 0 || (await catalog.listKeyRotations(source, id)).length > 0) return
  try {
    const headers = await mapConcurrently(own, async ({ key }) => ({
      key,
      header: (await readAgeHeader(store, key)).toString(),
    }))
    const rotation = { format: 'holdfast/v1', type: 'keys', source, id, at: new Date().toISOString(), headers } as const
    await catalog.addKeyRotation({ ...rotation, recipients: encryption.recipients, workflowId, runId })
  } catch (error) {
    if (!hasErrorCode(error, 'INTEGRITY', 'NOT_FOUND', 'POINT_ARCHIVED')) throw error
  }
}
