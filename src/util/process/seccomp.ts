/**
 * Builds the seccomp filters of the sandboxes, as classic BPF programs.
 *
 * @see https://docs.kernel.org/userspace-api/seccomp_filter.html
 */

/** The numbers of the system calls of each kind, from the kernel's tables. */
const ARCHITECTURES = {
  x64: {
    id: 0xc000003e,
    forbidden: [88, 266, 133, 259, 425, 248, 249, 250],
    changeAttributes: [
      90, 91, 268, 92, 93, 94, 260, 132, 235, 261, 280, 188, 189, 190, 197, 198, 199, 452, 463, 466, 469,
    ],
    calls: {
      socket: 41,
      socketpair: 53,
      connect: 42,
      sendto: 44,
      sendmsg: 46,
      sendmmsg: 307,
      prlimit: 302,
      prctl: 157,
      capget: 125,
      capset: 126,
    },
  },
  arm64: {
    id: 0xc00000b7,
    forbidden: [36, 33, 425, 217, 218, 219],
    changeAttributes: [52, 53, 54, 55, 88, 5, 6, 7, 14, 15, 16, 452, 463, 466, 469],
    calls: {
      socket: 198,
      socketpair: 199,
      connect: 203,
      sendto: 206,
      sendmsg: 211,
      sendmmsg: 269,
      prlimit: 261,
      prctl: 167,
      capget: 90,
      capset: 91,
    },
  },
}

/** On any other architecture, the filter refuses every call, and so the probe of the sandbox fails. */
const { id, forbidden, changeAttributes, calls } = ARCHITECTURES[process.arch === 'arm64' ? 'arm64' : 'x64']

/** The numbers of some system calls on this architecture. */
export const SYSTEM_CALLS = calls

/** A code, the distances to jump if its condition is true and false, and an operand. */
type Instruction = [code: number, ifTrue: number, ifFalse: number, operand: number]

const LOAD = 0x20
const AND = 0x54
const IF_EQUAL = 0x15
const IF_AT_LEAST = 0x35
const ALLOW: Instruction = [0x06, 0, 0, 0x7fff0000]
/** Fails the call with EPERM. */
const REFUSE: Instruction = [0x06, 0, 0, 0x00050001]
/** Reports success without running the call. */
const IGNORE: Instruction = [0x06, 0, 0, 0x00050000]
const FIRST_X32_CALL = 0x40000000

/** Runs `body` for one system call. The body must end with a verdict. */
const onCall = (call: number, ...body: Instruction[]): Instruction[] => [[IF_EQUAL, 0, body.length, call], ...body]

/** Refuses the call unless the bits `mask` of an argument have one of `values`. */
const requireArgument = (index: number, values: number[], mask = 0xffffffff): Instruction[] => [
  [LOAD, 0, 0, 16 + 8 * index],
  [AND, 0, 0, mask],
  ...values.map((value, position): Instruction => [IF_EQUAL, values.length - position, 0, value]),
  REFUSE,
]

/** The sockets that a program needs, in addition to listening on a Unix socket. */
interface SocketNeeds {
  hasTcp: boolean
  canConnect: boolean
}

const AF_UNIX = 1
const AF_INET = 2
const AF_INET6 = 10
const SOCK_STREAM = 1
const SOCK_TYPE_MASK = 0xf
const IPPROTO_TCP = 6
const MSG_FASTOPEN = 0x20000000

/** Returns the rules that take the place of namespaces. */
function buildRulesWithoutNamespaces({ hasTcp, canConnect }: SocketNeeds): Instruction[] {
  const streamsOnly = [
    ...requireArgument(0, hasTcp ? [AF_UNIX, AF_INET, AF_INET6] : [AF_UNIX]),
    ...requireArgument(1, [SOCK_STREAM], SOCK_TYPE_MASK),
    ...requireArgument(2, [0, IPPROTO_TCP]),
    ALLOW,
  ]
  const plainSendOnly = (flagsIndex: number) => [...requireArgument(flagsIndex, [0], MSG_FASTOPEN), ALLOW]
  return [
    // Landlock does not govern modes, owners and times. Servers set them on their own files, and exit on an error.
    ...changeAttributes.flatMap((call) => onCall(call, IGNORE)),
    ...onCall(calls.socket, ...streamsOnly),
    ...onCall(calls.socketpair, ...streamsOnly),
    ...onCall(calls.connect, canConnect ? ALLOW : REFUSE),
    ...onCall(calls.sendto, ...plainSendOnly(3)),
    ...onCall(calls.sendmsg, ...plainSendOnly(2)),
    ...onCall(calls.sendmmsg, ...plainSendOnly(3)),
    // A program may change only its own resource limits.
    ...onCall(calls.prlimit, ...requireArgument(0, [0]), ALLOW),
  ]
}

/**
 * Returns a filter in hexadecimal. It refuses the calls of other architectures, the kernel's keyring, symlink, mknod, and
 * io_uring, which can do the same. The worker opens paths in the sandbox's folder, so a symbolic link or a named pipe
 * there could redirect or block it.
 *
 * @param sockets - Set for a sandbox that shares the worker's namespaces.
 */
export function buildSeccompFilter(sockets?: SocketNeeds): string {
  const instructions: Instruction[] = [
    [LOAD, 0, 0, 4],
    [IF_EQUAL, 1, 0, id],
    REFUSE,
    [LOAD, 0, 0, 0],
    [IF_AT_LEAST, 0, 1, FIRST_X32_CALL],
    REFUSE,
    ...forbidden.flatMap((call) => onCall(call, REFUSE)),
    ...(sockets ? buildRulesWithoutNamespaces(sockets) : []),
    ALLOW,
  ]
  const words = Uint32Array.from(
    instructions.flatMap(([code, ifTrue, ifFalse, operand]) => [code | (ifTrue << 16) | (ifFalse << 24), operand]),
  )
  return Buffer.from(words.buffer).toString('hex')
}
