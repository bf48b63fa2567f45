/**
 * Locates Node's compile cache. Plain JavaScript, so that the cache can be enabled before the first TypeScript file is
 * compiled.
 */
import { join } from 'node:path'

/**
 * Returns the directory for Node's compile cache, or undefined if NODE_COMPILE_CACHE already names a directory. Users
 * must not share the directory, because anyone who can write to the cache can inject code.
 *
 * @param {NodeJS.ProcessEnv} env
 */
export function findCompileCacheFolder({ HOLDFAST_CACHE, HOME, NODE_COMPILE_CACHE, SUDO_UID }) {
  // `sudo -E` keeps HOME. A cache directory of root would keep that user from installing programs.
  if (SUDO_UID && process.getuid?.() === 0) return undefined
  const cache = HOLDFAST_CACHE || (HOME && join(HOME, '.cache/holdfast'))
  return cache && !NODE_COMPILE_CACHE ? join(cache, 'compiled') : undefined
}
