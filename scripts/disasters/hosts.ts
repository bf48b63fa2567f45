/**
 * Runs separate hosts on one machine. Each host has its own network, processes and file system. A bridge in a further
 * network namespace connects them, and can drop packets silently. The machine's own network is not changed.
 */
import { once } from 'node:events'
import { mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { text } from 'node:stream/consumers'
import { quoteShellArg } from '../../src/core/shell.ts'
import { launch } from '../../src/util/process/launch.ts'
import { run, type RunOptions, type RunResult } from '../../src/util/process/run.ts'
import type { Cleanup } from '../quickstart/stack.ts'
import { findProgram } from '../toolbox/find.ts'

/**
 * The address of each host. The storage servers are hosts of their own, so that one of them can go silent alone.
 * Only Patroni clusters use the second database host of a region.
 */
export const ADDRESSES = {
  east: '10.0.1.10',
  'east-2': '10.0.1.11',
  'east-s3': '10.0.1.20',
  west: '10.0.2.10',
  'west-2': '10.0.2.11',
  'west-s3': '10.0.2.20',
  spare: '10.0.2.30',
  control: '10.0.1.30',
  client: '10.0.4.10',
} as const
export type HostName = keyof typeof ADDRESSES
export const HOST_NAMES = Object.keys(ADDRESSES) as HostName[]

export interface Host {
  /** Runs a bash script as root. The script stops at its first failing command. The default timeout is ten minutes. */
  shell(script: string, options?: RunOptions): Promise<RunResult>
  /**
   * Starts a service, which is restarted five seconds after it exits, as under systemd. Its output goes to
   * `<host>-<name>.log`.
   */
  startService(name: string, script: string): Promise<void>
  /** Kills every process, as a power failure would, and keeps the files. */
  powerOff(): Promise<void>
  /** Starts the services again after `powerOff`. */
  powerOn(): Promise<void>
  /** Returns the path under which this process can read and write a file of the host. */
  path(file: string): string
}

export interface Network {
  hosts: Record<HostName, Host>
  /** Silently drops all packets between two groups of hosts. By default, the second group is every other host. */
  cut(some: readonly HostName[], others?: readonly HostName[]): Promise<void>
  /** Ends all cuts. */
  heal(): Promise<void>
}

const HOST_ENVIRONMENT = ['PATH=/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin', 'HOME=/root', 'LANG=C.UTF-8']
const NAMESPACES = ['--net', '--pid', '--mount', '--uts', '--ipc']

/**
 * Boots all hosts. Requires root.
 *
 * @param dir - The folder for logs. All hosts see it under the same path.
 * @param mounts - Further files and folders of the machine that the hosts see, as `source:target`.
 */
export async function startNetwork(dir: string, mounts: readonly string[], cleanup: Cleanup): Promise<Network> {
  const bridge = await startNamespaces(['--net', 'sh', '-c', 'echo ready; read _'], cleanup)
  const configure = (pid: number, program: string, stdin: string) =>
    run({
      program: 'nsenter',
      args: [`--target=${pid}`, '--net', findProgram(program), program === 'ip' ? '-batch' : '-f', '-'],
      stdin,
    })
  await configure(bridge, 'ip', 'link add bridge0 type bridge\nlink set bridge0 up\n')
  await configure(bridge, 'nft', 'table bridge faults { chain forward { type filter hook forward priority 0; }; }\n')
  const root = join(dir, 'root')
  await mkdir(root)

  const boot = async (name: HostName) => {
    const bootArgs = [join(import.meta.dirname, 'boot.sh'), name, root, `${dir}:${dir}`, ...mounts]
    const parent = await startNamespaces(
      [...NAMESPACES, '--fork', '--kill-child', 'env', '-i', ...HOST_ENVIRONMENT, ...bootArgs],
      cleanup,
    )
    const pid = Number((await run({ program: 'pgrep', args: ['--parent', String(parent)] })).stdout)
    await writeFile(join(dir, `${name}.pid`), `${pid}\n`)
    await configure(
      bridge,
      'ip',
      `link add ${name} type veth peer name eth0 netns ${pid}\nlink set ${name} master bridge0 up\n`,
    )
    await configure(pid, 'ip', `link set lo up\naddress add ${ADDRESSES[name]}/16 dev eth0\nlink set eth0 up\n`)
    return [name, openHost(pid, join(dir, name))] as const
  }
  const hosts = Object.fromEntries(await Promise.all(HOST_NAMES.map(boot))) as Network['hosts']
  const toSet = (names: readonly HostName[]) => `{ ${names.map((name) => ADDRESSES[name]).join(', ')} }`
  // ARP still passes. Otherwise the sender's kernel would report "no route to host" after three seconds.
  const drop = (from: string, to: string) => `add rule bridge faults forward ip saddr ${from} ip daddr ${to} drop\n`
  return {
    hosts,
    async cut(some, others = HOST_NAMES.filter((name) => !some.includes(name))) {
      await configure(bridge, 'nft', drop(toSet(some), toSet(others)) + drop(toSet(others), toSet(some)))
    },
    heal: async () => void (await configure(bridge, 'nft', 'flush chain bridge faults forward\n')),
  }
}

/**
 * Runs `unshare`, and returns its process ID. Its program must print a line when it is ready, and exit when its input
 * closes.
 */
async function startNamespaces(args: string[], cleanup: Cleanup): Promise<number> {
  const { child, pid, exited } = launch({ program: 'unshare', args }, 'pipe')
  const { stdin, stdout, stderr } = child
  if (!stdin || !stdout || !stderr) throw new Error('unshare has no pipes')
  cleanup.add(async () => {
    stdin.destroy()
    await exited
  })
  const failure = text(stderr)
  if (await Promise.race([once(stdout, 'data').then(() => true), exited.then(() => false)])) return pid
  throw new Error(`Cannot create a test host, which needs root, namespaces and overlayfs: ${await failure}`)
}

function openHost(pid: number, logPrefix: string): Host {
  const services = new Map<string, string>()
  const shell: Host['shell'] = (script, options) => {
    const args = [
      `--target=${pid}`,
      ...NAMESPACES,
      'env',
      '-i',
      ...HOST_ENVIRONMENT,
      'bash',
      '-eo',
      'pipefail',
      '-c',
      script,
    ]
    return run({ program: 'nsenter', args }, { timeoutMs: 600_000, ...options })
  }
  const startService: Host['startService'] = async (name, script) => {
    services.set(name, script)
    const loop = quoteShellArg(`while :; do ${script}; sleep 5; done`)
    await shell(`setsid -f bash -c ${loop} </dev/null >>${quoteShellArg(`${logPrefix}-${name}.log`)} 2>&1`)
  }
  return {
    shell,
    startService,
    // In a PID namespace, -1 means every process of the namespace except the first one and the sender.
    powerOff: async () => void (await shell('kill -KILL -1')),
    async powerOn() {
      for (const [name, script] of services) await startService(name, script)
    },
    path: (file) => `/proc/${pid}/root${file}`,
  }
}
