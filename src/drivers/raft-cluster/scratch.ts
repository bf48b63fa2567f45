/**
 * Runs a temporary single-node cluster (the scratch node) on a copy of the restored data. The node listens on a free
 * loopback port and does not archive WAL.
 */
import { cp, mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { allowSilence, LOCAL_IO_MS } from '../../util/concurrency/watchdog.ts'
import type { ScratchJob } from '../../driver-kit/job.ts'
import { ensureServer, findFreePorts } from '../../driver-kit/scratch-server.ts'
import { relativeConfigDir, restoredDataDir, scratchNodeDir } from './artifacts.ts'
import { fillPlaceholders, listNodes, type RaftNode, readMetrics, runAdminCommand, waitForLeader } from './client.ts'
import type { RaftClusterConfig } from './config.ts'

type RaftScratchJob = ScratchJob<RaftClusterConfig>

const START_MS = 300_000

/** The file that holds `host:port` of the scratch node. */
export const addressFilePath = (dir: string): string => join(dir, 'node.json')

/**
 * Returns a `RaftNode` for the temporary node that runs restored data on this worker, so that code for remote nodes can
 * operate on it. Admin API calls need the node's `addr`; shell commands work without it.
 */
export function describeLocalNode({ config, dir, signal }: RaftScratchJob, addr = '127.0.0.1'): RaftNode {
  const dataDir = scratchNodeDir(dir)
  const configSubdir = relativeConfigDir(config)
  const configDir = configSubdir === undefined ? `${dataDir}.config` : join(dataDir, configSubdir)
  const scratch = { url: `http://${addr}`, dataDir, configDir, shell: ['sh', '-c'] }
  return listNodes({ config: { ...config, nodes: { scratch } }, signal })[0]
}

function fillForNode(text: string, { addr, dataDir, configDir }: RaftNode): string {
  const [host = '', port = ''] = addr.split(':')
  return fillPlaceholders(text, { addr, host, port, dataDir, configDir })
}

/**
 * Prepares a temporary node: copies the restored data, chooses a free port, and writes the configuration files from
 * `scratch.config`.
 */
export async function copyForScratchNode(job: RaftScratchJob): Promise<void> {
  await allowSilence(
    cp(restoredDataDir(job.dir), scratchNodeDir(job.dir), { recursive: true, preserveTimestamps: true }),
    LOCAL_IO_MS,
  )
  const [port] = await findFreePorts(1)
  const node = describeLocalNode(job, `127.0.0.1:${port}`)
  await writeFile(addressFilePath(job.dir), node.addr)
  const files = Object.entries(job.config.scratch?.config ?? {})
  if (files.length === 0) return
  // Discard the backed-up configuration, which names the production nodes and their WAL archive.
  await rm(node.configDir, { recursive: true, force: true })
  await mkdir(node.configDir, { recursive: true })
  for (const [name, text] of files) await writeFile(join(node.configDir, name), fillForNode(text, node))
}

/**
 * Starts the scratch node with `command` unless it is already running, and waits until it is the leader.
 * @throws PROCESS_FAILED with the end of its log if the node exits.
 */
export async function startScratchNode(job: RaftScratchJob, command: readonly string[]): Promise<RaftNode> {
  job.onProgress({ phase: 'start a node' })
  const node = describeLocalNode(job, await readFile(addressFilePath(job.dir), 'utf8'))
  const probe = async () => ((await readMetrics(node)) ? true : undefined)
  if (await probe()) return node
  const [program = '', ...args] = command.map((word) => fillForNode(word, node))
  const listens = [{ port: Number(node.addr.split(':')[1]) }]
  const prepare = async () => ({ program, args, listens, readable: job.config.scratch?.readable })
  await ensureServer(job, { engine: 'Raft', prepare, probe, timeoutMs: START_MS })
  await runAdminCommand(node, 'init-cluster', '--bootstrap')
  await waitForLeader(node)
  return node
}
