/** Provides access to the cluster's nodes through their admin API, the admin program and a shell. */
import { dirname } from 'node:path'
import { z } from 'zod'
import { errors, hasErrorCode, ignoreErrorCodes, messageOf } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import type { Command } from '../../util/process/command.ts'
import { requestText } from '../../util/network/http.ts'
import { run } from '../../util/process/run.ts'
import { until } from '../../util/concurrency/wait.ts'
import { allowSilence, LOCAL_IO_MS } from '../../util/concurrency/watchdog.ts'
import type { Job } from '../../driver-kit/job.ts'
import type { NodeConfig, RaftClusterConfig } from './config.ts'

const REQUEST_MS = 10_000
const ELECTION_MS = 60_000
const ADMIN_COMMAND_MS = 120_000
const SHELL_PROBE_MS = 20_000
const MAX_OUTPUT_BYTES = 256 * 1024 * 1024

export type RaftJob = Job<RaftClusterConfig>

/**
 * The configuration of a cluster, with an optional cancellation signal. Omit the signal for work that must continue
 * after a cancellation.
 */
export interface Cluster {
  config: RaftClusterConfig
  signal?: AbortSignal
}

/** A node of a cluster. Every operation on it ends when `signal` is aborted. */
export interface RaftNode extends NodeConfig, Cluster {
  name: string
  /** `host:port` of the node's admin API. */
  addr: string
}

export function listNodes({ config, signal }: Cluster): [RaftNode, ...RaftNode[]] {
  const nodes = Object.entries(config.nodes).map(([name, node]) => ({
    ...node,
    name,
    addr: new URL(node.url).host,
    config,
    signal,
  }))
  return nodes as [RaftNode, ...RaftNode[]]
}

/**
 * Returns the nodes on which the worker can run shell commands. The cluster may be running even though some nodes are
 * unreachable.
 */
export async function listReachableNodes(cluster: Cluster): Promise<RaftNode[]> {
  const nodes = listNodes(cluster)
  const problems = await Promise.all(nodes.map(getShellError))
  return nodes.filter((_, index) => problems[index] === undefined)
}

/** Sends an HTTP request without following redirects. Returns undefined if the connection fails or times out. */
export const callAdminApi = ({ url, signal }: RaftNode, method: string, path: string) =>
  requestText(`${url}${path}`, { method, signal, timeoutMs: REQUEST_MS, action: path }).catch(
    ignoreErrorCodes('SOURCE_UNREACHABLE'),
  )

export type RaftMetrics = Record<keyof RaftClusterConfig['metrics'], number>

/**
 * Reads a node's metrics. Returns undefined if the node does not respond successfully.
 * @throws SOURCE_UNFIT if a configured metric is missing.
 */
export async function readMetrics(node: RaftNode): Promise<RaftMetrics | undefined> {
  const response = await callAdminApi(node, 'GET', '/metrics')
  if (!response?.ok) return undefined
  const values = new Map(
    Array.from(response.text.matchAll(/^([a-zA-Z_:][\w:]*)(?:\{[^}]*\})?\s+(\S+)/gm), ([, name, value]) => [
      name,
      value,
    ]),
  )
  const names = Object.entries(node.config.metrics)
  const missing = names.filter(([, name]) => Number.isNaN(Number(values.get(name))))
  if (!missing[0]) return Object.fromEntries(names.map(([key, name]) => [key, Number(values.get(name))])) as RaftMetrics
  throw errors.sourceUnfit(`${node.url}/metrics lacks these metrics: ${missing.map(([, name]) => name).join(', ')}`, {
    object: node.url,
    next: `set metrics.${missing[0][0]} of the source to the name that the node uses`,
  })
}

/**
 * Waits until exactly one node reports itself as leader. A deposed leader may still claim leadership for a while.
 * @throws SOURCE_UNREACHABLE after the timeout.
 */
export async function waitForLeader(
  cluster: Cluster,
  timeoutMs = ELECTION_MS,
): Promise<{ node: RaftNode; metrics: RaftMetrics }> {
  const nodes = listNodes(cluster)
  const findSingleLeader = async () => {
    const leaders = []
    for (const node of nodes) {
      const metrics = await readMetrics(node)
      if (metrics?.isLeader === 1) leaders.push({ node, metrics })
    }
    return leaders.length === 1 && leaders[0]
  }
  const addresses = nodes.map(({ addr }) => addr).join(', ')
  const waiting = { timeoutMs, everyMs: 200, label: `one of ${addresses} to become leader`, signal: cluster.signal }
  return until(findSingleLeader, waiting).catch((cause: unknown) => {
    if (!hasErrorCode(cause, 'PROCESS_TIMEOUT')) throw cause
    throw errors.sourceUnreachable(`the cluster has no leader: ${cause.message}`, {
      object: addresses,
      next: 'check that a majority of the nodes are running; if the cluster is lost: holdfast restore <source> --in-place --no-safety-backup',
      cause,
    })
  })
}

/** Runs a subcommand of the admin program on the worker, against a running node. Returns its standard output. */
export async function runAdminCommand({ config, addr, signal }: RaftNode, ...args: string[]): Promise<string> {
  return (
    await run(
      { program: config.programs.admin, args: ['--addr', addr, ...args] },
      { timeoutMs: ADMIN_COMMAND_MS, signal },
    )
  ).stdout
}

/** Builds the command line for an admin subcommand that works directly on a data directory, without a running node. */
export function buildOfflineCommand({ programs }: RaftClusterConfig, dataDir: string, ...args: string[]): string[] {
  return [programs.admin, '--data-dir', dataDir, ...args]
}

