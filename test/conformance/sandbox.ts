/**
 * The conformance test of the sandbox: inspects the running servers of a restored instance from inside their own
 * namespaces.
 */
import { once } from 'node:events'
import { chmod, mkdir, mkdtemp, readdir, readFile, readlink, rm, writeFile } from 'node:fs/promises'
import { type AddressInfo, createServer } from 'node:net'
import { dirname, join } from 'node:path'
import { expect, onTestFinished } from 'vitest'
import type { RestoredInstance } from '../../src/driver-kit/job.ts'
import { INSTANCE_RECORD_FILE } from '../../src/driver-kit/scratch-dir.ts'
import type { DRIVERS } from '../../src/drivers/registry.ts'
import { processesIn } from '../../src/util/process/find-processes.ts'
import { run } from '../../src/util/process/run.ts'
import { findSandboxProblem } from '../../src/util/process/sandbox.ts'

/**
 * Whether Holdfast starts a server for a restored instance. A driver that is added to the registry does not compile
 * until it is listed.
 */
const HAS_SERVER: Record<keyof typeof DRIVERS, boolean> = {
  bucket: false,
  command: false,
  files: false,
  nats: true,
  'postgres-logical': true,
  'postgres-physical': true,
  qdrant: false,
  'raft-cluster': true,
  redis: true,
  rocksdb: false,
  sqlite: false,
  temporal: true,
  vault: false,
}

/** Every server of a test file is started after this module was loaded. */
const MARKER_VARIABLE = 'HOLDFAST_TEST_WORKER_MARKER'
process.env[MARKER_VARIABLE] = 'marker'

const isRoot = process.getuid?.() === 0

/**
 * Fails unless every server of the instance is sandboxed. An instance of a driver without a server must have no
 * process.
 */
export async function expectSandboxed(driver: string, { dir }: RestoredInstance): Promise<void> {
  const servers = await listServers(dir)
  expect(servers.length > 0, `${driver} has a server`).toBe(HAS_SERVER[driver as keyof typeof DRIVERS])
  if (servers.length === 0) return
  const targets = await createMarkers(dir)
  // Redis and PostgreSQL overwrite their environment with a process title, so the processes that started them are
  // checked too.
  for (const { pid, name } of await processesIn(dir)) {
    const environment = await readFile(`/proc/${pid}/environ`, 'utf8').catch(() => '')
    expect.soft(environment.includes(MARKER_VARIABLE), `${name} has the worker's environment`).toBe(false)
  }

  // No process can join the Landlock domain of another one, so landlock.test.ts tests those rules.
  if ((await findSandboxProblem())?.landlockAbi) {
    for (const pid of servers)
      expect(await readFile(`/proc/${pid}/status`, 'utf8')).toMatch(/CapPrm:\s0{15}[02].*NoNewPrivs:\s1.*Seccomp:\s2/s)
    return
  }
  for (const pid of servers) {
    expect.soft(await readFile(`/proc/${pid}/status`, 'utf8'), 'the server runs as root').not.toMatch(/^Uid:.*\b0\b/m)
    expect.soft(await listReachable(targets, enter(pid)), 'markers that the server reaches').toEqual([])
  }
  expect(await listReachable(targets), 'markers that the worker reaches').toEqual(targets)
  const endpoints = await listEndpoints(dir)
  expect(endpoints.length, 'endpoints of the instance').toBeGreaterThan(0)
  expect(await listReachable(endpoints), 'endpoints that the worker can use').not.toEqual([])
  // Only root can act as another user.
  if (isRoot)
    expect
      .soft(await listReachable(endpoints, ['runuser', '-u', 'nobody', '--']), 'endpoints of another user')
      .toEqual([])
}

/** Lists the main server processes in `dir`. Omits their children, and the processes of the sandbox itself. */
async function listServers(dir: string): Promise<number[]> {
  const parents = new Map<number, number>()
  for (const { pid, name } of await processesIn(dir)) {
    const [line, status] = await Promise.all(
      ['cmdline', 'status'].map((file) => readFile(`/proc/${pid}/${file}`, 'utf8').catch(() => '')),
    )
    if (line && status && name !== 'bwrap' && !line.includes('port-forwarder'))
      parents.set(pid, Number(/^PPid:\s+(\d+)/m.exec(status)?.[1]))
  }
  return [...parents].flatMap(([pid, parent]) => (parents.has(parent) ? [] : pid))
}

