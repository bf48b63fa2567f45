/** Repositories that do not answer: they hide nothing of the others, and what depends on them alone is unknown. */
import { listSourceRepositories } from '../config/copies.ts'
import type { Config } from '../config/schema.ts'
import { messageOf } from '../core/errors.ts'
import type { LogDrivers } from './log-gaps.ts'
import type { CatalogProvider } from './points.ts'

/** The error message of each unreachable repository, by name. */
export type UnreachableRepositories = ReadonlyMap<string, string>

/** Returns true if all repositories of the source are unreachable. */
export const isSourceUnknown = (config: Config, silent: UnreachableRepositories, source: string): boolean => {
  const own = config.sources[source]
  return own !== undefined && listSourceRepositories(own).every((name) => silent.has(name))
}

/**
 * Wraps the repositories so that an unreachable repository appears empty and is recorded in `silent`. The other repositories can then still
 * be reported.
 */
export function tolerateUnreachable(
  { catalog, repositoryDriver }: CatalogProvider & LogDrivers,
  silent: Map<string, string>,
): CatalogProvider & LogDrivers {
  return {
    repositoryDriver,
    async catalog(name) {
      const opened = catalog(name)
      const orEmpty = async <T>(read: (from: Awaited<typeof opened>) => Promise<T>, empty: T): Promise<T> => {
        try {
          return await read(await opened)
        } catch (error) {
          silent.set(name, messageOf(error))
          return empty
        }
      }
      return {
        ...(await opened.catch(() => undefined)),
        survey: (...asked) => orEmpty((from) => from.survey(...asked), { points: [], problems: [] }),
        proofsOf: (...asked) => orEmpty((from) => from.proofsOf(...asked), []),
      } as Awaited<typeof opened>
    },
  }
}
