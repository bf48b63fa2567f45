/** Starts a local Valkey server. */
import { findProgram } from './find.ts'
import { type RedisOptions, type RedisServer, startRedisCompatible } from './redis.ts'

/** Starts the server, and resolves once it has loaded its data and responds. `valkey-8` selects the older version. */
export function startValkey(
  options: RedisOptions = {},
  program: 'valkey-server' | 'valkey-8' = 'valkey-server',
): Promise<RedisServer> {
  return startRedisCompatible({ name: 'Valkey', program: findProgram(program), before: [], settings: [] }, options)
}
