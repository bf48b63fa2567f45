/**
 * Confines a program with Landlock and a seccomp filter. Neither needs a namespace or a privilege, so both work under the
 * default profiles of containers.
 *
 * @see https://docs.kernel.org/userspace-api/landlock.html
 */
import { existsSync, readFileSync, statSync } from 'node:fs'
import { ignoreErrorCodes } from '../../core/errors.ts'
import { type Command, requireProgram } from './command.ts'
import { run } from './run.ts'
import { buildSeccompFilter, SYSTEM_CALLS } from './seccomp.ts'

/** Everything that a confined program may use. Rights add up, so a path below a writable folder is writable too. */
export interface LandlockPolicy {
  readable: readonly string[]
  writable?: readonly string[]
  /** The folders with Unix sockets that the program may connect to. */
  sockets?: readonly string[]
  /** The TCP ports that the program may listen on, and connect to. Landlock cannot restrict the address. */
  listens?: readonly number[]
  peers?: readonly number[]
  /** If true, the program may also listen on and connect to its own ports and the kernel's range of ephemeral ports. */
  hasInternalPorts?: boolean
}

/** The version of Landlock's interface that introduced each restriction. */
const FIRST_ABI = { renames: 2, truncation: 3, tcp: 4, deviceControl: 5, scopes: 6, unixSockets: 9 }

// The constants LANDLOCK_ACCESS_FS_* and LANDLOCK_ACCESS_NET_*.
const EXECUTE = 1 << 0
const WRITE_FILE = 1 << 1
const READ_FILE = 1 << 2
const READ_DIR = 1 << 3
const TRUNCATE = 1 << 14
const IOCTL_DEV = 1 << 15
const RESOLVE_UNIX = 1 << 16
const BIND_TCP = 1
const CONNECT_TCP = 2
/** Restricts signals and abstract Unix sockets to the sandbox. */
const ALL_SCOPES = 3

/** The files that bubblewrap would provide itself. */
const READABLE_FILES = ['/etc/passwd', '/dev/random', '/dev/urandom', '/proc/cpuinfo', '/proc/meminfo', '/proc/self']
const WRITABLE_FILES = ['/dev/null', '/dev/zero']

/**
 * Applies the rules, and executes the program. Node cannot make these system calls, and Perl is part of every Debian
 * system. A rule is `RIGHTS:PATH` or `RIGHTS:FIRST_PORT-LAST_PORT`. The calls 444 to 446 create a ruleset, add a rule and
 * enforce the ruleset. The options 38 and 22 of prctl forbid new privileges and install the filter. Root keeps only
 * CAP_DAC_OVERRIDE, with which it opens the restored files of other users.
 */
const LAUNCHER = String.raw`
  sub check { $_[0] >= 0 or die "sandbox: $_[1]: $!\n"; $_[0] }
  my $restricted = pack 'Q3', splice @ARGV, 0, 3;
  my $filter = pack 'H*', shift;
  my $ruleset = check syscall(444, $restricted, length $restricted, 0), 'Landlock';
  while ((my $rule = shift) ne '--') {
    my ($rights, $object) = split /:/, $rule, 2;
    if ($object =~ /^(\d+)-(\d+)$/) {
      check syscall(445, $ruleset, 2, my $port = pack('QQ', $rights, $_), 0), "port $_" for $1 .. $2;
    } elsif (sysopen my $file, $object, 010000000) {
      check syscall(445, $ruleset, 1, my $path = pack('Ql', $rights, fileno $file), 0), $object;
    }
  }
  check syscall(${SYSTEM_CALLS.prctl}, 38, 1, 0, 0, 0), 'no_new_privs';
  my ($header, $sets) = (pack('Ll', 0x20080522, 0), pack 'x24');
  check syscall(${SYSTEM_CALLS.capget}, $header, $sets), 'capget';
  check syscall(${SYSTEM_CALLS.capset}, $header, $sets &= pack 'LL x16', 2, 2), 'capset' if $sets =~ /[^\0]/;
  check syscall(446, $ruleset, 0), 'Landlock';
  check syscall(${SYSTEM_CALLS.prctl}, 22, 2, my $program = pack('S x6 P', length($filter) / 8, $filter), 0, 0), 'seccomp';
  exec { $ARGV[0] } @ARGV or die "sandbox: $ARGV[0]: $!\n"`

