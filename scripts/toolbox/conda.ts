/** Fetches and installs conda-forge packages. */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError } from '../../src/core/errors.ts'
import { run } from '../../src/process/run.ts'
import { lookUpProgram } from './find.ts'
import type { PinnedOrigins } from './pinned-programs.ts'

/** Conda-compatible package managers. They accept the same arguments, and the first one that is installed is used. */
const CLIENTS = ['micromamba', 'mamba', 'conda']

/** Unpacks the package with this name, version and SHA-256, without its dependencies and without running its scripts. */
export async function unpackConda(
  { name, sha256 }: NonNullable<PinnedOrigins['conda']>,
  folder: string,
  signal?: AbortSignal,
): Promise<void> {
  await createEnvironment(join(folder, 'environment'), folder, ['--download-only', '--no-deps', `${name}[sha256=${sha256}]`], signal)
}

/** Installs a package and its dependencies into `folder`. The installation cannot be moved afterwards. */
export async function installConda(name: string, folder: string, signal?: AbortSignal): Promise<void> {
  // Remove the leftovers of a killed attempt.
  for (const leftover of [folder, `${folder}.fetched`]) await rm(leftover, { recursive: true, force: true })
  await createEnvironment(folder, `${folder}.fetched`, [name], signal)
  await rm(`${folder}.fetched`, { recursive: true, force: true })
}

async function createEnvironment(
  environment: string,
  downloadDir: string,
  specs: readonly string[],
  signal: AbortSignal | undefined,
): Promise<void> {
  const program = CLIENTS.map(lookUpProgram).find(Boolean)
  if (!program)
    throw new HoldfastError('TOOL_MISSING', `none of ${CLIENTS.join(', ')} is on PATH`, {
      object: specs.at(-1) ?? '',
      next: 'install micromamba',
    })
  const env = { MAMBA_ROOT_PREFIX: join(downloadDir, 'root'), CONDA_PKGS_DIRS: join(downloadDir, 'packages') }
  const from = ['--prefix', environment, '--channel', 'conda-forge', '--override-channels']
  await run({ program, args: ['create', '--yes', '--quiet', ...from, ...specs], env }, { signal })
}
