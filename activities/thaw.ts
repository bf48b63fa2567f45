/** Retrieves recovery points from archive storage classes such as Glacier, and determines which of them are readable. */
import { mapConcurrently } from '../src/catalog/concurrent.ts'
import { HoldfastError } from '../src/core/errors.ts'
import { parseDurationSeconds } from '../src/core/duration.ts'
import { retrievalSchema } from '../src/config/schema/transitions.ts'
import { withProgress } from './context.ts'
import { openSourceRepository, resolveRepositoryName, type Services } from './services.ts'

/** The progress of retrieving one recovery point. */
export interface RetrievalStatus {
  /** Number of its objects in an archive storage class. */
  archived: number
  /** Number of those objects that are not readable yet. */
  left: number
  tier: string
  /** Seconds to wait before polling again. */
  lookSeconds: number
}

interface RetrievalTarget {
  source: string
  id: string
  repository?: string
}

/** Creates the activity that requests and polls a retrieval. */
export function createRetrievalActivities(services: Services) {
  const { config } = services
  const getRetrievalSettings = (repository: string) => {
    const found = config.repositories[repository]
    return retrievalSchema.unwrap().parse((found?.type === 's3' && found.retrieval) || {})
  }
  return {
    /**
     * Reports how much of a recovery point is readable. With `ask`, also requests the remaining objects. Idempotent.
     *
     * @throws INTEGRITY if an object is missing.
     */
    async thawPoint({ source, id, repository, ask }: RetrievalTarget & { ask: boolean }): Promise<RetrievalStatus> {
      return withProgress(async (context) => {
        const { tier, days, look: pollInterval } = getRetrievalSettings(resolveRepositoryName(config, source, repository))
        const { store, catalog } = await openSourceRepository(services, source, repository)
        const { manifest } = await catalog.readManifest(source, id)
        const states = await mapConcurrently(manifest.artifacts, async ({ key }) => {
          context.signal.throwIfAborted()
          const info = await store.head(key)
          if (!info) throw new HoldfastError('INTEGRITY', `${key} is missing from the repository`, { object: key })
          if (ask && info.thaw === 'none') await store.classes?.thaw(key, { tier, days })
          return info.thaw
        })
        const archived = states.filter((state) => state !== undefined)
        const left = archived.filter((state) => state !== 'readable').length
        return { archived: archived.length, left, tier, lookSeconds: parseDurationSeconds(pollInterval) }
      })
    },
  }
}
