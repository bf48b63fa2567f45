/** Packs and installs Holdfast with the commands of the README, for tests and benchmarks. */
import { existsSync } from 'node:fs'
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { VERSION } from '../../src/core/version.ts'
import { withLock } from '../../src/process/lock.mjs'
import { run } from '../../src/process/run.ts'

const ROOT = join(import.meta.dirname, '..', '..')

/** Names a directory in which the files of one test run share a tarball. */
export const TARBALL_DIR_VARIABLE = 'HOLDFAST_TARBALL_DIR'

/** Runs `npm pack` unless `dir` has a tarball, and returns the path of the tarball. */
export async function packHoldfast(dir: string, signal?: AbortSignal): Promise<string> {
  const tarball = join(dir, `holdfast-${VERSION}.tgz`)
  // Every build writes to the same directory of the checkout.
  await withLock(`pack ${ROOT}`, async () => {
    if (!existsSync(tarball)) await run({ program: 'npm', args: ['pack', '--pack-destination', dir], cwd: ROOT }, { signal })
  })
  return tarball
}

/**
 * Packs Holdfast, and installs the tarball with `npm install --global` into the prefix `dir`. Runs no install scripts.
 *
 * @param user - The user that installs the package, if this process is root. That user must be able to write to `dir`.
 * @returns The path of the installed `holdfast` command.
 */
export async function installHoldfast(dir: string, { user, signal }: { user?: string; signal?: AbortSignal } = {}): Promise<string> {
  await mkdir(dir, { recursive: true })
  const tarball = await packHoldfast(process.env[TARBALL_DIR_VARIABLE] ?? dir, signal)
  const args = ['install', '--global', '--prefix', dir, '--ignore-scripts', '--no-audit', '--no-fund', '--prefer-offline', tarball]
  // `npm run` passes the settings of the calling user, such as the cache directory, as environment variables.
  if (user) args.push('--cache', join(dir, 'npm-cache'), '--userconfig', join(dir, 'npmrc'))
  await run({ program: 'npm', args, cwd: dir, user }, { signal })
  return join(dir, 'bin', 'holdfast')
}
