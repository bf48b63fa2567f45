/** Schemas of `sources`, whose entries are defined by the drivers, and of `sets`, which group sources. */
import { z } from 'zod'
import { DRIVERS } from '../../drivers/registry.ts'

type SourceShape = (typeof DRIVERS)[keyof typeof DRIVERS]['config']
const shapes = Object.values(DRIVERS).map(({ config }) => config) as unknown as readonly [SourceShape, ...SourceShape[]]

export const sourceSchema = z.discriminatedUnion('driver', shapes)
/** An entry of `sources`, distinguished by `driver`. */
export type SourceConfig = z.infer<typeof sourceSchema>
/** A source on a PostgreSQL server, which may belong to a failover group. */
export type PostgresSourceConfig = Extract<SourceConfig, { driver: `postgres-${string}` }>
/** A source that backs up a whole PostgreSQL cluster with its WAL. */
export type ClusterSourceConfig = Extract<SourceConfig, { driver: 'postgres-physical' | 'postgres-basebackup' }>
/** True for the drivers that back up a whole PostgreSQL cluster with its WAL. */
export const isCluster = (source: SourceConfig): source is ClusterSourceConfig =>
  source.driver === 'postgres-physical' || source.driver === 'postgres-basebackup'
/** True for all `postgres-*` drivers. */
export const isPostgres = (source: SourceConfig): source is PostgresSourceConfig => source.driver.startsWith('postgres-')
export { logicalSource, type LogicalSourceConfig } from '../../drivers/postgres-logical/config.ts'
export { physicalSource, type PhysicalSourceConfig } from '../../drivers/postgres-physical/config.ts'
