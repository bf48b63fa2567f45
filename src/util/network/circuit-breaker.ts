/**
 * A circuit breaker for peers that stop answering without closing their connections, as in a network partition.
 *
 * After three seconds without an answer, the peer is probed. If the probe answers, the requests are only slow, and
 * continue. After nine seconds without any answer, they are aborted, and the peer is marked unreachable for all
 * processes of this user. Later callers then wait at most one second for a probe, and its answer removes the mark.
 */
import { createHash } from 'node:crypto'
import { lstatSync, mkdirSync, readlinkSync, rmSync, writeFileSync } from 'node:fs'
import { connect } from 'node:net'
import { hostname, tmpdir } from 'node:os'
import { join } from 'node:path'
import { withoutWatchdog } from '../concurrency/watchdog.ts'

/** A remote server that `callPeer` guards. */
export interface Peer {
  /** Identifies the peer across processes, for example by its URL. */
  key: string
  /**
   * Sends a cheap request over a new connection. A rejection counts as an answer too, because a refused connection or a
   * denied request does not make the caller wait. Resolve with false to report that no answer can arrive, for example
   * without a route to the host.
   */
  probe(signal: AbortSignal): Promise<unknown>
  /** Builds the error that `callPeer` throws if the peer is silent. */
  createError(): Error
}

const TICK_MS = 250
const PROBE_AFTER_MS = 3_000
const UNREACHABLE_AFTER_MS = 9_000
/** For this long after a peer was marked, callers fail without a probe. */
const FAIL_FAST_MS = 3_000
/**
 * How long callers wait for the probe of a marked peer. The probe continues without them, so that a distant peer can
 * still answer it.
 */
const SHORT_PROBE_MS = 1_000
/**
 * A mark expires, because short-lived processes never see the answer of a peer that needs longer than `SHORT_PROBE_MS`.
 */
const MARK_LIFETIME_MS = 300_000

/** The start of the name of each user's folder of marks, in the temporary directory. */
export const MARK_FOLDER_PREFIX = 'holdfast-unreachable-'

const circuits = new Map<string, Circuit>()

/**
 * Runs a request of any duration, and aborts it if the peer is silent.
 *
 * @param request - Gets a signal that is aborted if the peer is silent or `signal` is aborted. After silence, its
 *   result is not awaited.
 * @throws The error of `peer.createError` if the peer is silent. The request may or may not have reached the peer.
 */
export function callPeer<T>(
  peer: Peer,
  request: (signal: AbortSignal) => Promise<T>,
  signal?: AbortSignal,
): Promise<T> {
  const circuit = circuits.get(peer.key) ?? new Circuit(peer.key)
  circuits.set(peer.key, circuit)
  return circuit.call(peer, request, signal)
}

/** Aborts the probes that no caller waits for, so that the process can exit. */
export function stopProbes(): void {
  for (const circuit of circuits.values()) circuit.abandonProbe()
}

/**
 * Returns true for a Node error code which means that packets do not reach the peer. Any other connection error is an
 * answer.
 */
export const isSilenceCode = (code: string | undefined): boolean =>
  /^(ETIMEDOUT|E(HOST|NET)UNREACH|EAI_AGAIN)$/.test(code ?? '')

/** A `Peer.probe` that opens a TCP connection, sends `greeting`, and waits for any reaction of the server. */
export function probePort(
  address: { host: string; port: number },
  greeting: Buffer,
  signal: AbortSignal,
): Promise<boolean> {
  const socket = connect({ ...address, signal })
  socket.write(greeting)
  return new Promise<boolean>((resolve) => {
    for (const event of ['data', 'end']) socket.once(event, () => resolve(true))
    socket.on('error', ({ code }: NodeJS.ErrnoException) => resolve(!isSilenceCode(code)))
  }).finally(() => socket.destroy())
}

interface Caller {
  peer: Peer
  start(): void
  fail(): void
}

/** The state of one peer in this process. */
class Circuit {
  readonly #markName: string
  readonly #callers = new Set<Caller>()
  /** The callers whose requests are not sent until the marked peer has answered a probe. */
  readonly #held = new Set<Caller>()
  #markedAt = 0
  #markReadAt = 0
  // Counted in timer ticks instead of clock time, so that a stall of this process does not count as silence.
  #silentMs = 0
  #timer: NodeJS.Timeout | undefined
  #probe: AbortController | undefined

  constructor(key: string) {
    // Containers can share a temporary directory without sharing a network.
    const network = attempt(() => readlinkSync('/proc/self/ns/net'))
    this.#markName = createHash('sha256').update(`${hostname()} ${network} ${key}`).digest('hex')
  }

