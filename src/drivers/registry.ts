/** The registry of drivers. Configuration schemas are loaded at start-up; a driver's code and packages are loaded on first use. */
import { bucketSource } from './bucket/config.ts'
import { commandSource } from './command/config.ts'
import type { Driver } from '../driver-kit/driver.ts'
import { filesSource } from './files/config.ts'
import { natsSource } from './nats/config.ts'
import { logicalSource } from './postgres-logical/config.ts'
import { physicalSource } from './postgres-physical/config.ts'
import { qdrantSource } from './qdrant/config.ts'
import { raftClusterSource } from './raft-cluster/config.ts'
import { redisSource } from './redis/config.ts'
import { rocksdbSource } from './rocksdb/config.ts'
import { sqliteSource } from './sqlite/config.ts'
import { temporalSource } from './temporal/config.ts'
import { vaultSource } from './vault/config.ts'

/** The configuration schema and lazy loader of each driver, by the value of a source's `driver`. */
export const DRIVERS = {
  bucket: { config: bucketSource, load: () => import('./bucket/driver.ts') },
  command: { config: commandSource, load: () => import('./command/driver.ts') },
  files: { config: filesSource, load: () => import('./files/driver.ts') },
  nats: { config: natsSource, load: () => import('./nats/driver.ts') },
  'postgres-logical': { config: logicalSource, load: () => import('./postgres-logical/driver.ts') },
  'postgres-physical': { config: physicalSource, load: () => import('./postgres-physical/driver.ts') },
  qdrant: { config: qdrantSource, load: () => import('./qdrant/driver.ts') },
  'raft-cluster': { config: raftClusterSource, load: () => import('./raft-cluster/driver.ts') },
  redis: { config: redisSource, load: () => import('./redis/driver.ts') },
  rocksdb: { config: rocksdbSource, load: () => import('./rocksdb/driver.ts') },
  sqlite: { config: sqliteSource, load: () => import('./sqlite/driver.ts') },
  temporal: { config: temporalSource, load: () => import('./temporal/driver.ts') },
  vault: { config: vaultSource, load: () => import('./vault/driver.ts') },
} as const

/** Loads the driver of a source, with the capabilities that its configuration allows. */
export async function loadDriver<C extends { driver: keyof typeof DRIVERS }>(config: C): Promise<Driver<C>> {
  const { driver } = await DRIVERS[config.driver].load()
  // The casts are safe, because each entry pairs a driver with its own configuration schema.
  return (typeof driver === 'function' ? driver(config as never) : driver) as unknown as Driver<C>
}
