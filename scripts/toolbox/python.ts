/** Installs PyPI packages into separate directories, outside the system's Python environment. */
import { existsSync } from 'node:fs'
import { rename, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError, messageOf } from '../../src/core/errors.ts'
import { withLock } from '../../src/util/process/lock.mjs'
import { run } from '../../src/util/process/run.ts'
import { installDebian, canInstallDebian } from './debian.ts'

/**
 * Installs `requirements` for the Python on PATH into a directory of `cache`, unless it exists. Returns the directory
 * for `PYTHONPATH`.
 */
export async function ensurePythonPackages(
  name: string,
  requirements: readonly string[],
  cache: string,
): Promise<string> {
  const { stdout } = await run({ program: 'python3', args: ['-c', 'import sys; print(sys.implementation.cache_tag)'] })
  const folder = join(cache, `${name}-${stdout.trim()}`)
  // The directory is created by a rename, so it is complete if it exists.
  if (existsSync(folder)) return folder
  return withLock(`python ${folder}`, async () => {
    if (existsSync(folder)) return folder
    await installPython(name, `${folder}.new`, requirements)
    await rename(`${folder}.new`, folder)
    return folder
  })
}

/**
 * Runs `pip install` with `args` into `folder`.
 *
 * @throws TOOL_MISSING if the installation fails. The directory is then removed.
 */
export async function installPython(
  label: string,
  folder: string,
  args: readonly string[],
  signal?: AbortSignal,
): Promise<void> {
  // Remove the leftovers of a killed run, which pip would not overwrite.
  await rm(folder, { recursive: true, force: true })
  const quiet = ['--quiet', '--disable-pip-version-check', '--root-user-action', 'ignore']
  try {
    // Debian's Python does not include pip.
    if (!(await hasPip(signal)) && canInstallDebian()) await installDebian(['python3-pip'], () => {}, signal)
    await run(
      { program: 'python3', args: ['-m', 'pip', 'install', ...quiet, '--target', folder, ...args] },
      { signal, timeoutMs: 900_000 },
    )
  } catch (error) {
    await rm(folder, { recursive: true, force: true })
    if (signal?.aborted) throw error
    throw new HoldfastError('TOOL_MISSING', `${label} could not be installed: ${messageOf(error)}`, {
      object: label,
      next: 'install Python with pip (apt-get install --no-install-recommends python3-pip), check that pip can reach PyPI, and try again',
      cause: error,
    })
  }
}

async function hasPip(signal: AbortSignal | undefined): Promise<boolean> {
  return run({ program: 'python3', args: ['-m', 'pip', '--version'] }, { signal }).then(
    () => true,
    () => false,
  )
}
