/** Provides access to the cluster's nodes through their admin API, the configured admin commands and a shell. */
import { basename, dirname, join } from 'node:path'
import { z } from 'zod'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { quoteShellArg } from '../../core/shell.ts'
import type { Command } from '../../process/command.ts'
import { run } from '../../process/run.ts'
import { until } from '../../process/wait.ts'
import { allowSilence, LOCAL_IO_MS } from '../../process/watchdog.ts'
import type { DriverDependencies } from '../legacy.ts'
import type { NodeConfig, RaftClusterConfig } from './config.ts'

const CALL_MS = 10_000
const ELECTION_MS = 60_000
const COMMAND_MS = 120_000

const infoSchema = z.looseObject({
  cluster: z.string().nullish(),
  version: z.string().optional(),
  members: z.array(z.looseObject({ id: z.union([z.string(), z.number()]), addr: z.string() })).default([]),
})
/** The fields that the driver reads from the output of `commands.info`. */
export type RaftClusterInfo = z.infer<typeof infoSchema>

export type RaftMetrics = Record<keyof RaftClusterConfig['metrics'], number>

/**
 * Reads a node's metrics. Returns undefined if the node does not respond successfully.
 * @throws SOURCE_UNFIT if a configured metric is missing.
 */
export async function readMetrics(config: RaftClusterConfig, node: RaftNode, signal?: AbortSignal): Promise<RaftMetrics | undefined> {
  const reply = await callAdminApi(`${node.url}${config.endpoints.metrics}`, 'GET', signal)
  if (!reply?.ok) return undefined
  const values = new Map<string, number>()
  for (const [, name = '', value] of (reply.text ?? '').matchAll(/^([a-zA-Z_:][\w:]*)(?:\{[^}]*\})?\s+(\S+)/gm))
    values.set(name, Number(value))
  const one = (key: keyof RaftMetrics): [keyof RaftMetrics, number] => [key, values.get(config.metrics[key]) ?? Number.NaN]
  const metrics = Object.fromEntries((Object.keys(config.metrics) as (keyof RaftMetrics)[]).map(one)) as RaftMetrics
  const lacking = (Object.keys(metrics) as (keyof RaftMetrics)[]).filter((key) => Number.isNaN(metrics[key]))
  if (lacking.length === 0) return metrics
  throw errors.sourceUnfit(`${node.url}${config.endpoints.metrics} has no ${lacking.map((key) => config.metrics[key]).join(', ')}`, {
    object: node.url,
    next: `set metrics.${lacking[0]} of the source to the name that the node uses`,
  })
}

export interface AdminApiReply {
  ok: boolean
  status: number
  text: string
  /** `host:port` of the redirect target. */
  leader?: string
}

/** Sends an HTTP request without following redirects. Returns undefined if the connection fails or times out. */
export async function callAdminApi(url: string, method: string, signal?: AbortSignal): Promise<AdminApiReply | undefined> {
  const timeout = AbortSignal.timeout(CALL_MS)
  try {
    const reply = await fetch(url, { method, redirect: 'manual', signal: signal ? AbortSignal.any([signal, timeout]) : timeout })
    const text = await reply.text()
    const location = reply.headers.get('location')
    return { ok: reply.ok, status: reply.status, text, ...(location && { leader: new URL(location, url).host }) }
  } catch (error) {
    if (signal?.aborted) throw errors.cancelled(`${method} ${url} was cancelled`, { object: url, cause: error })
    return undefined
  }
}

/**
 * Waits until exactly one node reports itself as leader. A deposed leader may keep doing so for a while.
 * @throws SOURCE_UNREACHABLE after the timeout.
 */
export async function waitForLeader(
  config: RaftClusterConfig,
  signal?: AbortSignal,
  timeoutMs = ELECTION_MS,
): Promise<{ node: RaftNode; metrics: RaftMetrics }> {
  const findSingleLeader = async () => {
    const leaders: { node: RaftNode; metrics: RaftMetrics }[] = []
    for (const node of listNodes(config)) {
      const metrics = await readMetrics(config, node, signal)
      if (metrics?.isLeader === 1) leaders.push({ node, metrics })
    }
    return leaders.length === 1 && leaders[0]
  }
  const named = listNodes(config).map(({ addr }) => addr)
  try {
    return await until(findSingleLeader, { timeoutMs, everyMs: 200, what: `one of ${named.join(', ')} to lead`, ...(signal && { signal }) })
  } catch (error) {
    if (!(error instanceof HoldfastError) || error.code !== 'PROCESS_TIMEOUT') throw error
    throw errors.sourceUnreachable(`the cluster has no leader: ${messageOf(error)}`, {
      object: named.join(', '),
      next: 'check that a majority of the nodes runs; if the cluster is lost: holdfast restore <source> --in-place --no-safety-backup',
      cause: error,
    })
  }
}

type CommandName = keyof RaftClusterConfig['commands']

/** Builds a configured command with its placeholders replaced. */
export function buildCommand(config: RaftClusterConfig, name: CommandName, fill: Readonly<Record<string, string>>): Command {
  const all: Record<string, string> = { admin: config.programs.admin, ...fill }
  const [program = '', ...args] = config.commands[name].map((word) => fillPlaceholders(word, all))
  return { program, args }
}

/** Replaces `{name}` placeholders in a single pass, so inserted values are not expanded again. */
export const fillPlaceholders = (text: string, values: Readonly<Record<string, string>>): string =>
  text.replaceAll(/\{(\w+)\}/g, (whole, key: string) => values[key] ?? whole)

