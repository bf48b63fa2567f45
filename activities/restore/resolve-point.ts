/** Resolves `latest`, `random` or an id to a recovery point and the repository to read it from. */
import { listSourceRepositories } from '../../src/config/lookup.ts'
import {
  type PointCriteria,
  type ResolvedPoint,
  chooseRecoveryPoint,
  locateRecoveryPoint,
} from '../../src/restore/choose-point.ts'
import type { RepositoryScope } from '../../src/restore/source-repositories.ts'
import { type Services, getSourceConfig, getSourceRepositories } from '../runtime/services.ts'
import { withRepositoryTimeout } from '../../src/config/select-readable-replica.ts'
import { amendError, hasErrorCode } from '../../src/core/errors.ts'
import { findMountError } from '../runtime/unmounted-repository.ts'

/** Describes the recovery point to select. */
export interface PointQuery extends PointCriteria, RepositoryScope {
  source: string
  recoveryPoint: string
  /** If true, the choice is for a restore. Otherwise `latest` is the newest recovery point, even if it has failed. */
  usable?: boolean
}

/** Creates the activities that select a recovery point and a fallback repository. */
export function createPointSelectionActivities(services: Services) {
  const { config } = services
  return {
    async resolvePoint(query: PointQuery): Promise<ResolvedPoint> {
      return (query.usable ? chooseRecoveryPoint : locateRecoveryPoint)(
        getSourceRepositories(services, query.source, query),
        query,
      ).catch(async (error: unknown) => {
        if (!hasErrorCode(error, 'NOT_FOUND')) throw error
        const unmounted = await findMountError(services, query)
        if (!unmounted) throw error
        const message = `${error.message}; the disk of its repository seems not to be mounted`
        throw amendError(error, { message, next: unmounted.next, details: { ...error.details, isOutage: true } })
      })
    },

    /**
     * Returns the next repository that has the recovery point and is not in `tried`. In `tried`, `''` stands for the
     * source's own repository.
     */
    async findNextReplica({
      source,
      id,
      tried,
    }: {
      source: string
      id: string
      tried: string[]
    }): Promise<{ repository?: string }> {
      const own = getSourceConfig(config, source).repository
      const untried = listSourceRepositories(getSourceConfig(config, source)).filter(
        (name) => !tried.includes(name) && !(name === own && tried.includes('')),
      )
      for (const repository of untried) {
        const has = async () => (await services.catalog(repository)).hasManifest(source, id)
        // Skips an unreachable replica. The workflow reports the original error.
        if (await withRepositoryTimeout(has(), repository).catch(() => false)) return { repository }
      }
      return {}
    },
  }
}
