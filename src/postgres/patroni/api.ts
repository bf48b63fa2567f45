/**
 * The client of Patroni's REST API. Holdfast never elects a leader, and never writes to Patroni's configuration store
 * itself.
 *
 * @see https://patroni.readthedocs.io/en/latest/rest_api.html
 */
import { readFile } from 'node:fs/promises'
import { isIPv6 } from 'node:net'
import { probeListener, until } from '../../util/concurrency/wait.ts'
import { errors } from '../../core/errors.ts'
import { parseJsonObject, readCaFile, requestText } from '../../util/network/http.ts'
import type { NodeConfig, PatroniConfig } from './config.ts'
import { resolveSecret } from '../../util/settings/secrets.ts'

/** A node, and the access to its REST API. */
export interface PatroniNode extends Pick<NodeConfig, 'host' | 'address' | 'patroniUrl'> {
  /** The port of PostgreSQL; by default 5432. */
  port?: number
  patroni: PatroniConfig
  signal?: AbortSignal
}

/** The fields of `GET /patroni` that Holdfast uses. */
export interface MemberStatus {
  /** Such as `running`, `starting`, `start failed` or `creating replica`. */
  state: string
  pause?: boolean
  xlog?: { replayed_location?: number }
  patroni?: { name?: string }
}

/** The fields of the dynamic configuration that Holdfast uses. */
export interface ClusterConfig {
  pause?: boolean
  synchronous_mode?: boolean | string
  standby_cluster?: object
  slots?: Record<string, unknown>
}

const REQUEST_TIMEOUT_MS = 10_000

/** Returns the base URL of a node's REST API. */
export const getPatroniUrl = ({ address, patroniUrl, patroni: { tls, port } }: PatroniNode): string =>
  patroniUrl?.replace(/\/$/, '') ?? `${tls ? 'https' : 'http'}://${isIPv6(address) ? `[${address}]` : address}:${port}`

/**
 * Sends a request to a node, and returns the response with any status that is not a refused login.
 *
 * @throws SOURCE_UNREACHABLE if Patroni does not answer.
 * @throws SOURCE_UNFIT if it refuses the login or this machine.
 */
export async function callPatroni(
  node: PatroniNode,
  method: 'GET' | 'POST' | 'PATCH',
  path: string,
  { json, timeoutMs = REQUEST_TIMEOUT_MS }: { json?: object; timeoutMs?: number } = {},
) {
  const { username, password = '', tls = {} } = node.patroni
  const peer = `the Patroni of ${node.host} at ${getPatroniUrl(node)}`
  const login = username && Buffer.from(`${username}:${await resolveSecret(password)}`).toString('base64')
  const [cert, key] = await Promise.all([tls.certFile, tls.keyFile].map(readClientFile))
  const response = await requestText(`${getPatroniUrl(node)}${path}`, {
    method,
    json,
    headers: { authorization: login && `Basic ${login}` },
    ca: await readCaFile(tls),
    newConnection: { cert, key: key ?? cert },
    signal: node.signal,
    timeoutMs,
    peer,
  })
  if (response.status !== 401 && response.status !== 403) return response
  throw errors.sourceUnfit(
    `Cannot use ${peer}: it refuses the request with HTTP ${response.status} (${response.text.slice(0, 100)})`,
    {
      object: node.host,
      next: 'set patroni.username, patroni.password and patroni.tls to match restapi in its configuration, and add this machine to restapi.allowlist',
    },
  )
}

const readClientFile = async (path: string | undefined): Promise<string | undefined> =>
  path &&
  readFile(path, 'utf8').catch(({ code }: NodeJS.ErrnoException) => {
    throw errors.secretMissing(`Cannot read ${path} of patroni.tls: ${code}`, {
      object: path,
      next: "let the worker's user read it",
    })
  })

/**
 * Like {@link callPatroni}, but returns the JSON body. Throws a retryable SOURCE_UNREACHABLE unless the status is 2xx.
 */
