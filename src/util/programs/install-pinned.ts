/**
 * Installs a program that is pinned to a version and a checksum into the user's cache directory. Does not need root.
 */
import { createHash } from 'node:crypto'
import { chmod, glob, mkdir, rename, rm, stat, symlink, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, messageOf } from '../../core/errors.ts'
import { fetchWithProxy } from '../network/http.ts'
import { cacheBin, cacheDir, findProgram } from '../process/command.ts'
import { run } from '../process/run.ts'
import { type InstallProgress, withProgressMessages } from './progress.ts'

/**
 * The places to download one program from, in the order in which they are tried. Each download is pinned by SHA-256.
 */
export interface PinnedOrigins {
  /** The upstream release archive for Linux. `arch` is a value of `process.arch`, and defaults to `x64`. */
  release?: { url: string; sha256: string; arch?: string }
  /** A conda-forge package for x86-64, as "name==version". */
  conda?: { name: string; sha256: string }
}

export interface InstallMethod {
  label: string
  /** Downloads or builds the program somewhere below `folder`. */
  fetch(folder: string): Promise<unknown>
}

export interface InstallOptions {
  progress: InstallProgress
  signal?: AbortSignal
}

/**
 * Timeout for a download's response headers. Without it, a firewall that silently drops packets would block the
 * installation.
 */
const CONNECT_MS = 5_000
/** These package managers accept the same arguments. */
const CONDA_CLIENTS = ['micromamba', 'mamba', 'conda']

/**
 * Returns the directory of a pinned program. Its name is a hash of the pinned values, so changing them triggers a new
 * installation.
 */
export function pinnedBin(from: PinnedOrigins): string {
  return join(cacheBin(), createHash('sha256').update(JSON.stringify(from)).digest('hex').slice(0, 12))
}

/**
 * Installs the program atomically with the first method that succeeds, and links it into {@link cacheBin}. The caller
 * must hold the installation lock.
 *
 * @param fallbacks - Methods to try after the upstream release and conda-forge.
 * @throws TOOL_MISSING if every method fails.
 */
export async function installPinned(
  name: string,
  from: PinnedOrigins,
  { progress, signal }: InstallOptions,
  fallbacks: readonly InstallMethod[] = [],
): Promise<void> {
  const target = join(pinnedBin(from), name)
  const failures: string[] = []
  await mkdir(pinnedBin(from), { recursive: true })
  for (const { label, fetch } of [...listInstallMethods(name, from, signal), ...fallbacks]) {
    try {
      await withStagingDir(async (folder) => {
        await withProgressMessages(progress, label, () => fetch(folder))
        const program = await findLargestFile(folder, name)
        await chmod(program, 0o755)
        await rename(program, target)
      })
      await rm(join(cacheBin(), name), { force: true })
      return await symlink(target, join(cacheBin(), name))
    } catch (error) {
      if (signal?.aborted) throw error
      const [line = ''] = messageOf(error).split('\n')
      progress(`${label}: ${line}`)
      failures.push(line)
    }
  }
  const download = from.release
    ? `download ${from.release.url}, extract ${name} and put it on PATH`
    : `put the program ${name} on PATH`
  throw errors.toolMissing(`Cannot install ${name}: ${failures.join('; ') || 'no download exists for this platform'}`, {
    object: name,
    next: from.conda ? `${download}; or: install micromamba, and repeat the command` : download,
  })
}

/**
 * Runs `use` with an empty directory in the cache, and removes the directory afterwards. The caller must hold the
 * installation lock.
 */
export async function withStagingDir(use: (folder: string) => Promise<void>): Promise<void> {
  const folder = join(cacheDir(), 'staging')
  // Remove the leftovers of a killed run.
  await rm(folder, { recursive: true, force: true })
  await mkdir(folder, { recursive: true })
  await use(folder).finally(() => rm(folder, { recursive: true, force: true }))
}

