/** Where log segments are archived that an engine ships by a command of its own: `holdfast wal-push`, `holdfast wal-fetch`. */
import { z } from 'zod'
import { duration, name } from './values.ts'

/** An entry of `archives`: storage for the log segments that an engine ships with `holdfast wal-push`. */
export const archiveSchema = z.strictObject({
  repository: name.describe('repository for its segments'),
  keep: duration.optional().describe('how long to keep segments. Those that a recovery point needs are kept longer. Default: for ever'),
  compressionLevel: z.number().int().min(1).max(19).default(3).describe('compression level of zstd'),
})
export type ArchiveConfig = z.infer<typeof archiveSchema>
