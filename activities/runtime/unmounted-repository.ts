/** Tells an empty repository from one whose disk is not mounted. Both list nothing. */
import { withRepositoryTimeout } from '../../src/config/select-readable-replica.ts'
import { HoldfastError } from '../../src/core/errors.ts'
import { isOutageError } from '../../src/core/outage-causes.ts'
import { getCapabilities } from '../../src/repository/stores/registry.ts'
import type { Services } from './services.ts'

/**
 * Returns the error of a repository on a disk that is not mounted, or undefined for any other repository. Never throws.
 *
 * @param repository - Defaults to the own repository of `source`.
 */
export async function findMountError(
  services: Services,
  { source, repository }: { source: string; repository?: string },
): Promise<HoldfastError | undefined> {
  const name = repository ?? services.config.sources[source]?.repository ?? ''
  const checkId = async () => {
    const settings = services.config.repositories[name]
    if (settings && !getCapabilities(settings).isObjectStorage) await (await services.store(name)).checkId?.()
  }
  return withRepositoryTimeout(checkId(), name).then(
    () => undefined,
    (error: unknown) => (error instanceof HoldfastError && isOutageError(error) ? error : undefined),
  )
}