export async function requestPatroni<T = unknown>(...args: Parameters<typeof callPatroni>): Promise<T> {
  const [{ host }, method, path] = args
  const { ok, status, text } = await callPatroni(...args)
  if (ok) return parseJsonObject(text) as T
  throw errors.sourceUnreachable(
    `The Patroni of ${host} answered ${method} ${path} with HTTP ${status}: ${text.slice(0, 200)}`,
    {
      object: host,
      next: 'read its log, and check that it reaches its configuration store, such as etcd',
    },
  )
}

export const readMember = (node: PatroniNode) => requestPatroni<MemberStatus>(node, 'GET', '/patroni')
export const readClusterConfig = (node: PatroniNode) => requestPatroni<ClusterConfig>(node, 'GET', '/config')

/**
 * Merges `change` into the dynamic configuration, in which null removes a key. Also makes the node act on it at once.
 */
export async function changeClusterConfig(node: PatroniNode, change: object): Promise<void> {
  // Patroni answers 409 if another request has changed the configuration at the same time.
  if ((await callPatroni(node, 'PATCH', '/config', { json: change })).ok) return
  await requestPatroni(node, 'PATCH', '/config', { json: change })
}

/** Pauses or resumes the cluster, and waits until each of `nodes` has noticed. Idempotent. */
export async function setPaused(nodes: readonly PatroniNode[], isPaused: boolean): Promise<void> {
  for (const node of nodes) {
    await changeClusterConfig(node, { pause: isPaused || null })
    const hasNoticed = async () => Boolean((await readMember(node)).pause) === isPaused
    const label = `the Patroni of ${node.host} to ${isPaused ? 'pause' : 'resume'}`
    await until(hasNoticed, { timeoutMs: 60_000, everyMs: 100, label, signal: node.signal })
  }
}

/**
 * Throws unless the node accepts changes from Holdfast. Only such requests need the login, so this one removes a key
 * that does not exist.
 */
export const requireControl = (node: PatroniNode): Promise<void> => changeClusterConfig(node, { holdfast: null })

/**
 * Returns a problem if the cluster of `asked` has members that are not among `nodes`. Holdfast could neither stop nor
 * fence them.
 */
export async function checkMembersListed(
  asked: PatroniNode,
  nodes: readonly PatroniNode[],
): Promise<string | undefined> {
  const { members = [] } = await requestPatroni<{ members?: { name: string }[] }>(asked, 'GET', '/cluster')
  const names = await readMemberNames(nodes)
  const unlisted = members.map(({ name }) => name).filter((name) => !names.includes(name))
  // A node that does not answer may be one of these members.
  if (unlisted.length <= names.filter((name) => name === undefined).length) return undefined
  return `the Patroni cluster has members that are not listed under nodes: ${unlisted.join(', ')}`
}

/**
 * Returns the hosts of the nodes that are down: neither Patroni nor PostgreSQL answers, and their membership has
 * expired. Returns none if any member is silent, because it may still run.
 */
export async function listLostHosts(nodes: readonly PatroniNode[]): Promise<string[]> {
  const names = await readMemberNames(nodes)
  const answering = nodes.filter((_, index) => names[index] !== undefined)
  if (!answering[0] || answering.length === nodes.length || (await checkMembersListed(answering[0], answering)))
    return []

  const lost: string[] = []
  // A lost host is silent. The evidence is its expired membership.
  for (const { host, address, port = 5432 } of nodes.filter((node) => !answering.includes(node)))
    if ((await probeListener(address, port)) !== 'yes') lost.push(host)
  return lost
}

/** Returns the names of the replication slots that Patroni creates for these nodes. Omits nodes that do not answer. */
export async function listMemberSlots(nodes: readonly PatroniNode[]): Promise<string[]> {
  return (await readMemberNames(nodes)).flatMap((name) => name?.toLowerCase().replace(/[-.]/g, '_') ?? [])
}

const readMemberNames = (nodes: readonly PatroniNode[]) =>
  Promise.all(nodes.map(async (node) => (await readMember(node).catch(() => undefined))?.patroni?.name))
