/**
 * Runs a program on untrusted data in a bubblewrap sandbox. The program sees its own folder and the system's programs,
 * but not the worker's environment, files, processes or network. SECURITY.md has the threat model. Where bubblewrap
 * cannot create its namespaces, Landlock takes its place.
 *
 * @see https://github.com/containers/bubblewrap
 */
import { existsSync, realpathSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { hasErrorCode, messageOf } from '../../core/errors.ts'
import { cacheDir, type Command, requireProgram } from './command.ts'
import { OWN_PASSWD_ENTRY, resolveRunAsUser, SCRATCH_PASSWD_ENTRY, SCRATCH_USER } from './launch.ts'
import { run } from './run.ts'
import { confineWithLandlock, probeLandlock } from './landlock.ts'
import { buildSeccompFilter } from './seccomp.ts'
import { createProcessTempDir } from '../filesystem/process-temp-dir.ts'

/**
 * A TCP port on an IPv4 loopback address, by default 127.0.0.1. It has the same address inside and outside of the
 * sandbox.
 */
export interface Endpoint {
  address?: string
  port: number
  /**
   * For `listens`: the host's address, instead of `address`, at which everyone can connect. The server must require a
   * password.
   */
  publicAddress?: string
}

/** The resources of a sandbox. Files and folders appear at their own paths. */
export interface Sandbox {
  /** The writable working directory. */
  dir: string
  writable?: readonly string[]
  /** Read-only paths, in addition to the system's programs and the command's own program. Missing paths are ignored. */
  readable?: readonly string[]
  /**
   * The ports of the server. Only the worker's user and root can connect from the host. Until the server listens, a
   * connection is accepted and closed. With `listens` or `peers`, the command must stay in the foreground.
   */
  listens?: readonly Endpoint[]
  /** The ports of the host that the program may connect to. */
  peers?: readonly Endpoint[]
  /** The folders with Unix sockets that the program may connect to. */
  sockets?: readonly string[]
  /** If true, the parts of the server call each other at ports that it chooses itself. */
  hasInternalPorts?: boolean
  /** If true, the sandbox is not killed when its parent exits. */
  outlivesWorker?: boolean
  /**
   * If true, a root worker runs the command as root. Such a program is trusted, and its sandbox only keeps other users
   * out, so Landlock is not used for it.
   */
  keepsRoot?: boolean
}

/** Why this process cannot use bubblewrap, and how to fix that. Programs then share the worker's namespaces. */
export interface SandboxProblem {
  reason: string
  next: string
  /** The version of Landlock that confines the programs instead. If absent, the programs run without a sandbox. */
  landlockAbi?: number
}

/**
 * The ways to create a sandbox. Root needs no user namespace, except in a container. Most containers cannot mount
 * another /proc.
 */
interface Mode {
  isPrivileged: boolean
  hasProc: boolean
}

const PROGRAM_FOLDERS = ['bin', 'sbin', 'lib', 'lib64', 'libexec', 'share']
const SYSTEM_PATHS = [
  ...['/', '/usr', '/usr/local'].flatMap((prefix) => PROGRAM_FOLDERS.map((name) => join(prefix, name))),
  ...'alternatives group hosts ld.so.cache locale.alias localtime nsswitch.conf ssl/certs'
    .split(' ')
    .map((name) => `/etc/${name}`),
  // Servers size their thread pools and caches by these.
  ...['/sys/devices/system/cpu', '/sys/fs/cgroup'],
]

/**
 * Returns a command that runs `command` in a sandbox, with no environment but `command.env`. A root worker runs it as
 * `command.user` or `SCRATCH_USER`, and the caller must give that user the folder. PID files in the folder have the
 * PIDs of the sandbox's own namespace.
 *
 * If this machine allows no sandbox (see `findSandboxProblem`), only the environment and the working directory are
 * changed.
 *
 * @throws TOOL_MISSING if the program is not installed.
 */
export async function sandboxed(command: Command, sandbox: Sandbox): Promise<Command> {
  const mode = await findMode()
  const resolved = { ...command, program: requireProgram(command), cwd: sandbox.dir, env: emptyEnvironment(command) }
  if (!('reason' in mode)) return { ...wrap(resolved, sandbox, mode), displayed: command }
  if (!mode.landlockAbi || sandbox.keepsRoot) return resolved
  // Only `command.user` changes the user. Without a mount namespace, another one could not pass root's private folders.
  return { ...confine(resolved, sandbox, mode.landlockAbi), displayed: command }
}

/**
 * Returns a command that reads the restored file or folder `path` in a sandbox, and can change no file. It keeps the
 * worker's user, because the owner of `path` must not change. A root worker in a container uses no sandbox, because it
 * could not read other users' files from inside one.
 */
export async function sandboxedReader(command: Command, path: string): Promise<Command> {
  const mode = await findMode()
  const resolved = { ...command, program: requireProgram(command), env: emptyEnvironment(command) }
  if ('reason' in mode && mode.landlockAbi) {
    const sandbox = { dir: await ensureReadersTempDir(), readable: [path] }
    return { ...confine(resolved, sandbox, mode.landlockAbi), displayed: command }
  }
  if ('reason' in mode || (process.getuid?.() === 0 && !mode.isPrivileged)) return resolved
  return { ...wrap(resolved, { readable: [path], keepsRoot: true }, { ...mode, hasProc: false }), displayed: command }
}

let readersTempDir: string | undefined

/** Returns the folder for the temporary files of readers under Landlock, such as SQLite's sort files. */
async function ensureReadersTempDir(): Promise<string> {
  // The system may delete an old temporary folder.
  if (readersTempDir && existsSync(readersTempDir)) return readersTempDir
  const dir = await createProcessTempDir('readers')
  process.once('exit', () => rmSync(dir, { recursive: true, force: true }))
  readersTempDir = dir
  return dir
}

/** Returns the reason why programs run without bubblewrap, or undefined if it works. */
export async function findSandboxProblem(): Promise<SandboxProblem | undefined> {
  const mode = await findMode()
  return 'reason' in mode ? mode : undefined
}

let workingMode: Mode | SandboxProblem | undefined

/** Finds the first mode that works. A failure is not cached, so that a fix needs no restart of the worker. */
async function findMode(): Promise<Mode | SandboxProblem> {
  if (workingMode) return workingMode
  const mode = await probeBubblewrap()
  if ('reason' in mode) mode.landlockAbi = await probeLandlock(SYSTEM_PATHS)
  if (!('reason' in mode) || mode.landlockAbi) workingMode = mode
  return mode
}

async function probeBubblewrap(): Promise<Mode | SandboxProblem> {
  let reason = ''
  for (const isPrivileged of process.getuid?.() === 0 ? [true, false] : [false])
    for (const hasProc of [true, false]) {
      const mode = { isPrivileged, hasProc }
      try {
        const { exitCode, stderr } = await run(wrap({ program: '/bin/true', args: [] }, undefined, mode), {
          accept: [0, 1, 126, 127],
        })
        if (exitCode === 0) return mode
        reason = stderr.trim()
      } catch (error) {
        // A temporary failure, such as a lack of processes, must not turn the sandbox off.
        if (!hasErrorCode(error, 'TOOL_MISSING', 'CONFIG_INVALID')) throw error
        return { reason: messageOf(error), next: 'install bubblewrap, for example with: sudo apt install bubblewrap' }
      }
    }
  return { reason, next: 'allow user namespaces for bubblewrap; see docs/running.md#the-sandbox' }
}

function emptyEnvironment({ env }: Command): Command['env'] {
  const unset = Object.fromEntries(Object.keys(process.env).map((name) => [name, undefined]))
  return { ...unset, PATH: '/usr/local/bin:/usr/bin:/bin', ...env }
}

/**
 * Builds the chain of programs: the host's forwarder, bubblewrap, the change of user, the sandbox's forwarder, and the
 * command.
 */
function wrap(command: Command, sandbox: Partial<Sandbox> | undefined, { isPrivileged, hasProc }: Mode): Command {
  // A root worker must not run untrusted data as root. Any other worker has no user to change to.
  const user = sandbox?.keepsRoot ? undefined : (resolveRunAsUser(command.user) ?? resolveRunAsUser(SCRATCH_USER))
  const setUser = user
    ? [requireProgram({ program: 'setpriv' }), `--reuid=${user.uid}`, `--regid=${user.gid}`, '--clear-groups']
    : []

  // Hide the host's processes and network. Only the forwarders carry connections into and out of the sandbox.
  const bwrap = [
    requireProgram({ program: 'bwrap' }),
    '--unshare-pid',
    '--unshare-net',
    '--unshare-ipc',
    '--seccomp',
    '9',
  ]
  const { hostSide, sandboxSide } = buildForwarders(sandbox)

  // Root keeps only the capabilities that it needs to change the user, or to use the files of other users.
  if (isPrivileged) {
    const capabilities = user ? ['SETUID', 'SETGID', 'DAC_READ_SEARCH'] : ['DAC_OVERRIDE']
    bwrap.push('--cap-drop', 'ALL')
    for (const name of capabilities) bwrap.push('--cap-add', `CAP_${name}`)
  }

  // With a forwarder on the host, the parent is that forwarder and not the worker, and the sandbox is useless without
  // it.
  if (!sandbox?.outlivesWorker || hostSide.length > 0) bwrap.push('--die-with-parent')

  // Temporal does not start without /proc/self/exe, and the dynamic loader needs it to find the libraries next to a
  // program.
  if (hasProc) bwrap.push('--proc', '/proc')
  else bwrap.push('--symlink', realpathSync(command.program), '/proc/self/exe')

  // The file system starts empty. The sandbox's forwarder runs inside, so it needs its interpreter and its script too.
  const forwarderFiles = sandboxSide.slice(0, 2)
  bwrap.push('--dev', '/dev')
  for (const path of ['/tmp', '/dev/shm']) bwrap.push('--perms', '1777', '--tmpfs', path)
  bwrap.push(...buildMounts([command.program, ...forwarderFiles], sandbox))
  bwrap.push('--perms', '0644', '--ro-bind-data', '8', '/etc/passwd')
  bwrap.push('--chdir', sandbox?.dir ? realpathSync(sandbox.dir) : '/', '--')

  // bubblewrap reads /etc/passwd and the seccomp filter from file descriptors 8 and 9, so a shell opens them first.
  const passwdInput = `8< <(printf '%s\\n' "$(</etc/passwd)" ${SCRATCH_PASSWD_ENTRY} ${OWN_PASSWD_ENTRY})`
  const filterInput = `9< <(printf '${buildSeccompFilter().replace(/../g, '\\x$&')}')`
  const openInputs = [
    requireProgram({ program: 'bash' }),
    '--norc',
    '-c',
    `exec "$@" ${passwdInput} ${filterInput}`,
    'sandbox',
  ]

  // A privileged bubblewrap needs root, so the user changes inside the sandbox. Otherwise it changes before bubblewrap
  // starts.
  const chain = [...hostSide]
  if (isPrivileged) {
    chain.push(...openInputs, ...bwrap)
    if (user) chain.push(...setUser, '--inh-caps=-all')
  } else {
    chain.push(...setUser, ...openInputs, ...bwrap)
  }
  chain.push(...sandboxSide, command.program, ...command.args)

  // The chain changes the user itself, so the launcher must not.
  const [program = '', ...args] = chain
  return { ...command, program, args, user: undefined, hasBulkOutput: false }
}

/**
 * Translates a sandbox to a Landlock policy. Landlock has no private /tmp, so the working directory takes its place.
 */
function confine(command: Command, sandbox: Sandbox, abi: number): Command {
  const toPorts = (endpoints: readonly Endpoint[] = []) => endpoints.map(({ port }) => port)
  const policy = {
    ...sandbox,
    ...listPaths([command.program], sandbox),
    listens: toPorts(sandbox.listens),
    peers: toPorts(sandbox.peers),
  }
  // Node accepts a missing openssl.cnf, but not a forbidden one.
  const env = { ...command.env, TMPDIR: sandbox.dir, OPENSSL_CONF: '/dev/null' }
  return confineWithLandlock({ ...command, env }, policy, abi)
}

function listPaths(programs: string[], sandbox: Partial<Sandbox> | undefined) {
  const writable = (sandbox?.dir ? [sandbox.dir, ...(sandbox.writable ?? [])] : []).flatMap((path) => [
    path,
    realpathSync(path),
  ])
  // A program's folder that also has the sandbox is likely to have other data too.
  const installed = programs
    .flatMap(listInstallationPaths)
    .filter((path) => !writable.some((dir) => isInside(dir, path)))
  const readable = [...SYSTEM_PATHS, ...installed, ...(sandbox?.readable ?? []), ...(sandbox?.sockets ?? [])]
  return { writable, readable: readable.filter(existsSync) }
}

function buildMounts(programs: string[], sandbox: Partial<Sandbox> | undefined): string[] {
  const { writable, readable } = listPaths(programs, sandbox)
  const mounts: string[] = []
  const roots: string[] = []
  // A parent is mounted before its children.
  for (const path of [...new Set([...writable, ...readable])].sort()) {
    const isWritable = writable.includes(path)
    const parent = roots.findLast((root) => isInside(path, root))
    if (parent && writable.includes(parent) === isWritable && !sandbox?.writable?.includes(path)) continue
    roots.push(path)
    // bubblewrap would create the missing parents with mode 0700.
    mounts.push(...(parent ? [] : ['--dir', join(path, '..')]), isWritable ? '--bind' : '--ro-bind', path, path)
  }
  return mounts
}

/**
 * Returns the paths that a program needs: its file, and the programs, libraries and shared files of its installation
 * prefix.
 */
function listInstallationPaths(program: string): string[] {
  const file = realpathSync(program)
  if (isInside(file, cacheDir())) return [program, file, cacheDir()]
  const prefix = /^.*\/usr(?=\/(?:s?bin|lib)\/)|^.*(?=\/s?bin\/[^/]+$)/.exec(file)?.[0]
  // Applications keep their private data in ~/.local/share.
  const names = prefix ? PROGRAM_FOLDERS.filter((name) => name !== 'share' || !prefix.endsWith('/.local')) : []
  return [program, file, ...names.map((name) => `${prefix}/${name}`)]
}

const isInside = (path: string, folder: string): boolean => path.startsWith(`${folder}/`)

function buildForwarders({ listens = [], peers = [] }: Partial<Sandbox> = {}): {
  hostSide: string[]
  sandboxSide: string[]
} {
  const build = (side: string, accepted: readonly Endpoint[], dialed: readonly Endpoint[]) => {
    const toRoute = ({ address = '127.0.0.1', port, publicAddress }: Endpoint) => [
      side === 'host' && publicAddress ? { host: publicAddress, port, isPublic: true } : { host: address, port },
      { path: `.port-${address}-${port}` },
    ]
    const routes = [...accepted.map(toRoute), ...dialed.map((endpoint) => toRoute(endpoint).reverse())]
    const script = fileURLToPath(new URL('./port-forwarder.mjs', import.meta.url))
    return routes.length > 0 ? [process.execPath, script, side, JSON.stringify(routes)] : []
  }
  return { hostSide: build('host', listens, peers), sandboxSide: build('sandbox', peers, listens) }
}
