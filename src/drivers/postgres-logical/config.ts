/** Describes the postgres-logical driver to the registry. Its schema is in src/postgres, with the code that others use. */
import { describeDriver } from '../../driver-kit/description.ts'
import { getPostgresTraits } from '../../postgres/config.ts'
import { logicalSource } from '../../postgres/dump-config.ts'

/** The entry of this driver in the registry. */
export const logical = describeDriver(logicalSource, 'dump', (source) => ({
  ...getPostgresTraits(source),
  canRevertColumns: true,
  canUseServerWal: true,
  walSource: source.walSource,
}))
