/** Finds the toolbox programs on PATH or in the cache, and installs any that are missing. */
import { HoldfastError, messageOf } from '../../src/core/errors.ts'
import { withLock } from '../lock.mjs'
import { debianPackages, installDebian, mayInstallDebian } from './debian.ts'
import { installFalkorDB, mayInstallFalkorDB } from './falkordb-install.ts'
import { lookUp } from './find.ts'
import { cacheDir, ENGINES, FAST_SUITE, OPTIONAL, PAIR, type Program } from './programs.ts'
import { installReady } from './ready.ts'
import { installFromReleases, mayUnpackDebian } from './releases.ts'

export type Progress = (line: string) => void

export interface EnsureOptions {
  /** The programs to install. Defaults to `PAIR` and `ENGINES`. */
  only?: readonly Program[]
  /** Receives progress messages. Defaults to stderr. */
  progress?: Progress
  signal?: AbortSignal
}

/**
 * Installs the missing programs under a lock. Returns immediately if none are missing.
 *
 * @throws TOOL_MISSING if programs cannot be installed on this machine. The error names them and the next step.
 */
export async function ensureToolbox(options: EnsureOptions = {}): Promise<void> {
  if (missing(options.only).length === 0) return
  const progress = options.progress ?? toStderr
  const onWait = () => progress('another run is installing programs: waiting for it')
  await withLock(`toolbox ${cacheDir()}`, () => install(missing(options.only), progress, options.signal), {
    onWait,
    signal: options.signal,
  })
}

/**
 * Installs the programs for `npm test`.
 *
 * @throws TOOL_MISSING if any program cannot be installed, because that suite must not skip tests.
 */
export async function ensureForFastTests(options: Omit<EnsureOptions, 'only'> = {}): Promise<void> {
  await ensureToolbox({ ...options, only: FAST_SUITE })
  // The tests accept Vault or OpenBao. Vault is available only from conda-forge, which needs a conda client.
  if (lookUp('vault') || lookUp('bao')) return
  const install = (program: string) => ensureToolbox({ ...options, only: OPTIONAL.filter(({ name }) => name === program) })
  await install('vault').catch(() => install('bao'))
}

/** Installs the programs of `npm run test:slow`. If an engine or another version cannot be installed, its tests are skipped. */
export async function ensureForSlowTests(options: Omit<EnsureOptions, 'only'> = {}): Promise<void> {
  const progress = options.progress ?? toStderr
  const beyond = beyondReach(missing(ENGINES))
  for (const { message, next } of beyond.map(byHand)) progress(`${message}; tests that need it are skipped. To have it: ${next}`)
  const programs = beyond.flatMap((way) => way.programs)
  await ensureToolbox({ ...options, only: [...PAIR, ...ENGINES].filter((program) => !programs.includes(program)) })
  const optional = Map.groupBy(OPTIONAL, ({ name, from }) => ('release' in from ? from.release : name))
  for (const only of optional.values())
    await ensureToolbox({ ...options, only }).catch((error: unknown) => {
      if (options.signal?.aborted) throw error
      progress(`${messageOf(error)}; tests that need it are skipped`)
    })
}

function missing(only: readonly Program[] = [...PAIR, ...ENGINES]): Program[] {
  return only.filter(({ name }) => !lookUp(name))
}

function toStderr(line: string): void {
  process.stderr.write(`${line}\n`)
}

async function install(programs: readonly Program[], progress: Progress, signal: AbortSignal | undefined): Promise<void> {
  const [beyond] = beyondReach(programs)
  if (beyond) throw byHand(beyond)
  const packages = debianPackages(programs)
  if (packages.length > 0) await installDebian(packages, progress, signal)
  for (const { name, from } of programs) if ('ready' in from) await installReady(name, from.ready, progress, signal)
  if (programs.some(({ from }) => 'wheel' in from)) await installFalkorDB(progress, signal)
  await installFromReleases(programs, progress, signal)
  const still = programs.filter((program) => !lookUp(program.name))
  if (still.length === 0) return
  const object = still.map(({ name }) => name).join(', ')
  const next = [...new Set(still.map(({ install }) => install))].join('; ')
  throw new HoldfastError('TOOL_MISSING', `installed, and yet not there: ${object}`, { object, next })
}

interface Beyond {
  programs: readonly Program[]
  /** The prerequisite that this machine lacks. */
  takes: string
  next: string
}

/** Returns the programs that cannot be installed on this machine, grouped by the missing prerequisite. */
function beyondReach(programs: readonly Program[]): Beyond[] {
  const debian = mayInstallDebian() ? [] : programs.filter(({ from }) => 'debian' in from)
  const wheel = mayInstallFalkorDB() ? [] : programs.filter(({ from }) => 'wheel' in from)
  const release = mayUnpackDebian() ? [] : programs.filter(({ from }) => 'release' in from)
  const command = `sudo apt-get install --no-install-recommends ${debianPackages(debian).join(' ')}`
  return [
    { programs: debian, takes: 'root and apt-get', next: command },
    { programs: wheel, takes: 'Debian on an x86-64 processor', next: 'use such a machine' },
    { programs: release, takes: 'Debian', next: 'use such a machine' },
  ].filter((way) => way.programs.length > 0)
}

function byHand({ programs, takes, next }: Beyond): HoldfastError {
  const names = programs.map(({ name }) => name).join(', ')
  return new HoldfastError('TOOL_MISSING', `missing on this machine, and installing it takes ${takes}: ${names}`, { object: names, next })
}
