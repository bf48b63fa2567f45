/** Schemas of `repositories` and `archives`. The settings of each type of repository are in its folder in stores/. */
import { z } from 'zod'
import { duration, name } from '../util/settings/values.ts'

export { repositoryId, STORE_INDEPENDENT_SETTINGS } from './stores/description.ts'
export { type RepositoryConfig, repositorySchema } from './stores/registry.ts'

/** An entry of `archives`: storage for the WAL segments that a database uploads with `holdfast wal push`. */
export const archiveSchema = z.strictObject({
  repository: name.describe('repository that stores the WAL segments'),
  keepWithin: duration
    .optional()
    .describe(
      'how long to keep WAL segments; by default forever. Segments that a recovery point needs are kept longer',
    ),
  // In the WAL benchmark, level 3 is slower than level 1, and compresses no better.
  compressionLevel: z.number().int().min(1).max(19).default(1).describe('zstd compression level'),
})
