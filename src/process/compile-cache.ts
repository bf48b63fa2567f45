/** Node compiles each file anew for each command, which takes longer than most commands: what it has compiled is kept. */
import { enableCompileCache } from 'node:module'
import { join } from 'node:path'
import type { Command } from './command.ts'

export function keepCompiled(env = process.env): void {
  const folder = cacheFolder(env)
  if (folder) enableCompileCache(folder)
}

/** Runs one of Holdfast's own programs, as the same user. */
export function nodeCommand(program: string, args: readonly string[] = []): Command {
  const folder = cacheFolder(process.env)
  return { program: process.execPath, args: [program, ...args], ...(folder && { env: { NODE_COMPILE_CACHE: folder } }) }
}

/** In the user's own folder: whoever could write there could have the command run anything. None where Node was given one. */
function cacheFolder({ HOLDFAST_CACHE, HOME, NODE_COMPILE_CACHE }: NodeJS.ProcessEnv): string | undefined {
  const cache = HOLDFAST_CACHE || (HOME && join(HOME, '.cache/holdfast'))
  return cache && !NODE_COMPILE_CACHE ? join(cache, 'compiled') : undefined
}
