/**
 * Fetches other versions of servers for tests, from other Debian releases or conda-forge.
 *
 * Each Debian package is unpacked into its own cache directory and patched to use the libraries of its release. Nothing
 * is installed on the system.
 */
import { existsSync } from 'node:fs'
import { chmod, glob, mkdir, readdir, readFile, rename, rm, symlink, writeFile } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { cacheBin, cacheDir } from '../../src/util/process/command.ts'
import { run } from '../../src/util/process/run.ts'
import { createCondaEnvironment } from '../../src/util/programs/install-pinned.ts'
import { withProgressMessages, type InstallProgress } from '../../src/util/programs/progress.ts'
import { openRelease, type DebianRelease } from './debian-release.ts'
import { lookUpProgram } from './find.ts'
import { CONDA, type ReleasePackage, type ToolboxProgram } from './programs.ts'

const PATCHELF = 'usr/bin/patchelf'
const ELF = Buffer.from('\x7fELF')
type ReleaseProgram = ToolboxProgram & { from: ReleasePackage }

/** Returns true if this machine can unpack Debian packages. */
export function canUnpackDebian(): boolean {
  return process.platform === 'linux' && ['apt-get', 'dpkg-deb'].every((name) => lookUpProgram(name))
}

/**
 * Returns the cache for programs that the user `postgres` runs. Root uses /var/cache, because other users cannot access
 * its home.
 */
export const sharedCacheDir = (): string =>
  process.getuid?.() === 0 && !process.env.HOLDFAST_CACHE ? '/var/cache/holdfast' : cacheDir()

/** Returns the directory that a package is unpacked into. */
function packageDir({ release, package: name, extras }: ReleasePackage): string {
  return join(sharedCacheDir(), 'debian', release, extras ? `${name}-extras` : name)
}

/**
 * Installs programs from other Debian releases or conda-forge into the cache. Each Debian package is installed
 * atomically. The caller must hold the installation lock that `ensureToolbox` acquires.
 */
export async function installFromReleases(
  programs: readonly ToolboxProgram[],
  progress: InstallProgress,
  signal?: AbortSignal,
): Promise<void> {
  const all = programs.filter((program): program is ReleaseProgram => 'release' in program.from)
  await mkdir(cacheBin(), { recursive: true })
  for (const name of new Set(all.map(({ from }) => from.release))) {
    const releasePrograms = all.filter(({ from }) => from.release === name)
    const label = `fetching ${releasePrograms.map(({ from }) => from.package).join(', ')} from ${name}`
    await withProgressMessages(progress, label, () =>
      (name === CONDA ? installFromConda : installFromRelease)(name, releasePrograms, signal),
    )
  }
}

async function installFromConda(
  _: string,
  programs: readonly ReleaseProgram[],
  signal: AbortSignal | undefined,
): Promise<void> {
  for (const { name, from } of programs) {
    const [folder, downloads] = [packageDir(from), `${packageDir(from)}.fetched`]
    // Remove the leftovers of a killed attempt. A conda environment cannot be moved, so it has no staging directory.
    for (const leftover of [folder, downloads]) await rm(leftover, { recursive: true, force: true })
    await createCondaEnvironment(folder, downloads, [from.package], signal)
    await rm(downloads, { recursive: true, force: true })
    await linkIntoCacheBin(name, from)
  }
}

async function linkIntoCacheBin(program: string, from: ReleasePackage): Promise<void> {
  await rm(join(cacheBin(), program), { force: true })
  await symlink(join(packageDir(from), from.path), join(cacheBin(), program))
}

async function installFromRelease(
  name: string,
  programs: readonly ReleaseProgram[],
  signal: AbortSignal | undefined,
): Promise<void> {
  const state = join(cacheDir(), 'apt')
  // Remove the leftovers of a killed run.
  await rm(state, { recursive: true, force: true })
  const release = await openRelease(name, state, signal)
  try {
    for (const { name: program, from } of programs) {
      const folder = packageDir(from)
      // The directory is created by a rename, so it is complete if it exists.
      if (!existsSync(folder)) await unpackAtomically(release, from, folder, signal)
      await linkIntoCacheBin(program, from)
    }
  } finally {
    await release.close()
  }
}

