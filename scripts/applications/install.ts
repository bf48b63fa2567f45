/** Installs pinned packages into the cache directory. */
import { createHash } from 'node:crypto'
import { existsSync } from 'node:fs'
import { mkdir, rename, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { cacheDir } from '../../src/util/process/command.ts'
import { withLock } from '../../src/util/process/lock.mjs'
import { run } from '../../src/util/process/run.ts'
import { installPython } from '../toolbox/python.ts'
import type { Application } from './application.ts'

/**
 * Returns the `install` method for PyPI packages. `args` are requirements such as `wagtail==8.1.1`, or options of
 * `pip install`.
 */
export function fromPyPI(...args: [string, ...string[]]): Application['install'] {
  return async (signal) => {
    const { stdout: python } = await run(
      { program: 'python3', args: ['-c', 'import sys; print(sys.executable, sys.version)'] },
      { signal },
    )
    return installOnce([...args, python], (folder) => installPython(args[0], folder, args, signal))
  }
}

/** Returns the `install` method for an npm package such as `pg-boss@12.40.0`. Install scripts do not run. */
export function fromNpm(spec: string): Application['install'] {
  return (signal) =>
    installOnce([spec], (folder) => {
      const args = ['install', '--prefix', folder, '--ignore-scripts', '--no-audit', '--no-fund', spec]
      return run({ program: 'npm', args }, { signal, timeoutMs: 900_000 })
    })
}

/**
 * Calls `fill` with an empty directory, unless the cache has the result already. Returns the directory in the cache.
 *
 * @param key - Everything that determines the contents. The first item starts the name of the directory.
 */
export function installOnce(key: [string, ...string[]], fill: (folder: string) => Promise<unknown>): Promise<string> {
  const hash = createHash('sha256').update(key.join('\n')).digest('hex').slice(0, 8)
  const folder = join(cacheDir(), 'applications', `${key[0].replace(/[^\w.]+/g, '-')}-${hash}`)
  return withLock(`application ${folder}`, async () => {
    // The directory is created by a rename, so it is complete if it exists.
    if (existsSync(folder)) return folder
    await rm(`${folder}.new`, { recursive: true, force: true })
    await mkdir(`${folder}.new`, { recursive: true })
    await fill(`${folder}.new`)
    await rename(`${folder}.new`, folder)
    return folder
  })
}
