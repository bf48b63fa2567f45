/** Configuration schema of the postgres-basebackup driver. */
import { z } from 'zod'
import { buildSchedulesSchema } from '../../../config/schema/source-common.ts'
import { duration, name } from '../../../config/schema/values.ts'
import { postgresSourceFields } from '../../../postgres/config.ts'
import { clusterConfigFields } from '../config.ts'

/** Schema of a source with `driver: postgres-basebackup`. */
export const basebackupSource = z.strictObject({
  driver: z.literal('postgres-basebackup'),
  ...postgresSourceFields,
  schedules: buildSchedulesSchema('full', 'incremental', 'walSwitch'),
  wal: z
    .strictObject({
      archive: name.describe('name of the archive in archives, which the server fills with archive_command and holdfast wal-push'),
      earlier: z.array(name).default([]).describe('archives from before an upgrade of PostgreSQL'),
    })
    .describe('archive of the log'),
  pitrWindow: duration
    .default('7d')
    .describe('how far back any moment can be recovered, like 7d. Older log is deleted if the archive has keep'),
  startFast: z
    .boolean()
    .default(false)
    .describe('begin each backup with an immediate checkpoint: it starts sooner, but the server writes much at once'),
  compressionLevel: z.number().int().min(1).max(19).default(3).describe('compression level of zstd'),
  ...clusterConfigFields,
})
export type BasebackupConfig = z.infer<typeof basebackupSource>
