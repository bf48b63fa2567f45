/** Where the files of a node are: lines of shell, run there, whether that is this machine or another one. */
import { basename, dirname, join } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { Command } from '../../process/command.ts'
import { run } from '../../process/run.ts'
import { allowSilence, LOCAL_IO_MS } from '../../process/watchdog.ts'
import { quoteShellArg } from '../../core/shell.ts'
import type { DriverDependencies } from '../driver.ts'
import type { NodeConfig, RaftClusterConfig } from './config.ts'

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
  throw new HoldfastError('PROCESS_FAILED', `Cannot read the free space of ${node.name}: df printed ${output}`, { object: node.name })
}