/**
 * Returns a command that runs `command` under the policy. Missing paths are ignored.
 *
 * @param abi - The result of `probeLandlock`.
 */
export function confineWithLandlock(command: Command, policy: LandlockPolicy, abi: number): Command {
  const { readable, writable = [], sockets = [], listens = [], peers = [], hasInternalPorts = false } = policy
  const since = (feature: keyof typeof FIRST_ABI, bits: number) => (abi >= FIRST_ABI[feature] ? bits : 0)
  const fileSystem =
    (TRUNCATE - 1) |
    since('truncation', TRUNCATE) |
    since('deviceControl', IOCTL_DEV) |
    since('unixSockets', RESOLVE_UNIX)
  const network = since('tcp', BIND_TCP | CONNECT_TCP)

  // The kernel rejects the rights of a directory in the rule for a file.
  const getValidRights = (path: string) =>
    statSync(path).isDirectory() ? -1 : EXECUTE | WRITE_FILE | READ_FILE | TRUNCATE
  const allow = (paths: readonly string[], rights: number) =>
    paths.filter(existsSync).map((path) => `${rights & fileSystem & getValidRights(path)}:${path}`)
  const pathRules = [
    ...allow([...READABLE_FILES, ...readable], EXECUTE | READ_FILE | READ_DIR),
    ...allow([...WRITABLE_FILES, ...writable], fileSystem),
    ...allow(sockets, READ_DIR | RESOLVE_UNIX),
  ]
  const portRules = [
    ...listens.map((port) => `${hasInternalPorts ? network : BIND_TCP}:${port}-${port}`),
    ...peers.map((port) => `${CONNECT_TCP}:${port}-${port}`),
    ...(hasInternalPorts ? [`${BIND_TCP}:0-0`, `${network}:${readEphemeralPorts()}`] : []),
  ]

  const filter = buildSeccompFilter({
    hasTcp: portRules.length > 0,
    canConnect: sockets.length > 0 || peers.length > 0 || hasInternalPorts,
  })
  const restricted = [fileSystem, network, since('scopes', ALL_SCOPES)].map(String)
  const rules = [...pathRules, ...(network ? portRules : [])]
  const args = ['-e', LAUNCHER, ...restricted, filter, ...rules, '--', command.program, ...command.args]
  return { ...command, program: requireProgram({ program: 'perl' }), args, hasBulkOutput: false }
}

const readEphemeralPorts = (): string =>
  readFileSync('/proc/sys/net/ipv4/ip_local_port_range', 'utf8').trim().replace(/\s+/, '-')

/**
 * Returns the version of Landlock's interface if a confined program runs, and is denied a folder. Otherwise returns
 * undefined. The first version is of no use, because it forbids every rename between folders.
 *
 * @param systemPaths - The paths that a shell needs.
 */
export async function probeLandlock(systemPaths: readonly string[]): Promise<number | undefined> {
  const query = { program: 'perl', args: ['-e', 'print syscall 444, 0, 0, 1'] }
  // A seccomp profile may kill a process that makes an unknown call.
  const abi = Number((await run(query).catch(ignoreErrorCodes('TOOL_MISSING', 'PROCESS_FAILED')))?.stdout ?? 0)
  if (abi < FIRST_ABI.renames) return undefined

  const probe = { program: '/bin/sh', args: ['-c', 'true </bin/sh && ! true </'] }
  const result = await run(confineWithLandlock(probe, { readable: systemPaths }, abi)).catch(
    ignoreErrorCodes('PROCESS_FAILED'),
  )
  return result && abi
}

/** Describes the protection of a worker with this version of Landlock, and the remaining gaps. */
export function describeLandlock(abi: number): string {
  const gaps = [
    abi < FIRST_ABI.truncation && "empty the worker's files, including keys and local backups",
    abi < FIRST_ABI.tcp && 'reach the network from a restored Temporal or a failover rehearsal',
    abi < FIRST_ABI.scopes && 'kill the worker',
    abi < FIRST_ABI.unixSockets && 'reach local Unix sockets while a dump is loaded',
  ].filter((gap) => gap !== false)
  const limits = gaps.length > 0 ? `, but on this kernel its code can ${gaps.join('; ')}` : ''
  return `Restored data cannot read the keys${limits}. A restored Temporal and a failover rehearsal keep some network access. Every other process of that container, pod or machine can reach the Temporal of holdfast up, and so can kubectl port-forward`
}
