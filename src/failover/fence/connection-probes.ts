/** Network probes that test whether the server of a site is still alive. */
import { connect, type Socket } from 'node:net'
import { setTimeout as delay } from 'node:timers/promises'
import type { PortState, SiteFacts } from '../../contract/failover.ts'
import { type Client, closeSession, connect as openSession, queryColumn } from '../../postgres/connection/client.ts'
import { listNodes, querySite, type Site, siteConnectionString } from '../site.ts'

/**
 * Two test connections that are opened before a PostgreSQL server is stopped. If either stays alive, the server has not
 * fully stopped.
 * - `session` is logged in, and detects a surviving backend process.
 * - `socket` is connected but not logged in, and detects whether the server could still complete a pending login.
 */
export interface ConnectionProbes {
  session: 'open' | 'none'
  socket: 'open' | 'none'
  /** IDs of the prepared transactions, or undefined if the server could not be queried. */
  prepared: string[] | undefined
  /**
   * Returns a description of each test connection that is still alive. A fence is verified only if the list is empty.
   */
  survivors(timeoutMs: number): Promise<string[]>
  close(): void
}

const CONNECT_TIMEOUT_MS = 2_000
/** A protocol 3.0 startup packet for the user `postgres`. A live server answers it. */
const STARTUP_PACKET = Buffer.from('\0\0\0\x17\0\x03\0\0user\0postgres\0\0', 'latin1')
/**
 * Matches an error or notice with SQLSTATE 57P01 (admin shutdown) or 57P02 (crash shutdown). A rejected login has
 * another code.
 */
const SHUTDOWN_MESSAGE = /^[EN].{4}.*\0C57P0[12]\0/s

/** Opens the probe connections. Never throws: if the site does not answer, the fence relies on its other checks. */
export async function openConnectionProbes(site: Site): Promise<ConnectionProbes> {
  const [socket, session] = await Promise.all([
    openSocket(site),
    openSession(siteConnectionString(site), { applicationName: 'holdfast-fence', timeoutMs: CONNECT_TIMEOUT_MS }).catch(
      () => undefined,
    ),
  ])
  const gids =
    session && queryColumn(session, 'select gid from pg_prepared_xacts order by prepared').catch(() => undefined)
  const prepared = await Promise.race([gids, delay(CONNECT_TIMEOUT_MS, undefined, { ref: false })])
  return {
    session: session ? 'open' : 'none',
    socket: socket ? 'open' : 'none',
    prepared,
    async survivors(timeoutMs) {
      const [loggedIn, silent] = await Promise.all([
        session && isAlive(respondsToQuery(session), timeoutMs),
        socket && isAlive(respondsToStartup(socket), timeoutMs),
      ])
      return [...(loggedIn ? ['the test session'] : []), ...(silent ? ['the test socket'] : [])]
    },
    close() {
      socket?.destroy()
      if (session) void closeSession(session)
    },
  }
}

function openSocket(site: Site): Promise<Socket | undefined> {
  return new Promise((resolve) => {
    const socket = connect({ host: site.address, port: site.port })
    const settle = (isConnected: boolean) => {
      clearTimeout(timer)
      if (!isConnected) socket.destroy()
      resolve(isConnected ? socket : undefined)
    }
    const timer = setTimeout(settle, CONNECT_TIMEOUT_MS, false)
    socket.once('connect', () => settle(true))
    socket.on('error', () => settle(false))
  })
}

async function respondsToQuery(session: Client): Promise<boolean> {
  return (await session.query('select 1').catch(() => undefined)) !== undefined
}

/**
 * Sends a PostgreSQL startup packet to test whether the server is alive. Resolves to true on a reply, and to false if
 * the connection closes. Ignores a shutdown error message, which the server may have sent as it terminated.
 */
function respondsToStartup(socket: Socket): Promise<boolean> {
  if (socket.destroyed || socket.readableEnded) return Promise.resolve(false)
  return new Promise((resolve) => {
    socket.once('data', (message: Buffer) => SHUTDOWN_MESSAGE.test(message.toString('latin1')) || resolve(true))
    socket.once('close', () => resolve(false))
    socket.write(STARTUP_PACKET)
  })
}

/**
 * Awaits `answer`, which tells whether a connection is alive. Returns true if `timeoutMs` passes first, because a
 * silent server may be suspended and could resume.
 */
async function isAlive(answer: Promise<boolean>, timeoutMs: number): Promise<boolean> {
  return (await awaitWithTimeout(answer, timeoutMs)) ?? true
}

/**
 * Returns true if a server listens on the site's port. A server that accepts the connection but never replies also
 * counts, because it may be suspended. Returns false if the connection fails or is closed.
 */
export async function isListening(site: Site): Promise<boolean> {
  const socket = await openSocket(site)
  if (!socket) return false
  try {
    return await isAlive(respondsToStartup(socket), CONNECT_TIMEOUT_MS)
  } finally {
    socket.destroy()
  }
}

const SLICE_MS = 100

/**
 * Awaits the promise `answer`, and returns undefined if it does not settle within `timeoutMs`.
 *
 * Waits in short intervals, because Node.js runs due timers before pending I/O. After a stall of this process, such as
 * a suspended machine, a single timer would fire before an available answer is read.
 */
async function awaitWithTimeout<T>(answer: Promise<T>, timeoutMs: number): Promise<T | undefined> {
  for (let remaining = timeoutMs; remaining > 0; remaining -= SLICE_MS) {
    const found = await Promise.race([answer.then((value) => ({ value })), delay(SLICE_MS, undefined, { ref: false })])
    if (found) return found.value
  }
  return undefined
}