/**
 * Creates markers that every user of the host can reach: a file, a TCP port, and the Unix socket of a neighbouring
 * instance. Returns them together with the paths of the instance's record and marker file.
 */
async function createMarkers(dir: string): Promise<string[]> {
  const neighbour = await mkdtemp(join(dirname(dir), 'neighbour-'))
  const sockets = await mkdtemp('/tmp/holdfast-marker-')
  const [file, record] = [join(neighbour, 'data'), join(dir, INSTANCE_RECORD_FILE)]
  await mkdir(dirname(record), { recursive: true })
  for (const path of [file, record]) await writeFile(path, '')
  for (const path of [neighbour, sockets]) await chmod(path, 0o755)
  const socket = join(sockets, 'socket')
  const greet = () =>
    createServer((client) =>
      client
        .on('error', () => {})
        .resume()
        .write('marker'),
    )
  const tcp = greet().listen(0, '127.0.0.1')
  const servers = [tcp, greet().listen({ path: socket, writableAll: true })]
  onTestFinished(async () => {
    for (const server of servers) server.close()
    for (const path of [neighbour, sockets, record]) await rm(path, { recursive: true, force: true })
  })
  await Promise.all(servers.map((server) => server.listening || once(server, 'listening')))
  return [
    `file:${file}`,
    `file:${record}`,
    `file:${join(dir, '.holdfast-scratch')}`,
    `unix:${socket}`,
    `tcp:${(tcp.address() as AddressInfo).port}`,
  ]
}

/** Lists the Unix sockets in `dir`, and the TCP ports of the host on which the instance's processes listen. */
async function listEndpoints(dir: string): Promise<string[]> {
  const descriptors = new Set<string>()
  for (const { pid } of await processesIn(dir))
    for (const fd of await readdir(`/proc/${pid}/fd`).catch(() => []))
      descriptors.add(await readlink(`/proc/${pid}/fd/${fd}`).catch(() => ''))
  // In /proc/net/tcp, the state 0A means listening.
  const listening = (await readFile('/proc/net/tcp', 'utf8')).matchAll(/: \w+:(\w+) \S+ 0A (?:\S+ +){5}(\d+)/g)
  const ports = [...listening].flatMap(([, port = '', inode]) =>
    descriptors.has(`socket:[${inode}]`) ? Number.parseInt(port, 16) : [],
  )
  const { stdout } = await run(
    { program: 'find', args: [dir, '-type', 's', '-printf', 'unix:%p\\n'] },
    { accept: [0, 1] },
  )
  return [...ports.map((port) => `tcp:${port}`), ...stdout.split('\n').filter(Boolean)]
}

/** Returns the command prefix that runs a program with the file system and the network of a process. */
const enter = (pid: number): string[] => [
  ...['nsenter', `--target=${pid}`, '--mount', '--net', '--root'],
  ...(isRoot ? [] : ['--user', '--preserve-credentials']),
  '--',
]

/**
 * Prints each reachable target. A forwarder refuses a client by closing its connection, so a TCP port counts only if it
 * answers a request. Perl is used because every Debian system has it in /usr/bin, where the sandbox sees it.
 */
const PROBE = `
  use IO::Socket::INET; use IO::Socket::UNIX; $SIG{PIPE} = 'IGNORE';
  for (@ARGV) {
    my ($kind, $name) = split /:/, $_, 2;
    my $tcp = $kind eq 'tcp' && IO::Socket::INET->new("127.0.0.1:$name");
    print "$_\\n" if $kind eq 'file' ? -e $name : $kind eq 'unix' ? IO::Socket::UNIX->new($name) : $tcp && syswrite($tcp, "GET / HTTP/1.0\\r\\nHost: localhost\\r\\n\\r\\n") && sysread($tcp, my $byte, 1);
  }`

async function listReachable(targets: string[], prefix: string[] = []): Promise<string[]> {
  const [program = '', ...args] = [...prefix, '/usr/bin/perl', '-e', PROBE, ...targets]
  return (await run({ program, args, cwd: '/' }, { timeoutMs: 60_000 })).stdout.split('\n').filter(Boolean)
}
