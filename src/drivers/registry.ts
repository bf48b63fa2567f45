/**
 * The registry of drivers. Configuration schemas are loaded at start-up; a driver's code and packages are loaded on
 * first use.
 */
import { bucket } from './bucket/config.ts'
import { command } from './command/config.ts'
import type { Driver } from '../driver-kit/driver.ts'
import { files } from './files/config.ts'
import { nats } from './nats/config.ts'
import { logical } from './postgres-logical/config.ts'
import { physical } from './postgres-physical/config.ts'
import { qdrant } from './qdrant/config.ts'
import { raftCluster } from './raft-cluster/config.ts'
import { redis } from './redis/config.ts'
import { rocksdb } from './rocksdb/config.ts'
import { sqlite } from './sqlite/config.ts'
import { temporal } from './temporal/config.ts'
import { vault } from './vault/config.ts'
import type { BackupFormat } from '../core/records/driver-results.ts'
import type { KNOWN_DRIVERS } from '../core/records/record-features.ts'
import type { SourceTraits } from '../driver-kit/description.ts'

/** The description and the lazy loader of each driver, by the value of a source's `driver`. */
export const DRIVERS = {
  bucket: { ...bucket, load: () => import('./bucket/driver.ts') },
  command: { ...command, load: () => import('./command/driver.ts') },
  files: { ...files, load: () => import('./files/driver.ts') },
  nats: { ...nats, load: () => import('./nats/driver.ts') },
  'postgres-logical': { ...logical, load: () => import('./postgres-logical/driver.ts') },
  'postgres-physical': { ...physical, load: () => import('./postgres-physical/driver.ts') },
  qdrant: { ...qdrant, load: () => import('./qdrant/driver.ts') },
  'raft-cluster': { ...raftCluster, load: () => import('./raft-cluster/driver.ts') },
  redis: { ...redis, load: () => import('./redis/driver.ts') },
  rocksdb: { ...rocksdb, load: () => import('./rocksdb/driver.ts') },
  sqlite: { ...sqlite, load: () => import('./sqlite/driver.ts') },
  temporal: { ...temporal, load: () => import('./temporal/driver.ts') },
  vault: { ...vault, load: () => import('./vault/driver.ts') },
} as const satisfies Record<(typeof KNOWN_DRIVERS)[number], object>

/** Loads the driver of a source, with the capabilities that its configuration allows. */
export async function loadDriver<C extends { driver: DriverName }>(config: C): Promise<Driver<C>> {
  const { driver } = await DRIVERS[config.driver].load()
  // The casts are safe, because each entry pairs a driver with its own configuration schema.
  return (typeof driver === 'function' ? driver(config as never) : driver) as unknown as Driver<C>
}

type DriverName = keyof typeof DRIVERS

/** Returns what the driver of a source says about it. */
export const getTraits = (source: { driver: DriverName }): SourceTraits =>
  DRIVERS[source.driver].getTraits(source as never)

/** Returns true if the source has WAL that a search for a mistake can read. */
export function hasSearchableWal(
  { sources }: { sources: Record<string, { driver: DriverName }> },
  source: string,
): boolean {
  const settings = sources[source]
  return settings !== undefined && getTraits(settings).walSource !== undefined
}

/**
 * Returns the format of the backups of a source, or of one recovery point. An unknown driver has the format `native`.
 */
export const getFormat = ({ driver }: { driver: string }): BackupFormat =>
  DRIVERS[driver as DriverName]?.format ?? 'native'
