/** Starts a local sshd as the current user, with its own keys and configuration. */
import { connect } from 'node:net'
import { mkdir, readFile, writeFile } from 'node:fs/promises'
import { userInfo } from 'node:os'
import { join } from 'node:path'
import { run } from '../../src/util/process/run.ts'
import { findProgram } from './find.ts'
import { freePort } from './ports.ts'
import { type Server, createServerDir, startServer } from './server.ts'

export interface SshOptions {
  /** Directory for the keys, configuration and log. Defaults to a temporary directory that `stop()` removes. */
  dir?: string
  port?: number
  /**
   * Lines for sshd_config. They override the defaults, because they are written first and sshd uses the first value of
   * a name.
   */
  settings?: readonly string[]
}

export interface SshServer extends Server {
  host: string
  port: number
  user: string
  /** Path of a private key that clients can log in with. */
  identityFile: string
  /** Path of a known_hosts file that contains the server's host key. */
  knownHostsFile: string
}

const HOST = '127.0.0.1'

/** Starts the server, and resolves once it responds. Reuses existing keys in the directory. */
export async function startSsh(options: SshOptions = {}): Promise<SshServer> {
  const program = findProgram('sshd')
  const { dir, remove } = await createServerDir(options.dir, 'holdfast-sshd-')
  const port = options.port ?? (await freePort())
  const { username: user } = userInfo()
  // An sshd that runs as root needs this privilege separation directory, which is missing on systems without init.
  if (process.getuid?.() === 0) await mkdir('/run/sshd', { recursive: true, mode: 0o755 })
  const [hostKey, identityFile] = [join(dir, 'host_key'), join(dir, 'identity')]
  for (const file of [hostKey, identityFile]) await ensureKey(file)
  const knownHostsFile = join(dir, 'known_hosts')
  await writeFile(knownHostsFile, `[${HOST}]:${port} ${await readFile(`${hostKey}.pub`, 'utf8')}`)
  const configFile = join(dir, 'sshd_config')
  await writeFile(
    configFile,
    [...(options.settings ?? []), ...buildConfigLines({ dir, port, user, hostKey, identityFile }), ''].join('\n'),
  )
  const server = await startServer({
    what: `sshd on ${HOST}:${port}`,
    // Run in the foreground and log to stderr.
    command: { program, args: ['-D', '-e', '-f', configFile], cwd: dir },
    logFile: join(dir, 'sshd.log'),
    isReady: () => hasSshBanner(port),
    cleanUp: remove,
  })
  const stop = async () => {
    const sessions = await listSessionPids(server.pid)
    await server.stop()
    for (const pid of sessions) terminateIfRunning(pid)
  }
  return { host: HOST, port, user, identityFile, knownHostsFile, pid: server.pid, stop }
}

/**
 * Returns the PIDs of sshd's session processes. Each has its own process group, so stopping sshd does not stop them.
 */
async function listSessionPids(pid: number): Promise<number[]> {
  const children = await readFile(`/proc/${pid}/task/${pid}/children`, 'utf8').catch(() => '')
  return children.split(' ').filter(Boolean).map(Number)
}

function terminateIfRunning(pid: number): void {
  try {
    process.kill(pid, 'SIGTERM')
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code !== 'ESRCH') throw error
  }
}

async function ensureKey(file: string): Promise<void> {
  if (await readFile(file).catch(() => undefined)) return
  await run({ program: 'ssh-keygen', args: ['-q', '-t', 'ed25519', '-N', '', '-C', 'holdfast test', '-f', file] })
}

interface SshdSettings {
  dir: string
  port: number
  user: string
  hostKey: string
  identityFile: string
}

function buildConfigLines({ dir, port, user, hostKey, identityFile }: SshdSettings): string[] {
  return [
    `Port ${port}`,
    // Keeps sessions from running the user's shell profile, which can cost more than the command.
    `SetEnv HOME=${dir}`,
    `ListenAddress ${HOST}`,
    `HostKey ${hostKey}`,
    `AuthorizedKeysFile ${identityFile}.pub`,
    `PidFile ${join(dir, 'sshd.pid')}`,
    `AllowUsers ${user}`,
    'PermitRootLogin prohibit-password',
    'PasswordAuthentication no',
    'KbdInteractiveAuthentication no',
    'UsePAM no',
    // sshd would otherwise reject key files below the world-writable temporary directory.
    'StrictModes no',
    'X11Forwarding no',
    'PrintMotd no',
  ]
}

function hasSshBanner(port: number): Promise<boolean> {
  return new Promise((resolve) => {
    const socket = connect(port, HOST)
    socket.setTimeout(1_000, () => socket.destroy())
    socket.once('data', (line) => {
      resolve(String(line).startsWith('SSH-'))
      socket.destroy()
    })
    socket.once('error', () => {})
    socket.once('close', () => resolve(false))
  })
}
