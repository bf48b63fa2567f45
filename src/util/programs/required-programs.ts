/**
 * Installs the programs that `holdfast init` and `holdfast up` need. `findProgram` finds them afterwards, without a
 * change to PATH.
 */
import { existsSync } from 'node:fs'
import { mkdir, readdir, rename } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, messageOf } from '../../core/errors.ts'
import { cacheBin, cacheDir, findProgram } from '../process/command.ts'
import { withLock } from '../process/lock.mjs'
import { run } from '../process/run.ts'
import { type InstallOptions, installPinned, type PinnedOrigins, pinnedBin, withStagingDir } from './install-pinned.ts'
import { printProgress, withProgressMessages } from './progress.ts'

const TEMPORAL_RELEASE = 'https://github.com/temporalio/cli/releases/download/v1.9.1/temporal_cli_1.9.1_linux'
const TEMPORAL_ARCHIVES = {
  x64: {
    url: `${TEMPORAL_RELEASE}_amd64.tar.gz`,
    sha256: '09a0326a51db84d02735e53542b9ebd8c4758daf47482a9ab0abce15844e60d5',
  },
  arm64: {
    url: `${TEMPORAL_RELEASE}_arm64.tar.gz`,
    sha256: '6c57c352d52fc3df34412376fd9ba6f74b7e3ace8e426e6cba8600156d36a145',
  },
}

/** The Temporal CLI, which contains the server. */
export const TEMPORAL_ORIGINS: PinnedOrigins = {
  release: process.arch === 'arm64' ? { ...TEMPORAL_ARCHIVES.arm64, arch: 'arm64' } : TEMPORAL_ARCHIVES.x64,
  conda: { name: 'temporalio-cli==1.7.0', sha256: 'e9f74c86435a94c29c3dd4118c68743d0e6ab871fb58a1413899a79a3b97eb72' },
}

/** The programs that every backup needs, by Debian package. */
export const BACKUP_PACKAGES = { age: ['age', 'age-keygen'], zstd: ['zstd'] }

/**
 * Installs `age` and `zstd` if they are missing. Root installs the Debian packages. Other users unpack them into their
 * cache directory.
 *
 * Progress is printed to stderr.
 *
 * @throws TOOL_MISSING if the installation fails. The error names the command that installs the packages.
 */
export async function ensureBackupPrograms({ signal }: { signal?: AbortSignal } = {}): Promise<void> {
  const missing = Object.entries(BACKUP_PACKAGES).filter(([, programs]) =>
    programs.some((program) => !findProgram({ program })),
  )
  if (missing.length === 0) return
  const packages = missing.map(([name]) => name)
  const programs = missing.flatMap(([, names]) => names)
  const options = { progress: printProgress, signal }
  const install = () =>
    process.getuid?.() === 0 ? aptInstall(packages, options) : unpackDebian(packages, programs, options)
  await withInstallLock(options, install).catch((error: unknown) => {
    if (signal?.aborted) throw error
    throw errors.toolMissing(`Cannot install ${packages.join(' and ')}: ${messageOf(error)}`, {
      object: packages.join(', '),
      next: `sudo apt-get update && sudo apt-get install ${packages.join(' ')}, or the equivalent for your system`,
      cause: error,
    })
  })
}

/**
 * Returns the path of the `temporal` program. Installs the pinned version into the cache directory, unless the program
 * is on PATH.
 *
 * @param options - By default, progress is printed to stderr.
 * @throws TOOL_MISSING if the installation fails.
 */
export async function ensureTemporal({ signal }: { signal?: AbortSignal } = {}): Promise<string> {
  const found = findProgram({ program: 'temporal' })
  // The link in the cache may point to the version that an earlier release of Holdfast installed.
  if (found && found !== join(cacheBin(), 'temporal')) return found
  const pinned = join(pinnedBin(TEMPORAL_ORIGINS), 'temporal')
  const options = { progress: printProgress, signal }
  await withInstallLock(options, async () => {
    if (!existsSync(pinned)) await installPinned('temporal', TEMPORAL_ORIGINS, options)
  })
  return pinned
}

/** Runs `install` while no other process installs programs into the same cache directory. */
export function withInstallLock({ progress, signal }: InstallOptions, install: () => Promise<void>): Promise<void> {
  const onWait = () => progress('another run is installing programs: waiting for it')
  return withLock(`toolbox ${cacheDir()}`, install, { onWait, signal })
}

/** Installs Debian packages as root. Does not upgrade installed packages, so that no running server is restarted. */
export async function aptInstall(packages: readonly string[], { progress, signal }: InstallOptions): Promise<void> {
  const env = { DEBIAN_FRONTEND: 'noninteractive', NEEDRESTART_MODE: 'l' }
  const apt = (...args: string[]) =>
    run({ program: 'apt-get', args: ['-q', '-o', 'DPkg::Lock::Timeout=300', ...args], env }, { signal })
  await withProgressMessages(progress, 'reading the package lists (apt-get update)', () => apt('update'))
  await withProgressMessages(progress, `installing ${packages.join(', ')}`, () =>
    apt('install', '-y', '--no-upgrade', '--no-install-recommends', ...packages),
  )
}

/**
 * Extracts programs from Debian packages into the cache directory. apt verifies the downloads against the signed
 * package lists.
 */
function unpackDebian(packages: string[], programs: string[], { progress, signal }: InstallOptions): Promise<void> {
  return withStagingDir(async (cwd) => {
    await withProgressMessages(progress, `downloading ${packages.join(', ')}`, () =>
      downloadDebian(packages, cwd, signal),
    )
    for (const file of await readdir(cwd))
      if (file.endsWith('.deb')) await run({ program: 'dpkg-deb', args: ['-x', file, '.'], cwd }, { signal })
    await mkdir(cacheBin(), { recursive: true })
    for (const name of programs) {
      const program = join(cwd, 'usr/bin', name)
      // Fails if a shared library is missing.
      await run({ program, args: ['--version'] }, { signal })
      await rename(program, join(cacheBin(), name))
    }
  })
}

/**
 * Downloads packages to `cwd`. The system's package lists may be missing or outdated, and only root can update them, so
 * a retry uses new lists.
 */
async function downloadDebian(packages: string[], cwd: string, signal: AbortSignal | undefined): Promise<void> {
  const apt = (...args: string[]) => run({ program: 'apt-get', args: ['-q', ...args], cwd }, { signal })
  await apt('download', ...packages).catch(async () => {
    await mkdir(join(cwd, 'lists/partial'), { recursive: true })
    const settings = [`Dir::State::Lists=${cwd}/lists`, `Dir::Cache=${cwd}`, 'Acquire::Languages=none'].flatMap(
      (setting) => ['-o', setting],
    )
    // The update also fails if an unrelated repository or a hook fails. The download reports the errors that matter.
    await apt(...settings, 'update').catch(() => undefined)
    await apt(...settings, 'download', ...packages)
  })
}