export const toCommand = ([program = '', ...args]: readonly string[]): Command => ({ program, args })

/** Replaces `{name}` placeholders in a single pass, so inserted values are not expanded again. */
export const fillPlaceholders = (text: string, values: Readonly<Record<string, string>>): string =>
  text.replaceAll(/\{(\w+)\}/g, (placeholder, key: string) => values[key] ?? placeholder)

/** The fields that the driver reads from the output of `cluster-info`. */
export const clusterInfoSchema = z.looseObject({
  cluster: z.string().nullish(),
  version: z.string().optional(),
  members: z.array(z.looseObject({ id: z.union([z.string(), z.number()]), addr: z.string() })).default([]),
})

/**
 * Runs the admin command `cluster-info` against a node. Returns both the parsed output (`info`) and the raw output
 * (`text`).
 */
export async function readClusterInfo(node: RaftNode) {
  const text = await runAdminCommand(node, 'cluster-info')
  try {
    return { info: clusterInfoSchema.parse(JSON.parse(text)), text }
  } catch (cause) {
    const next = 'set programs.admin to a program whose cluster-info prints JSON with cluster and members'
    throw errors.sourceUnfit(`Cannot read the output of cluster-info: ${messageOf(cause)}`, {
      object: node.addr,
      next,
      cause,
    })
  }
}

/** Template tag for shell scripts. It quotes each inserted string as one word, and each array as several words. */
export const sh = (parts: TemplateStringsArray, ...values: (string | string[])[]): string =>
  String.raw({ raw: parts }, ...values.map((value) => [value].flat().map(quoteShellArg).join(' ')))

/** Returns the command that runs the lines of a script on a node, with `set -e`. */
export const buildNodeCommand = ({ shell }: RaftNode, ...lines: string[]): Command =>
  toCommand([...shell, ['set -e', ...lines].join('; ')])

/** Runs the lines of a script on a node and returns its standard output. */
export async function runOnNode(node: RaftNode, ...lines: string[]): Promise<string> {
  return (
    await run(buildNodeCommand(node, ...lines), {
      signal: node.signal,
      maxOutputBytes: MAX_OUTPUT_BYTES,
      needsAllOutput: true,
    })
  ).stdout
}

/**
 * Runs a slow script on a node, and returns the standard output. A remote script reports no progress, so the activity's
 * stall timeout is extended while the script runs.
 */
export const runLongOnNode = (node: RaftNode, ...lines: string[]): Promise<string> =>
  allowSilence(runOnNode(node, ...lines), LOCAL_IO_MS)

/** Tests shell access to a node. Returns the error message, or undefined on success. */
export async function getShellError(node: RaftNode): Promise<string | undefined> {
  try {
    await run(buildNodeCommand(node, 'true'), { signal: node.signal, timeoutMs: SHELL_PROBE_MS })
    return undefined
  } catch (error) {
    if (node.signal?.aborted) throw error
    return messageOf(error)
  }
}

/**
 * Throws SOURCE_UNREACHABLE if the worker cannot run shell commands on the node. `advice` is appended to the error's
 * suggested next step.
 */
export async function requireShell(node: RaftNode, advice: string): Promise<void> {
  const { name } = node
  const problem = await getShellError(node)
  if (problem === undefined) return
  throw errors.sourceUnreachable(`Cannot read the files of ${name}: ${problem}`, {
    object: name,
    next: `correct nodes.${name}.shell${advice}`,
  })
}

export const existsOnNode = async (node: RaftNode, path: string): Promise<boolean> =>
  (await runOnNode(node, sh`if [ -e ${path} ]; then echo yes; fi`)).trim() === 'yes'

/** Reads a text file on a node. Returns undefined if it does not exist. */
export async function readNodeFile(node: RaftNode, path: string): Promise<string | undefined> {
  const output = await runOnNode(node, sh`if [ -e ${path} ]; then echo yes; cat ${path}; fi`)
  return output.startsWith('yes\n') ? output.slice('yes\n'.length) : undefined
}

/** Writes a file on a node atomically and durably. */
export async function writeNodeFile(node: RaftNode, path: string, text: string): Promise<void> {
  const script = sh`mkdir -p ${dirname(path)}; cat > ${path}.new; sync -f ${path}.new; mv -f ${path}.new ${path}; sync -f ${path}`
  await run({ ...buildNodeCommand(node, script), stdin: text }, { signal: node.signal })
}

/**
 * Returns the directory next to `dataDir` that holds the source's staged snapshots, with one subdirectory per recovery
 * point.
 */
export const stagingRoot = ({ dataDir }: RaftNode, source: string): string => `${dataDir}.holdfast-${source}`

/**
 * Throws SPACE_SHORT unless the file system that holds the node's data directory has `bytes` free. `action` names the
 * operation in the error message, such as `restore in place`.
 */
export async function requireNodeSpace(
  node: RaftNode,
  bytes: number,
  action: string,
  next = 'free up disk space',
): Promise<void> {
  const { name, dataDir } = node
  const output = await runOnNode(node, sh`df -P -B1 ${dirname(dataDir)}`)
  const free = Number(output.trim().split('\n').at(-1)?.split(/\s+/)[3])
  if (!Number.isFinite(free))
    throw errors.processFailed(`Cannot read the free space of ${name}: df printed ${output}`, { object: name })
  if (free > bytes) return
  throw errors.spaceShort(
    `Cannot ${action}: ${name} has ${free} bytes free next to ${dataDir}, and ${bytes} are needed`,
    {
      object: name,
      next,
    },
  )
}
