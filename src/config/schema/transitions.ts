/** Schemas of `repositories`, including their storage class transitions, and of `archives`. */
import { z } from 'zod'
import { POINT_KINDS } from '../../core/ids.ts'
import { STORAGE_CLASSES } from '../../core/storage-classes.ts'
import { duration } from './values.ts'

export const transitionsSchema = z
  .array(
    z.strictObject({
      after: duration.describe('age of the backups to move, like 30d'),
      storageClass: z.enum(STORAGE_CLASSES),
      kinds: z.array(z.enum(POINT_KINDS)).min(1).optional().describe('move only these kinds of backups'),
    }),
  )
  .optional()
  .describe('move old backups to cheaper storage classes')

/** Settings for retrieving recovery points from an archive storage class. */
export const retrievalSchema = z
  .strictObject({
    tier: z.enum(['Expedited', 'Standard', 'Bulk']).default('Standard').describe('speed and price of the retrieval'),
    days: z.number().int().min(1).max(365).default(7).describe('how many days retrieved data can be read'),
    look: duration.default('15m').describe('how often to check whether the data is ready'),
  })
  .optional()
  .describe('how to retrieve backups from GLACIER and DEEP_ARCHIVE')