/** Runs a configured command on the worker and returns its standard output. */
export async function runAdminCommand(
  config: RaftClusterConfig,
  name: CommandName,
  fill: Readonly<Record<string, string>>,
  signal?: AbortSignal,
): Promise<string> {
  return (await run(buildCommand(config, name, fill), { timeoutMs: COMMAND_MS, ...(signal && { signal }) })).stdout
}

export async function readClusterInfo(
  config: RaftClusterConfig,
  node: Pick<RaftNode, 'addr'>,
  signal?: AbortSignal,
): Promise<{ info: RaftClusterInfo; text: string }> {
  const text = await runAdminCommand(config, 'info', { addr: node.addr }, signal)
  try {
    return { info: infoSchema.parse(JSON.parse(text)), text }
  } catch (error) {
    throw errors.sourceUnfit(`Cannot read the output of commands.info: ${messageOf(error)}`, {
      object: node.addr,
      next: 'make it print JSON with cluster and members',
      cause: error,
    })
  }
}

export interface RaftNode extends NodeConfig {
  name: string
  /** `host:port` of the node's admin API. */
  addr: string
}

export interface RaftContext {
  config: RaftClusterConfig
  /** The name of the source. */
  source: string
  archive?: DriverDependencies['archive']
}

export const listNodes = ({ nodes }: Pick<RaftClusterConfig, 'nodes'>): [RaftNode, ...RaftNode[]] =>
  Object.entries(nodes).map(([name, node]) => ({ ...node, name, addr: new URL(node.url).host })) as [RaftNode, ...RaftNode[]]

/** Quotes the words and joins them into one shell command line. */
export const shellLine = (...words: string[]): string => words.map(quoteShellArg).join(' ')

export function buildNodeCommand({ shell }: Pick<RaftNode, 'shell'>, script: string): Command {
  const [program = '', ...args] = shell
  return { program, args: [...args, script] }
}

export interface NodeScriptOptions {
  signal?: AbortSignal | undefined
  stdin?: string
  timeoutMs?: number
}

/** Runs a script on a node with `set -e` and returns its standard output. */
export async function runOnNode(node: RaftNode, script: string, { signal, stdin, timeoutMs }: NodeScriptOptions = {}): Promise<string> {
  const command = { ...buildNodeCommand(node, `set -e; ${script}`), ...(stdin !== undefined && { stdin }) }
  const options = { ...(signal && { signal }), ...(timeoutMs !== undefined && { timeoutMs }) }
  return (await run(command, { ...options, maxOutputBytes: 256 * 1024 * 1024 })).stdout
}

/** Like `runOnNode`, for a script that reads or copies all data of the node. The progress watchdog cannot see work on another machine. */
export const runLongOnNode = (node: RaftNode, script: string, options?: NodeScriptOptions): Promise<string> =>
  allowSilence(runOnNode(node, script, options), LOCAL_IO_MS)

const SHELL_PROBE_MS = 20_000

/** Tests shell access to a node. Returns the error message, or undefined on success. */
export async function getShellError(node: RaftNode, signal?: AbortSignal): Promise<string | undefined> {
  try {
    await runOnNode(node, 'true', { signal, timeoutMs: SHELL_PROBE_MS })
    return undefined
  } catch (error) {
    if (signal?.aborted) throw error
    return messageOf(error)
  }
}

export async function existsOnNode(node: RaftNode, path: string, signal?: AbortSignal): Promise<boolean> {
  const found = await runOnNode(node, `if [ -e ${quoteShellArg(path)} ]; then echo yes; else echo no; fi`, { signal })
  return found.trim() === 'yes'
}

/** Reads a text file on a node. Returns undefined if it does not exist. */
export async function readNodeFile(node: RaftNode, path: string, signal?: AbortSignal): Promise<string | undefined> {
  const word = quoteShellArg(path)
  const found = await runOnNode(node, `if [ -e ${word} ]; then echo yes; cat ${word}; fi`, { signal })
  return found.startsWith('yes\n') ? found.slice(4) : undefined
}

/** Writes a file on a node atomically and durably. */
export async function writeNodeFile(node: RaftNode, path: string, text: string, signal?: AbortSignal): Promise<void> {
  const word = quoteShellArg(path)
  await runOnNode(
    node,
    `mkdir -p ${quoteShellArg(dirname(path))}; cat > ${word}.new; sync -f ${word}.new; mv -f ${word}.new ${word}; sync -f ${word}`,
    {
      stdin: text,
      signal,
    },
  )
}

/** Returns the path `<dataDir>.<suffix>`, or the same name in `asideDir`. Both are on the file system of `dataDir`. */
export const siblingPath = ({ dataDir, asideDir }: RaftNode, suffix: string): string =>
  join(asideDir ?? dirname(dataDir), `${basename(dataDir)}.${suffix}`)

/** Returns the directory that holds the source's staged snapshots, with one subdirectory per recovery point. */
export const stagingRoot = (node: RaftNode, source: string): string => siblingPath(node, `holdfast-${source}`)

/** Returns the free bytes on the node's staging file system. */
export async function getFreeBytes(node: RaftNode, signal?: AbortSignal): Promise<number> {
  const output = await runOnNode(node, `df -P -B1 ${shellLine(node.asideDir ?? dirname(node.dataDir))}`, { signal })
  const free = Number(output.trim().split('\n').at(-1)?.split(/\s+/)[3])
  if (Number.isFinite(free)) return free
  throw errors.processFailed(`Cannot read the free space of ${node.name}: df printed ${output}`, { object: node.name })
}