async function unpackAtomically(
  release: DebianRelease,
  from: ReleasePackage,
  folder: string,
  signal: AbortSignal | undefined,
): Promise<void> {
  const staging = `${folder}.new`
  await rm(staging, { recursive: true, force: true })
  try {
    await mkdir(staging, { recursive: true })
    await release.unpack(await release.resolveDependencies(from.package, ...(from.extras ?? []), 'patchelf'), staging)
    await chmod(staging, 0o755)
    // LLVM is omitted because it takes 150 MB. PostgreSQL skips JIT compilation only if the JIT module is missing too.
    for (const module of await globPaths(staging, 'usr/lib/postgresql/*/lib/llvmjit.so'))
      await rm(join(staging, module))
    if (from.extras) await configureExtensions(staging, folder)
    await bindToLibraries(staging, folder, dirname(from.path), signal)
    await rm(join(staging, PATCHELF))
    await rename(staging, folder)
  } finally {
    await rm(staging, { recursive: true, force: true })
  }
}

/** Makes the PostgreSQL extensions in `root` usable without installing them. `target` is the final path of `root`. */
async function configureExtensions(root: string, target: string): Promise<void> {
  // PROJ, which PostGIS uses, looks for its database in `../share/proj`, relative to its library.
  await symlink('../share', join(root, 'usr/lib/share'))
  // Debian creates these links of PostGIS with update-alternatives.
  for (const file of await globPaths(root, 'usr/share/postgresql/*/extension/*-3.control'))
    await symlink(basename(file), join(root, file.replace(/-3\.control$/, '.control')))
  // The script of the extension `unit` reads its data files by their absolute paths.
  for (const file of await globPaths(root, 'usr/share/postgresql/*/extension/unit--*.sql'))
    await writeFile(
      join(root, file),
      (await readFile(join(root, file), 'utf8')).replaceAll("'/usr/share/", `'${target}/usr/share/`),
    )
}

/**
 * Patches the binaries in `<root>/<programs>` to use the dynamic loader and libraries that were unpacked with them.
 *
 * @param root - The temporary directory that holds the unpacked files.
 * @param target - The final path of that directory. The patched binaries refer to this path.
 */
async function bindToLibraries(
  root: string,
  target: string,
  programs: string,
  signal: AbortSignal | undefined,
): Promise<void> {
  const [loader = ''] = await globPaths(root, '{usr/lib,lib}/*-linux-gnu/ld-linux*.so.*')
  const libraries = await globPaths(root, '{usr/lib,lib}/*-linux-gnu')
  const pathIn = (base: string) => libraries.map((folder) => join(base, folder)).join(':')
  const patchelf = [join(root, loader), '--library-path', pathIn(root), join(root, PATCHELF)]
  const patchArgs = ['--set-interpreter', join(target, loader), '--force-rpath', '--set-rpath', pathIn(target)]
  const [program = '', ...args] = [...patchelf, ...patchArgs, ...(await listBinaries(join(root, programs)))]
  await run({ program, args }, { signal })
}

async function globPaths(root: string, pattern: string): Promise<string[]> {
  const found: string[] = []
  for await (const path of glob(pattern, { cwd: root })) found.push(path)
  return found
}

/** Returns the ELF files in a directory, except for patchelf, which cannot patch itself. */
async function listBinaries(folder: string): Promise<string[]> {
  const entries = await readdir(folder, { withFileTypes: true })
  const files = entries
    .filter((entry) => entry.isFile() && entry.name !== 'patchelf')
    .map(({ name }) => join(folder, name))
  const isBinary = await Promise.all(files.map(async (file) => (await readFile(file)).subarray(0, 4).equals(ELF)))
  return files.filter((_, index) => isBinary[index])
}
