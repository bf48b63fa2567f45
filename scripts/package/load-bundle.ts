/**
 * Replaces workers/command-line.ts in a release, and loads the bundle that was built from it.
 *
 * Node's compile cache has only the top level of a file, and in a bundle nearly all code is inside functions. This
 * module therefore saves V8's code cache after a command has run, when it has every function that the command called.
 */
import { readFileSync, renameSync, writeFileSync } from 'node:fs'
import { createRequire, getCompileCacheDir } from 'node:module'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { Script } from 'node:vm'
import { findCommandWords } from '../../src/cli/argv.ts'

/** The hash of the bundle, which the build inserts. V8 compares only the length of the source with its cache. */
declare const BUNDLE_HASH: string

/** Runs a command and returns its exit code. */
export async function runCommand(args: string[]): Promise<number> {
  const [command] = findCommandWords(args)
  const filename = fileURLToPath(new URL(command === 'backup' ? './backup.cjs' : './command-line.cjs', import.meta.url))
  const cacheFile = findCacheFile(command)
  const cachedData = cacheFile ? ignoreErrors(() => readFileSync(cacheFile)) : undefined
  const script = new Script(`(function (module, require) {${readFileSync(filename, 'utf8')}\n})`, {
    filename,
    cachedData,
  })
  const module = { exports: {} as { runCommand: typeof runCommand } }
  script.runInThisContext()(module, createRequire(filename))
  const exitCode = await module.exports.runCommand(args)
  if (cacheFile && exitCode === 0 && script.cachedDataRejected !== false)
    ignoreErrors(() => saveAtomically(cacheFile, script.createCachedData()))
  return exitCode
}

function findCacheFile(command = 'help'): string | undefined {
  const folder = getCompileCacheDir()
  return folder && /^[a-z]+$/.test(command) ? join(folder, `holdfast-${BUNDLE_HASH}-${command}`) : undefined
}

/** V8 does not verify a checksum, so a crash must never leave a partial file. */
function saveAtomically(file: string, data: Buffer): void {
  writeFileSync(`${file}.${process.pid}`, data, { flush: true, mode: 0o600 })
  renameSync(`${file}.${process.pid}`, file)
}

/** The cache is optional: it may be missing, and its directory may be read-only. */
function ignoreErrors<T>(access: () => T): T | undefined {
  try {
    return access()
  } catch {
    return undefined
  }
}
