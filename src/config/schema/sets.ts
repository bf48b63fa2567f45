/** Sources that are backed up together and restored in order. */
import { z } from 'zod'
import { name } from './values.ts'

const member = z.union([
  name,
  z.strictObject({
    name,
    required: z.boolean().default(true).describe('false: the set is complete even if this source fails'),
    after: z.array(name).default([]).describe('sources to restore first'),
  }),
])

const fact = z.strictObject({
  source: name,
  item: z.string().describe('a table, or another item that `holdfast show` lists, like "stream EVENTS"'),
  fact: z.string().default('rows').describe('number to compare: rows of a table, or for example messages of a stream'),
})

/** An entry of `sets`: sources that are backed up together and restored in dependency order. */
export const setSchema = z.strictObject({
  sources: z.array(member).min(1),
  order: z
    .enum(['dependency', 'listed'])
    .default('dependency')
    .describe('order of a restore: dependency follows `after`; listed restores one after the other'),
  parallel: z.number().int().min(1).max(16).default(2).describe('how many sources to back up at once'),
  checks: z
    .array(
      z.strictObject({
        name: z.string().describe('name of the check in reports'),
        left: fact,
        is: z.enum(['=', '<=', '>=']),
        right: fact,
      }),
    )
    .default([])
    .describe('comparisons between two sources, like the events in a table and the messages of a stream'),
  schedule: z
    .strictObject({ calendar: z.string().describe('days and time, like "daily 02:00"'), timezone: z.string().default('UTC') })
    .optional(),
})
export type SetConfig = z.infer<typeof setSchema>
