/** Shares Node's compile cache with child processes. */
import { findCompileCacheFolder } from '../src/util/process/compile-cache-folder.mjs'

/** Lets every Node program that this process starts use the cache, so that none strips the same types again. */
export function shareCompileCache(): void {
  const cache = findCompileCacheFolder(process.env)
  if (cache) process.env['NODE_COMPILE_CACHE'] = cache
}
