/**
 * Unpacks packages of another Debian release, and the libraries that they need, into a directory. Installs nothing on
 * the system.
 */
import { mkdir, readdir, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError } from '../../src/core/errors.ts'
import { run } from '../../src/util/process/run.ts'

const KEYRING = '/usr/share/keyrings/debian-archive-keyring.gpg'
/** Matches the names of dependency packages that are needed at run time: shared libraries and helper programs. */
const RUNTIME_DEPENDENCY = /^(lib(?!llvm)(?!.*perl)|zlib1g|postgresql-client-\d|valkey-tools)/

/**
 * An apt preference that takes PostgreSQL 19 from Debian experimental. All other packages come from Debian unstable
 * (sid).
 */
const EXPERIMENTAL_PIN = 'Package: src:postgresql-19\nPin: release a=experimental\nPin-Priority: 990\n'

export interface DebianRelease {
  /** Returns the names of the packages and their runtime dependencies, including the C library. */
  resolveDependencies(...names: string[]): Promise<string[]>
  unpack(packages: readonly string[], folder: string): Promise<void>
  /** Removes apt's state directory. */
  close(): Promise<void>
}

/**
 * Downloads the package lists of a Debian release into the directory `state`. apt verifies the lists against Debian's
 * signing keys.
 *
 * @param name - A release such as `trixie`. Use `trixie-security` to include its security updates.
 */
export async function openRelease(name: string, state: string, signal?: AbortSignal): Promise<DebianRelease> {
  const packages = join(state, 'packages')
  for (const folder of ['lists/partial', 'archives/partial', 'packages'])
    await mkdir(join(state, folder), { recursive: true })
  const sources = join(state, 'sources.list')
  const debian = await findDebianMirror(signal)
  const lines = [
    `${debian} ${name === 'experimental' ? 'sid' : name.replace('-security', '')}`,
    ...(name === 'experimental' ? [`${debian} ${name}`] : []),
    ...(name.endsWith('-security') ? [`${debian}-security ${name}`] : []),
  ]
  const preferences = join(state, 'preferences')
  await writeFile(preferences, EXPERIMENTAL_PIN)
  await writeFile(sources, lines.map((line) => `deb [signed-by=${KEYRING}] ${line} main\n`).join(''))
  const settings = [
    `Dir::Etc::SourceList=${sources}`,
    'Dir::Etc::SourceParts=/dev/null',
    `Dir::Etc::Preferences=${preferences}`,
    // Separate lists and cache leave the system's apt state unchanged and need no root access.
    `Dir::State::Lists=${join(state, 'lists')}`,
    `Dir::Cache=${state}`,
    'Dir::Cache::pkgcache=pkgcache.bin',
    // Resolve dependencies as if nothing were installed, because the system's libraries are too old for these programs.
    'Dir::State::Status=/dev/null',
    'Debug::NoLocking=true',
    'APT::Sandbox::User=',
    'APT::Install-Recommends=false',
    'Acquire::Languages=none',
    'Acquire::IndexTargets::deb::DEP-11::DefaultEnabled=false',
    // The lists of an unreleased Debian version are renewed irregularly and may have expired.
    'Acquire::Check-Valid-Until=false',
  ]
  const apt = (...args: string[]) =>
    run(
      { program: 'apt-get', args: ['-q', ...settings.flatMap((setting) => ['-o', setting]), ...args], cwd: packages },
      { signal },
    )
  await apt('-o', 'APT::Update::Error-Mode=any', 'update')
  return {
    async resolveDependencies(...names) {
      const { stdout } = await apt('install', '--simulate', ...names)
      const all = [...stdout.matchAll(/^Inst (\S+)/gm)].map(([, name = '']) => name)
      return all.filter((name) => names.includes(name) || RUNTIME_DEPENDENCY.test(name))
    },
    async unpack(names, folder) {
      await apt('download', ...names)
      for (const file of await readdir(packages)) {
        await run({ program: 'dpkg-deb', args: ['-x', join(packages, file), folder] }, { signal })
        await rm(join(packages, file))
      }
    },
    close: () => rm(state, { recursive: true, force: true }),
  }
}

/**
 * Returns the URL of the system's mirror of a Debian archive.
 *
 * @throws TOOL_MISSING if the package lists name no Debian mirror.
 */
export async function findDebianMirror(
  signal: AbortSignal | undefined,
  archive: 'debian' | 'debian-security' = 'debian',
): Promise<string> {
  const args = ['indextargets', '--format', '$(ORIGIN) $(REPO_URI)', 'Created-By: Packages']
  const { stdout } = await run({ program: 'apt-get', args }, { signal })
  const [, found] = new RegExp(`^Debian (\\S+/${archive})/?$`, 'm').exec(stdout) ?? []
  if (found) return found
  throw new HoldfastError('TOOL_MISSING', "No Debian mirror found in this machine's package lists", {
    object: 'apt-get',
    next: `add a line "deb <mirror>/${archive} <release> main" to /etc/apt/sources.list if it is missing, then run apt-get update`,
  })
}