function listInstallMethods(
  name: string,
  { release, conda }: PinnedOrigins,
  signal: AbortSignal | undefined,
): InstallMethod[] {
  const methods: InstallMethod[] = []
  if (process.platform !== 'linux') return methods
  if (release && process.arch === (release.arch ?? 'x64'))
    methods.push({ label: `downloading ${name}`, fetch: (folder) => unpackRelease(release, folder, signal) })
  if (conda && process.arch === 'x64')
    methods.push({
      label: `fetching ${name} from conda-forge (${conda.name})`,
      fetch: (folder) => unpackConda(conda, folder, signal),
    })
  return methods
}

async function unpackRelease(
  { url, sha256 }: NonNullable<PinnedOrigins['release']>,
  folder: string,
  signal?: AbortSignal,
): Promise<void> {
  const body = await fetchBytes(url, signal)
  const found = createHash('sha256').update(body).digest('hex')
  if (found !== sha256)
    throw errors.toolMissing(`${url} does not match the pinned checksum: its SHA-256 is ${found}`, { object: url })
  const archive = join(folder, 'archive.tar.gz')
  await writeFile(archive, body)
  await run({ program: 'tar', args: ['-xzf', archive, '-C', folder] }, { signal })
}

async function fetchBytes(url: string, signal: AbortSignal | undefined): Promise<Buffer> {
  const timeout = new AbortController()
  const timer = setTimeout(() => timeout.abort(new Error(`no answer within ${CONNECT_MS / 1000} s`)), CONNECT_MS)
  try {
    const response = await fetchWithProxy(url, {
      signal: AbortSignal.any([timeout.signal, ...(signal ? [signal] : [])]),
    })
    clearTimeout(timer)
    if (!response.ok) throw new Error(`HTTP status ${response.status}`)
    return Buffer.from(await response.arrayBuffer())
  } catch (error) {
    const cause = error instanceof Error && error.cause instanceof Error ? error.cause : error
    throw errors.toolMissing(`Cannot download ${url}: ${messageOf(cause)}`, { object: url, cause: error })
  } finally {
    clearTimeout(timer)
  }
}

/** Unpacks a conda-forge package below `folder`, without its dependencies and without running its scripts. */
export function unpackConda(
  { name, sha256 }: NonNullable<PinnedOrigins['conda']>,
  folder: string,
  signal?: AbortSignal,
): Promise<void> {
  return createCondaEnvironment(
    join(folder, 'environment'),
    folder,
    ['--download-only', '--no-deps', `${name}[sha256=${sha256}]`],
    signal,
  )
}

/**
 * Runs `conda create` with packages from conda-forge, which it downloads into `downloadDir`.
 *
 * @throws TOOL_MISSING if no conda client is installed.
 */
export async function createCondaEnvironment(
  prefix: string,
  downloadDir: string,
  args: string[],
  signal?: AbortSignal,
): Promise<void> {
  const program = CONDA_CLIENTS.find((client) => findProgram({ program: client }))
  if (!program)
    throw errors.toolMissing(`none of ${CONDA_CLIENTS.join(', ')} is on PATH`, { next: 'install micromamba' })
  const env = { MAMBA_ROOT_PREFIX: join(downloadDir, 'root'), CONDA_PKGS_DIRS: join(downloadDir, 'packages') }
  const from = ['--prefix', prefix, '--channel', 'conda-forge', '--override-channels']
  await run({ program, args: ['create', '--yes', '--quiet', ...from, ...args], env }, { signal })
}

/** Returns the largest file with that name, because a package may also contain a launcher script of the same name. */
async function findLargestFile(folder: string, name: string): Promise<string> {
  const found: { path: string; size: number }[] = []
  for await (const path of glob(`**/${name}`, { cwd: folder })) {
    const file = await stat(join(folder, path))
    if (file.isFile()) found.push({ path: join(folder, path), size: file.size })
  }
  const [largest] = found.sort((a, b) => b.size - a.size)
  if (!largest) throw errors.toolMissing(`the download does not contain the program ${name}`, { object: name })
  return largest.path
}
