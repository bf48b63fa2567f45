/** Activities that check that old recovery points can still be decrypted, and rotate their keys to the current recipients. */
import type { KeyCheck, DecryptionCheck } from '../src/contract/results.ts'
import { HoldfastError } from '../src/core/errors.ts'
import { findArchiveClass } from '../src/core/transitions.ts'
import { checkDecryptable } from '../src/pipeline/open-artifact.ts'
import { type AttemptContext, withProgress } from './context.ts'
import { createKeyRotationActivities, listOwnAndReplicaRepositories } from './rotate-keys.ts'
import { openSourceRepository, type Services } from './services.ts'

/** Creates the activities that check and rotate encryption keys. */
export function createKeyActivities(services: Services) {
  const { config } = services
  const { identityFile } = config.encryption

  return {
    ...createKeyRotationActivities(services),

    /**
     * Decrypts the smallest encrypted artifact of the oldest readable recovery point in each repository.
     *
     * @throws KEY_WRONG, KEY_MISSING or INTEGRITY if it cannot be decrypted.
     */
    async checkKeys({ source }: { source: string }): Promise<KeyCheck> {
      return withProgress(async (context) => {
        const own = await openOldest(context, source, undefined)
        const copies: NonNullable<KeyCheck['copies']> = []
        for (const repository of listOwnAndReplicaRepositories(config, source))
          if (repository !== undefined) copies.push({ repository, ...(await openOldest(context, source, repository)) })
        return { source, ...own, ...(copies.length > 0 && { copies }) }
      })
    },
  }

  async function openOldest(context: AttemptContext, source: string, repository: string | undefined): Promise<DecryptionCheck> {
    const { store, catalog } = await openSourceRepository(services, source, repository)
    const points = await catalog.listPoints(source)
    const readable = points.filter((point) => findArchiveClass(point, points) === undefined)
    const archived = points.length - readable.length
    const skipped = archived > 0 ? { archived } : {}
    for (const { id } of readable) {
      const { manifest } = await catalog.readManifest(source, id)
      const encrypted = manifest.artifacts.filter(({ encryption }) => encryption === 'age')
      const [smallest] = encrypted.sort((a, b) => a.storedBytes - b.storedBytes)
      if (!smallest) continue
      context.onProgress({ phase: `open ${smallest.key}` })
      const options = { store, identityFile, headersOf: catalog.headers(), signal: context.signal }
      const looked = await checkDecryptable(smallest, options).catch((error: unknown) => {
        throw repository === undefined ? error : addReplicaHint(source, repository, error)
      })
      return { point: id, part: smallest.part, looked, ...skipped }
    }
    return skipped
  }
}
/** The activities that check and rotate encryption keys. */
export type KeyActivities = ReturnType<typeof createKeyActivities>

/**
 * Adds a hint to KEY_WRONG in a replica: a rotation writes its key notes to the source's own repository, so they must be replicated too.
 */
function addReplicaHint(source: string, repository: string, error: unknown): unknown {
  if (!(error instanceof HoldfastError) || error.code !== 'KEY_WRONG') return error
  return new HoldfastError('KEY_WRONG', `${error.message} in ${repository}`, {
    ...(error.object !== undefined && { object: error.object }),
    next: `put the earlier identity into encryption.identityFile, then run: holdfast rotate-keys ${source} && holdfast copy ${source} --to ${repository}`,
    cause: error,
  })
}
