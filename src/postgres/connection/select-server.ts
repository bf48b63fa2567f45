/**
 * Selects one server of a connection that has several hosts, several addresses or `target_session_attrs`.
 *
 * libpq selects a server for each session. The sessions of a backup or a restore must share a server, so Holdfast
 * selects it once.
 *
 * @see https://www.postgresql.org/docs/18/libpq-connect.html#LIBPQ-MULTIPLE-HOSTS
 */
import { lookup } from 'node:dns/promises'
import { isIP } from 'node:net'
import { until } from '../../util/concurrency/wait.ts'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { type ConnectionParams, type ServerAddress, splitServers } from './connection-parameters.ts'
import { describeConnection, formatConnection, parseConnection } from './conninfo.ts'

/** The state of a server, as a new session sees it. */
export interface ServerState {
  isStandby: boolean
  isReadOnly: boolean
}

export interface SelectionOptions {
  /**
   * `primary` overrides `target_session_attrs`. `prefer-primary` applies that parameter only if no primary is found.
   */
  role?: 'primary' | 'prefer-primary'
  signal?: AbortSignal
}

/** Opens a session on one server, and returns the server's state. */
type Probe = (connection: string, signal: AbortSignal) => Promise<ServerState>
type Condition = (state: ServerState) => boolean
type Answer = ServerState | Error

const isAny: Condition = () => true
const isPrimary: Condition = ({ isStandby }) => !isStandby
const isStandby: Condition = ({ isStandby }) => isStandby

/** The conditions for each value of `target_session_attrs`, the preferred one first. */
const CONDITIONS: Record<string, Condition[]> = {
  any: [isAny],
  'read-write': [({ isReadOnly }) => !isReadOnly],
  'read-only': [({ isReadOnly }) => isReadOnly],
  primary: [isPrimary],
  standby: [isStandby],
  'prefer-standby': [isStandby, isAny],
}

/** How long a silent server may delay the choice of a later one. */
const GRACE_MS = 1_000
const LOOKUP_TIMEOUT_MS = 5_000
/** The delay before Temporal retries. With the attempts of a backup, it outlasts an election that takes a minute. */
const RETRY_DELAY_MS = 35_000

/** Returns true if the parameters leave a choice of hosts, or demand a kind of server. */
export const needsSelection = (params: ConnectionParams): boolean =>
  splitServers(params).length > 1 || (params['target_session_attrs'] || 'any') !== 'any'

/** Implements `selectServer` of client.ts, which supplies `probe`. */
export async function selectServerWith(
  probe: Probe,
  connection: string,
  { role, signal }: SelectionOptions,
): Promise<string> {
  const params = parseConnection(connection)
  const isPlain = !needsSelection(params)
  const servers = await listAddresses(params, splitServers(params))
  if (isPlain && servers.length === 1)
    return servers[0]?.hostaddr === params['hostaddr'] ? connection : pinServer(params, servers[0])

  const wanted = (role === 'primary' ? 'primary' : params['target_session_attrs']) || 'any'
  const conditions = [
    ...(role === 'prefer-primary' ? [isPrimary] : []),
    ...(CONDITIONS[wanted] ?? []),
    ...(isPlain ? [isAny] : []),
  ]
  const candidates = servers.map((server) => pinServer(params, server))
  const answers = await probeServers(probe, candidates, conditions[0] as Condition, signal)
  for (const condition of conditions) {
    const selected = candidates.find((_, index) => satisfies(answers[index], condition))
    if (selected) return selected
  }

  // The first session then reports the problem of a single host. A restore may not need the server at all.
  if (isPlain) return connection
  throw noServerError(connection, wanted, servers, answers as Answer[])
}

/** Returns a connection string for one of the servers of `params`. A private parameter keeps the configured list. */
export function pinServer(params: ConnectionParams, server: ServerAddress = {}): string {
  const { host, hostaddr, port, holdfast_servers = formatConnection({}, { host, hostaddr, port }), ...rest } = params
  return formatConnection(rest, { ...server, holdfast_servers, target_session_attrs: undefined })
}

/**
 * Returns one entry for each address of each server. The addresses of a name are sorted, so that the choice is stable.
 */
export async function listAddresses(
  params: ConnectionParams,
  servers: readonly ServerAddress[],
): Promise<ServerAddress[]> {
  const resolve = async (server: ServerAddress) => {
    const { host = '', hostaddr } = server
    // A bastion resolves the names itself.
    if (params['holdfast_ssh'] || hostaddr || isIP(host) || /^([/@]|localhost$|$)/.test(host)) return [server]
    const found = await until(() => lookup(host, { all: true }), { timeoutMs: LOOKUP_TIMEOUT_MS, label: host }).catch(
      () => [],
    )
    const addresses = [...new Set(found.map(({ address }) => address))].sort()
    return addresses.length > 0 ? addresses.map((address) => ({ ...server, hostaddr: address })) : [server]
  }
  return (await Promise.all(servers.map(resolve))).flat()
}

const satisfies = (answer: Answer | undefined, condition: Condition): boolean =>
  answer !== undefined && !(answer instanceof Error) && condition(answer)

/** Probes all servers at once. Once a server is `preferred`, the answers of others may be missing from the result. */
async function probeServers(probe: Probe, candidates: string[], preferred: Condition, signal?: AbortSignal) {
  const answers: (Answer | undefined)[] = candidates.map(() => undefined)
  const decided = Promise.withResolvers<void>()
  const ended = new AbortController()
  let grace: NodeJS.Timeout | undefined
  const probes = candidates.map(async (candidate, index) => {
    answers[index] = await probe(candidate, AbortSignal.any([ended.signal, ...(signal ? [signal] : [])])).catch(
      (error: Error) => error,
    )
    const first = answers.findIndex((answer) => satisfies(answer, preferred))
    if (first < 0 || ended.signal.aborted) return
    if (answers.slice(0, first).includes(undefined)) grace ??= setTimeout(decided.resolve, GRACE_MS)
    else decided.resolve()
  })
  await Promise.race([decided.promise, Promise.all(probes)])
  clearTimeout(grace)
  ended.abort()
  return [...answers]
}

function noServerError(connection: string, wanted: string, servers: ServerAddress[], answers: Answer[]): Error {
  // If every server refuses the login, that error has the better advice, and a retry would not help.
  if (answers.every((answer) => answer instanceof HoldfastError && !answer.retryable)) return answers[0] as Error
  const describeAnswer = (answer: Answer) => {
    if (answer instanceof Error)
      return (answer instanceof HoldfastError && answer.details['problem']) || messageOf(answer)
    return answer.isStandby ? 'it is a standby' : `it is a ${answer.isReadOnly ? 'read-only ' : ''}primary`
  }
  const lines = servers.map(
    ({ host, hostaddr = host, port = '5432' }, at) => `${hostaddr}:${port}: ${describeAnswer(answers[at] as Answer)}`,
  )
  const problem = `no ${wanted === 'any' || wanted === 'prefer-standby' ? '' : `${wanted} `}server is available (${lines.join('; ')})`
  const object = describeConnection(connection)
  return errors.sourceUnreachable(`Cannot connect to ${object}: ${problem}`, {
    object,
    details: { problem, retryDelayMs: RETRY_DELAY_MS },
    next: 'if a switchover is in progress, wait for it. Otherwise check the servers, and that the connection lists all of them',
  })
}
