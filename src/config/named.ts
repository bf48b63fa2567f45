/** Lookups in the configuration: entries by name, and the repositories and WAL archives that belong to a source. */
import { HoldfastError } from '../core/errors.ts'
import type { Config, SourceConfig } from './schema.ts'

/**
 * Returns the entry with this name from a section of the configuration.
 *
 * @param what - The noun for the error message, such as `source` or `set`.
 * @throws NOT_FOUND if the section has no such entry.
 */
export function getConfigEntry<T>(what: string, all: Readonly<Record<string, T>>, name: string): T {
  const found = Object.hasOwn(all, name) ? all[name] : undefined
  if (found !== undefined) return found
  throw new HoldfastError('NOT_FOUND', `There is no ${what} "${name}"; the configuration has ${Object.keys(all).join(', ') || 'none'}`, {
    object: name,
  })
}

/**
 * Returns the configuration of a source.
 *
 * @throws NOT_FOUND if no source has this name.
 */
export const getSourceConfig = ({ sources }: Pick<Config, 'sources'>, name: string): SourceConfig => getConfigEntry('source', sources, name)
