/** Boots a minimal Debian with a real systemd, PostgreSQL and sudo in a container without a network. Needs root. */
import { hash } from 'node:crypto'
import { mkdir, readFile, rename, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { cacheDir } from '../../src/util/process/command.ts'
import { withLock } from '../../src/util/process/lock.mjs'
import { type Daemon, run, type RunResult, startDaemon } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { pathExists } from '../../src/util/filesystem/missing-files.ts'
import { findDebianMirror } from './debian-release.ts'

const RELEASE = 'bookworm'
const PACKAGES = ['systemd-sysv', 'dbus', 'sudo', 'postgresql', 'age', 'zstd', 'bubblewrap']
const ANY_EXIT = Array.from({ length: 256 }, (_, code) => code)

export interface SystemdMachine {
  /** The machine's root directory on the host. */
  root: string
  /** Runs a shell script in a login shell of the machine, and returns its result whatever the exit code. */
  shell(user: string, script: string): Promise<RunResult>
  /** Shuts the machine down, and waits until it has booted again. */
  reboot(): Promise<void>
  stop(): Promise<void>
}

/**
 * Boots a fresh copy of the cached root directory.
 *
 * @param dir - An existing directory for the copy and the console log.
 * @param binds - Read-only mounts, as `<host path>:<path in the machine>`.
 */
export async function bootSystemdMachine(dir: string, binds: readonly string[]): Promise<SystemdMachine> {
  const root = join(dir, 'root')
  await run({ program: 'cp', args: ['--archive', await ensureRootTemplate(), root] })
  const args = [
    '--directory',
    root,
    '--machine',
    `holdfast-${process.pid}`,
    '--boot',
    '--register=no',
    '--keep-unit',
    '--private-network',
  ]
  args.push('--console=pipe', '--link-journal=no', ...binds.map((bind) => `--bind-ro=${bind}`))
  let container: Daemon
  const shell = async (user: string, script: string) => {
    // The only child of systemd-nspawn is the machine's init process.
    const init = (await readFile(`/proc/${container.pid}/task/${container.pid}/children`, 'utf8')).trim()
    const login = ['runuser', '--login', user, '--command', script]
    return run(
      { program: 'nsenter', args: ['--target', init, '--all', ...login] },
      { accept: ANY_EXIT, timeoutMs: 300_000 },
    )
  }
  const boot = async () => {
    container = await startDaemon({ program: 'systemd-nspawn', args }, { logFile: join(dir, 'console.log') })
    const isBooted = async () =>
      /^(running|degraded)$/m.test((await shell('root', 'systemctl is-system-running --wait')).stdout)
    await until(isBooted, { timeoutMs: 300_000, everyMs: 500, label: `the machine in ${root} to boot` })
  }
  const stop = async () => {
    // systemd-nspawn turns SIGTERM into an orderly shutdown.
    process.kill(container.pid, 'SIGTERM')
    await container.exited
  }
  await boot()
  return { root, shell, stop, reboot: () => stop().then(boot) }
}

/** Returns the cached root directory. The first call builds it, which takes a minute or two. */
async function ensureRootTemplate(): Promise<string> {
  const template = join(cacheDir(), `systemd-root-${RELEASE}-${hash('sha256', PACKAGES.join()).slice(0, 8)}`)
  await withLock(template, async () => {
    if (await pathExists(template)) return
    const staging = `${template}.partial`
    await rm(staging, { recursive: true, force: true })
    await mkdir(cacheDir(), { recursive: true })
    const args = ['--variant=apt', `--include=${PACKAGES.join()}`, RELEASE, staging, await findDebianMirror(undefined)]
    // A mount namespace keeps the mounts of an interrupted build away from the host.
    await run({ program: 'unshare', args: ['--mount', 'mmdebstrap', ...args] })
    await rename(staging, template)
  })
  return template
}
