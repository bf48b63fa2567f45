/** All sample sources, keyed by their source names in the quickstart and the tests. */
import { lookUpProgram } from '../toolbox/find.ts'
import type { OpenSample } from './sample.ts'

/** The FalkorDB sample. Empty if FalkorDB is not installed, since it is not available for every machine. */
const falkordb: Record<string, () => Promise<OpenSample>> =
  lookUpProgram('falkordb-redis-server') === undefined
    ? {}
    : { falkordb: async () => (await import('./falkordb.ts')).openFalkorDB }

export const SAMPLES: Readonly<Record<string, () => Promise<OpenSample>>> = {
  bucket: async () => (await import('./bucket.ts')).openBucketSample,
  files: async () => (await import('./files.ts')).openFiles,
  command: async () => (await import('./command.ts')).openCommand,
  events: async () => (await import('./events.ts')).openEvents,
  nats: async () => (await import('./nats.ts')).openJetStream,
  redis: async () => (await import('./redis.ts')).openRedis,
  ...falkordb,
  rocksdb: async () => (await import('./rocksdb.ts')).openRocksdb,
  sqlite: async () => (await import('./sqlite.ts')).openSqlite,
  temporal: async () => (await import('./temporal.ts')).openTemporal,
}
