/** Where the files of a node are: lines of shell, run there, whether that is this machine or another one. */
import { basename, dirname, join } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { Command } from '../../process/command.ts'
import { run } from '../../process/run.ts'
import { allowSilence, LOCAL_IO_MS } from '../../process/watchdog.ts'
import { shellWord } from '../../core/shell.ts'
import type { DriverWiring } from '../driver.ts'
import type { NodeConfig, RaftClusterConfig } from './config.ts'

export interface Node extends NodeConfig {
  name: string
  /** `host:port` of the node's admin API. */
  addr: string
}

export interface Origin {
  config: RaftClusterConfig
  /** The name of the source. */
  source: string
  archive?: DriverWiring['archive']
}

export const nodesOf = ({ nodes }: Pick<RaftClusterConfig, 'nodes'>): [Node, ...Node[]] =>
  Object.entries(nodes).map(([name, node]) => ({ ...node, name, addr: new URL(node.url).host })) as [Node, ...Node[]]

/** Quotes the words and joins them into one shell command line. */
export const line = (...words: string[]): string => words.map(shellWord).join(' ')

export function onNode({ shell }: Pick<Node, 'shell'>, script: string): Command {
  const [program = '', ...args] = shell
  return { program, args: [...args, script] }
}

export interface Doing {
  signal?: AbortSignal | undefined
  stdin?: string
  timeoutMs?: number
}

/** Runs a script on a node with `set -e` and returns its standard output. */
export async function doOn(node: Node, script: string, { signal, stdin, timeoutMs }: Doing = {}): Promise<string> {
  const command = { ...onNode(node, `set -e; ${script}`), ...(stdin !== undefined && { stdin }) }
  const options = { ...(signal && { signal }), ...(timeoutMs !== undefined && { timeoutMs }) }
  return (await run(command, { ...options, maxOutputBytes: 256 * 1024 * 1024 })).stdout
}

/** Like `runOnNode`, for a script that reads or copies all data of the node. The progress watchdog cannot see work on another machine. */
export const doLongOn = (node: Node, script: string, doing?: Doing): Promise<string> => allowSilence(doOn(node, script, doing), LOCAL_IO_MS)

const REACH_MS = 20_000

/** Tests shell access to a node. Returns the error message, or undefined on success. */
export async function unreachable(node: Node, signal?: AbortSignal): Promise<string | undefined> {
  try {
    await doOn(node, 'true', { signal, timeoutMs: REACH_MS })
    return undefined
  } catch (error) {
    if (signal?.aborted) throw error
    return messageOf(error)
  }
}

export async function isThere(node: Node, path: string, signal?: AbortSignal): Promise<boolean> {
  const found = await doOn(node, `if [ -e ${shellWord(path)} ]; then echo yes; else echo no; fi`, { signal })
  return found.trim() === 'yes'
}

/** Reads a text file on a node. Returns undefined if it does not exist. */
export async function readOn(node: Node, path: string, signal?: AbortSignal): Promise<string | undefined> {
  const word = shellWord(path)
  const found = await doOn(node, `if [ -e ${word} ]; then echo yes; cat ${word}; fi`, { signal })
  return found.startsWith('yes\n') ? found.slice(4) : undefined
}

/** Writes a file on a node atomically and durably. */
export async function writeOn(node: Node, path: string, text: string, signal?: AbortSignal): Promise<void> {
  const word = shellWord(path)
  await doOn(
    node,
    `mkdir -p ${shellWord(dirname(path))}; cat > ${word}.new; sync -f ${word}.new; mv -f ${word}.new ${word}; sync -f ${word}`,
    {
      stdin: text,
      signal,
    },
  )
}

/** Returns the path `<dataDir>.<suffix>`, or the same name in `asideDir`. Both are on the file system of `dataDir`. */
export const asideOf = ({ dataDir, asideDir }: Node, what: string): string =>
  join(asideDir ?? dirname(dataDir), `${basename(dataDir)}.${what}`)

/** Returns the directory that holds the source's staged snapshots, with one subdirectory per recovery point. */
export const stagesOf = (node: Node, source: string): string => asideOf(node, `holdfast-${source}`)

/** Returns the free bytes on the node's staging file system. */
export async function freeOn(node: Node, signal?: AbortSignal): Promise<number> {
  const said = await doOn(node, `df -P -B1 ${line(node.asideDir ?? dirname(node.dataDir))}`, { signal })
  const free = Number(said.trim().split('\n').at(-1)?.split(/\s+/)[3])
  if (Number.isFinite(free)) return free
  throw new HoldfastError('PROCESS_FAILED', `Cannot read the free space of ${node.name}: df printed ${said}`, { object: node.name })
}