/**
 * Opens a TCP connection and returns `open`, `refused`, `no answer` or an error code. Only `refused` shows that nothing
 * is listening.
 */
export async function probePort(site: Site, timeoutMs = 3_000): Promise<'refused' | 'open' | string> {
  const socket = connect({ host: site.address, port: site.port })
  const answer = new Promise<string>((resolve) => {
    socket.once('connect', () => resolve('open'))
    socket.once('error', ({ code }: NodeJS.ErrnoException) =>
      resolve(code === 'ECONNREFUSED' ? 'refused' : (code ?? 'error')),
    )
  })
  try {
    return (await awaitWithTimeout(answer, timeoutMs)) ?? 'no answer'
  } finally {
    socket.destroy()
  }
}

/**
 * Tells a server that answers from a closed port and from a silent host. Takes two seconds if the host is silent.
 * A cluster counts as refusing only if all its nodes do.
 */
export async function probeServer(site: Site): Promise<PortState> {
  const states = await Promise.all(listNodes(site).map(probeNode))
  return (['answers', 'no answer'] as const).find((state) => states.includes(state)) ?? 'refused'
}

async function probeNode(site: Site): Promise<PortState> {
  const port = await probePort(site, CONNECT_TIMEOUT_MS)
  if (port === 'open') return (await isListening(site)) ? 'answers' : 'refused'
  return port === 'refused' ? port : 'no answer'
}

const LAST_CONTACT_SQL = `select (select to_json(last_msg_receipt_time) from pg_stat_wal_receiver where status = 'streaming') as message,
  to_json(pg_last_xact_replay_timestamp()) as commit`

/** Returns what a standby's host observes of its primary. */
export async function probePrimary(primary: Site, standby: Site): Promise<SiteFacts['peer']> {
  const contact = querySite<Record<'message' | 'commit', string | null>>(standby, LAST_CONTACT_SQL)
  const [port, [row]] = await Promise.all([probeServer(primary), contact])
  return { port, lastMessageAt: row?.message ?? undefined, lastCommitAt: row?.commit ?? undefined }
}

/**
 * Tests an operator's claim that the old primary is down, so that a failover does not leave two primaries. Connects to
 * the old primary, and then watches the standby for new replication messages, which can take about 35 s.
 *
 * @param options - `brief` watches the standby for only one second. Use it after a command has already isolated the old
 *   primary.
 * @returns A list with one message if the old primary answers or still sends WAL, and otherwise an empty list.
 */
export async function findSignsOfLife(old: Site, standby: Site, { brief = false } = {}): Promise<string[]> {
  const nodes = await Promise.all(listNodes(old).map(async (node) => ((await isListening(node)) ? [node] : [])))
  const [alive] = nodes.flat()
  if (alive) return [`its server answers at ${alive.address}:${alive.port}`]
  const receives = await isStillReceiving(standby, brief ? BRIEF_WATCH_MS : Number.POSITIVE_INFINITY)
  return receives ? [`${standby.name} still receives its WAL`] : []
}

interface WalReceiverRow {
  /** Time of the last message of any kind from the primary. */
  heardAt: string
  silentMs: number
  timeoutMs: number
}

const WAL_RECEIVER_SQL = `select last_msg_receipt_time::text as "heardAt",
    1000 * extract(epoch from pg_catalog.clock_timestamp() - last_msg_receipt_time)::float8 as "silentMs",
    (select setting::float8 from pg_catalog.pg_settings where name = 'wal_receiver_timeout') as "timeoutMs"
  from pg_catalog.pg_stat_wal_receiver where status = 'streaming' and last_msg_receipt_time is not null`

const RECEIVER_POLL_MS = 500
const BRIEF_WATCH_MS = 1_000

/**
 * Returns true if the standby receives a new replication message from the primary within `maxWaitMs`. Returns false
 * sooner if the primary has been silent for longer than the standby's keepalive interval (half of
 * `wal_receiver_timeout`).
 *
 * The WAL receiver's status cannot replace this test, because the status remains `streaming` for a while after the
 * connection is lost.
 */
async function isStillReceiving(standby: Site, maxWaitMs: number): Promise<boolean> {
  const readReceiver = async () => (await querySite<WalReceiverRow>(standby, WAL_RECEIVER_SQL))[0]
  const startedAt = performance.now()
  const first = await readReceiver()
  for (let receiver = first; receiver; receiver = await readReceiver()) {
    if (receiver.heardAt !== first?.heardAt) return true
    if (receiver.silentMs > maxSilenceMs(receiver) || performance.now() - startedAt > maxWaitMs) return false
    await delay(RECEIVER_POLL_MS, undefined, { signal: standby.signal })
  }
  return false
}

const DEFAULT_RECEIVER_TIMEOUT_MS = 60_000
const REPLY_MARGIN_MS = 5_000

/**
 * Milliseconds of silence after which the primary counts as unreachable: half of `wal_receiver_timeout` plus a margin,
 * at most 35 s.
 */
const maxSilenceMs = ({ timeoutMs }: WalReceiverRow): number =>
  Math.min(timeoutMs || DEFAULT_RECEIVER_TIMEOUT_MS, DEFAULT_RECEIVER_TIMEOUT_MS) / 2 + REPLY_MARGIN_MS
