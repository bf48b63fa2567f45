/** Schemas of `sources`, whose entries are defined by the drivers, and of `sets`, which group sources. */
import { z } from 'zod'
import { DRIVERS, getFormat } from '../../drivers/registry.ts'
import { name } from '../../util/settings/values.ts'
import { withKind } from '../../util/settings/setting-kinds.ts'

type SourceShape = (typeof DRIVERS)[keyof typeof DRIVERS]['config']
const shapes = Object.values(DRIVERS).map(({ config }) => config) as unknown as readonly [SourceShape, ...SourceShape[]]

export const sourceSchema = z.discriminatedUnion('driver', shapes)
/** An entry of `sources`, distinguished by `driver`. */
export type SourceConfig = z.infer<typeof sourceSchema>
/** A source on a PostgreSQL server, which may belong to a failover group. */
export type PostgresSourceConfig = Extract<SourceConfig, { driver: `postgres-${string}` }>
/** A source that backs up a whole PostgreSQL cluster with its WAL. */
type ClusterSourceConfig = Extract<SourceConfig, { driver: 'postgres-physical' }>
/** True if the source backs up a whole PostgreSQL cluster with its WAL. */
export const isCluster = (source: SourceConfig): source is ClusterSourceConfig => getFormat(source) === 'cluster'
/** True if the source dumps one PostgreSQL database. */
export const isDump = (source: SourceConfig): source is Extract<SourceConfig, { driver: 'postgres-logical' }> =>
  getFormat(source) === 'dump'
/** True if the source is on a PostgreSQL server. */
export const isPostgres = (source: SourceConfig): source is PostgresSourceConfig => isDump(source) || isCluster(source)
/** True if the source is a folder. */
export const isFolder = (source: SourceConfig): source is Extract<SourceConfig, { driver: 'files' }> =>
  getFormat(source) === 'tree'
export { logicalSource, type LogicalSourceConfig } from '../../postgres/dump-config.ts'
export { physicalSource, type PhysicalSourceConfig, usesPgbackrest } from '../../drivers/postgres-physical/config.ts'

const member = z.union([
  name,
  z.strictObject({
    name,
    required: z.boolean().default(true).describe('if false, the set is complete even if this source fails'),
    after: z.array(name).default([]).describe('sources to restore first'),
  }),
])

const operand = z.strictObject({
  source: name,
  item: z.string().describe('a table, or another item that `holdfast point show` lists, like "stream EVENTS"'),
  metric: z
    .string()
    .default('rows')
    .describe('number to compare: rows of a table, or for example messages of a stream'),
})

const setCheck = z.strictObject({
  name: z.string().describe('name of the check in reports'),
  left: operand,
  operator: z.enum(['=', '<=', '>=']),
  right: operand,
})

/** An entry of `sets`: sources that are backed up together and restored in dependency order. */
export const setSchema = z.strictObject({
  sources: z.array(member).min(1),
  order: z
    .enum(['dependency', 'listed'])
    .default('dependency')
    .describe('restore order: dependency follows `after`; listed restores the sources sequentially'),
  parallel: z.number().int().min(1).max(16).default(2).describe('maximum number of concurrent backups'),
  checks: withKind('verbatim', z.array(setCheck))
    .default([])
    .describe('comparisons between two sources, like the events in a table and the messages of a stream'),
  schedule: z
    .strictObject({
      calendar: z.string().describe('days and time, like "daily 02:00"'),
      timezone: z.string().default('UTC'),
    })
    .optional(),
})
