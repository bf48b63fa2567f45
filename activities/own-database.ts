import type { Config } from '../src/config/schema.ts'
import { HoldfastError } from '../src/core/errors.ts'
import { getSourceConfig } from './services.ts'

/**
 * Refuses to restore in place the database of the Temporal server that runs Holdfast (`temporalPersistence`). That would roll back the
 * running workflow and all other recent workflow state. This also applies to the rollback of a failed migration.
 *
 * @throws SOURCE_UNFIT for such a source.
 */
export function refuseSelfRestore(config: Config, name: string): void {
  const source = getSourceConfig(config, name)
  if (!('temporalPersistence' in source) || !source.temporalPersistence) return
  throw new HoldfastError(
    'SOURCE_UNFIT',
    `Cannot restore ${name} in place: it is the database of the Temporal server that runs this restore (temporalPersistence)`,
    {
      object: name,
      next: `stop that Temporal server, then restore without it: holdfast restore ${name} --offline`,
    },
  )
}
