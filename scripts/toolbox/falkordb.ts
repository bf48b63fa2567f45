/** Starts a local FalkorDB server. */
import { findProgram } from './find.ts'
import { falkorDBModule } from './falkordb-install.ts'
import { type RedisOptions, type RedisServer, startRedisCompatible } from './redis.ts'

/** Starts the server, and resolves once it has loaded its data and responds. */
export function startFalkorDB(options: RedisOptions = {}): Promise<RedisServer> {
  const program = findProgram('falkordb-redis-server')
  return startRedisCompatible(
    { name: 'FalkorDB', program, before: [], settings: [`loadmodule ${JSON.stringify(falkorDBModule())}`] },
    options,
  )
}
