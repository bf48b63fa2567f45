/**
 * Enables Node's compile cache. Without it, most CLI commands would spend more time compiling Holdfast's source code
 * than running it.
 */
import { enableCompileCache } from 'node:module'
import type { Command } from './command.ts'
import { findCompileCacheFolder } from './compile-cache-folder.mjs'

export function setUpCompileCache(env = process.env): void {
  const folder = findCompileCacheFolder(env)
  if (folder) enableCompileCache(folder)
}

/** Returns the command that runs one of Holdfast's own Node programs with the compile cache. */
export function nodeCommand(program: string, args: readonly string[] = []): Command {
  const folder = findCompileCacheFolder(process.env)
  return { program: process.execPath, args: [program, ...args], ...(folder && { env: { NODE_COMPILE_CACHE: folder } }) }
}
