/** Enables Node's compile cache. Without it, most CLI commands would spend more time compiling Holdfast's source code than running it. */
import { enableCompileCache } from 'node:module'
import { join } from 'node:path'
import type { Command } from './command.ts'

export function setUpCompileCache(env = process.env): void {
  const folder = cacheFolder(env)
  if (folder) enableCompileCache(folder)
}

/** Returns the command that runs one of Holdfast's own Node programs with the compile cache. */
export function nodeCommand(program: string, args: readonly string[] = []): Command {
  const folder = cacheFolder(process.env)
  return { program: process.execPath, args: [program, ...args], ...(folder && { env: { NODE_COMPILE_CACHE: folder } }) }
}

/**
 * Returns the directory for Node's compile cache, or undefined if NODE_COMPILE_CACHE already names a directory. Users must not share the
 * directory, because anyone who can write to the cache can inject code.
 */
function cacheFolder({ HOLDFAST_CACHE, HOME, NODE_COMPILE_CACHE }: NodeJS.ProcessEnv): string | undefined {
  const cache = HOLDFAST_CACHE || (HOME && join(HOME, '.cache/holdfast'))
  return cache && !NODE_COMPILE_CACHE ? join(cache, 'compiled') : undefined
}