  async call<T>(peer: Peer, request: (signal: AbortSignal) => Promise<T>, signal?: AbortSignal): Promise<T> {
    const isMarked = this.#isMarked()
    if (isMarked && (this.#isMarked(FAIL_FAST_MS) || this.#hasShortProbeFailed)) throw peer.createError()
    const aborter = new AbortController()
    const { promise, reject } = Promise.withResolvers<never>()
    const admitted = Promise.withResolvers<void>()
    const fail = () => {
      const error = peer.createError()
      reject(error)
      aborter.abort(error)
    }
    const caller = { peer, start: admitted.resolve, fail }
    this.#callers.add(caller)
    this.#timer ??= withoutWatchdog(() => setInterval(() => this.#tick(), TICK_MS))
    try {
      if (isMarked) {
        this.#held.add(caller)
        this.#startProbe(peer)
        await Promise.race([promise, admitted.promise])
      }
      const result = await Promise.race([
        promise,
        request(signal ? AbortSignal.any([signal, aborter.signal]) : aborter.signal),
      ])
      this.#noteAnswer()
      return result
    } finally {
      this.#callers.delete(caller)
      this.#held.delete(caller)
      if (!this.#probe) this.#stopIfIdle()
    }
  }

  abandonProbe(): void {
    // A request with a shorter timeout of its own would otherwise make every new process wait again.
    if (this.#hasShortProbeFailed && !this.#isMarked()) this.#mark()
    this.#stopIfIdle()
  }

  #stopIfIdle(): void {
    if (this.#callers.size > 0) return
    clearInterval(this.#timer)
    this.#timer = undefined
    this.#reset()
  }

  get #hasShortProbeFailed(): boolean {
    return this.#silentMs >= PROBE_AFTER_MS + SHORT_PROBE_MS
  }

  #tick(): void {
    this.#silentMs += TICK_MS
    const [first] = this.#callers
    if (first && this.#silentMs >= PROBE_AFTER_MS) this.#startProbe(first.peer)
    if (this.#hasShortProbeFailed) for (const caller of this.#held) caller.fail()
    if (this.#silentMs < UNREACHABLE_AFTER_MS) return
    this.#mark()
    for (const caller of this.#callers) caller.fail()
    this.#reset()
    this.#stopIfIdle()
  }

  #startProbe(peer: Peer): void {
    if (this.#probe) return
    const probe = new AbortController()
    this.#probe = probe
    this.#silentMs = PROBE_AFTER_MS
    const onSettled = (outcome: unknown) => {
      if (outcome !== false && !probe.signal.aborted) this.#noteAnswer()
    }
    withoutWatchdog(async () => peer.probe(probe.signal)).then(onSettled, onSettled)
  }

  #noteAnswer(): void {
    if (this.#markedAt > 0) this.#accessMark(rmSync)
    this.#markedAt = 0
    for (const caller of this.#held) caller.start()
    this.#held.clear()
    this.#reset()
    this.#stopIfIdle()
  }

  #reset(): void {
    this.#silentMs = 0
    this.#probe?.abort()
    this.#probe = undefined
  }

  #mark(): void {
    this.#markedAt = Date.now()
    this.#accessMark((file) => writeFileSync(file, ''), { createsFolder: true })
  }

  /** Returns true if any process has marked the peer within `maxAgeMs`. Reads the file at most once per tick. */
  #isMarked(maxAgeMs = MARK_LIFETIME_MS): boolean {
    if (Math.abs(Date.now() - this.#markReadAt) >= TICK_MS) {
      this.#markReadAt = Date.now()
      this.#markedAt = Math.max(this.#markedAt, Math.floor(this.#accessMark((file) => lstatSync(file).mtimeMs) ?? 0))
    }
    return Math.abs(Date.now() - this.#markedAt) < maxAgeMs
  }

  /** Calls `use` with the path of the mark, unless another user could write to its folder. */
  #accessMark<T>(use: (file: string) => T, { createsFolder = false } = {}): T | undefined {
    const uid = process.getuid?.()
    const folder = join(tmpdir(), `${MARK_FOLDER_PREFIX}${uid}`)
    return attempt(() => {
      if (createsFolder) mkdirSync(folder, { recursive: true, mode: 0o700 })
      const stats = lstatSync(folder)
      return stats.isDirectory() && stats.uid === uid && (stats.mode & 0o077) === 0
        ? use(join(folder, this.#markName))
        : undefined
    })
  }
}

/**
 * Returns undefined if `action` throws. Without the shared marks, each process only has to detect the silence itself.
 */
function attempt<T>(action: () => T): T | undefined {
  try {
    return action()
  } catch {
    return undefined
  }
}
