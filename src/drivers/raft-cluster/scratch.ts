/** Runs a single-node scratch cluster on a copy of the restored data, on a free loopback port and without WAL archiving. */
import { cp, mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { createServer } from 'node:net'
import { join } from 'node:path'
import { errors, type HoldfastError } from '../../core/errors.ts'
import { markerEnv, stopMarked } from '../../process/find-processes.ts'
import { run } from '../../process/run.ts'
import { until } from '../../process/wait.ts'
import { allowSilence, LOCAL_IO_MS } from '../../process/watchdog.ts'
import { ifMissing } from '../../repository/stores/missing-files.ts'
import { runAdminCommand, fillPlaceholders, waitForLeader, readMetrics } from './client.ts'
import type { RaftClusterConfig } from './config.ts'
import { resolveConfigDir, restoredDataDir, scratchNodeDir } from './artifacts.ts'

/** A source configuration that contains only the scratch node. */
export type ScratchClusterConfig = RaftClusterConfig

const ADDRESS_FILE = 'node.json'
const LOG_FILE = 'node.log'
const EXIT_CODE_FILE = 'node.ended'
const START_MS = 300_000

const buildScratchConfig = (config: RaftClusterConfig, dir: string, addr: string): ScratchClusterConfig => ({
  ...config,
  nodes: {
    scratch: {
      url: `http://${addr}`,
      dataDir: scratchNodeDir(dir),
      configDir: resolveConfigDir(scratchNodeDir(dir), config),
      shell: ['sh', '-c'],
    },
  },
})

/** Returns the configuration of the scratch node in `dir`, or undefined if it does not respond. */
export async function findRunningNode(
  config: RaftClusterConfig,
  dir: string,
  signal?: AbortSignal,
): Promise<ScratchClusterConfig | undefined> {
  const addr = await readFile(join(dir, ADDRESS_FILE), 'utf8').catch(ifMissing(undefined))
  if (addr === undefined) return undefined
  const alone = buildScratchConfig(config, dir, addr)
  const [node] = Object.entries(alone.nodes).map(([name, one]) => ({ ...one, name, addr }))
  return node && (await readMetrics(alone, node, signal)) ? alone : undefined
}

/** Creates a writable copy of the restored data and writes the `scratch.config` files for it. */
export async function copyForNode(config: RaftClusterConfig, dir: string): Promise<void> {
  const node = scratchNodeDir(dir)
  await stopMarked(dir)
  await rm(node, { recursive: true, force: true })
  await allowSilence(cp(restoredDataDir(dir), node, { recursive: true, preserveTimestamps: true }), LOCAL_IO_MS)
  const { scratch } = config
  const files = Object.entries(scratch?.config ?? {})
  if (files.length === 0) return
  const addr = `127.0.0.1:${await freePort()}`
  const [host = '', port = ''] = addr.split(':')
  const folder = resolveConfigDir(node, config)
  // Discard the backed-up configuration, which names the production nodes and their WAL archive.
  await rm(folder, { recursive: true, force: true })
  await mkdir(folder, { recursive: true })
  const values = { addr, host, port, dataDir: node }
  for (const [name, text] of files) await writeFile(join(folder, name), fillPlaceholders(text, values))
  await writeFile(join(dir, ADDRESS_FILE), addr)
}

/**
 * Starts the scratch node unless it is already running.
 * @throws PROCESS_FAILED with the end of its log if the node exits.
 */
export async function startScratchNode(config: RaftClusterConfig, dir: string, signal: AbortSignal): Promise<ScratchClusterConfig> {
  const { scratch } = config
  if (!scratch)
    throw errors.configInvalid('Cannot start a node to check the restore: the source has no scratch.start', { object: 'scratch.start' })
  const running = await findRunningNode(config, dir, signal)
  if (running) return running
  const addr = (await readFile(join(dir, ADDRESS_FILE), 'utf8').catch(ifMissing(undefined))) ?? `127.0.0.1:${await freePort()}`
  await writeFile(join(dir, ADDRESS_FILE), addr)
  const [host = '', port = ''] = addr.split(':')
  const node = scratchNodeDir(dir)
  const values = { addr, host, port, dataDir: node, configDir: resolveConfigDir(node, config) }
  const words = scratch.start.map((word) => fillPlaceholders(word, values))
  await rm(join(dir, EXIT_CODE_FILE), { force: true })
  // The node outlives this call. Cleanup finds it by a marker in its environment.
  const script = `( "$@" </dev/null >>${LOG_FILE} 2>&1; echo $? >${EXIT_CODE_FILE} ) </dev/null >/dev/null 2>&1 &`
  await run({ program: 'setsid', args: ['sh', '-c', script, 'sh', ...words], cwd: dir, env: markerEnv(dir) }, { signal })
  const alone = buildScratchConfig(config, dir, addr)
  await until(async () => (await hasEnded(dir)) || (await findRunningNode(config, dir, signal)) !== undefined, {
    timeoutMs: START_MS,
    everyMs: 100,
    what: `the node in ${dir} to answer`,
    signal,
  })
  if (await hasEnded(dir)) throw await startFailedError(dir)
  if (scratch.bootstrap) await runAdminCommand(alone, 'bootstrap', { addr }, signal)
  await waitForLeader(alone, signal)
  return alone
}

const hasEnded = (dir: string): Promise<boolean> => readFile(join(dir, EXIT_CODE_FILE)).then(() => true, ifMissing(false))

async function startFailedError(dir: string): Promise<HoldfastError> {
  const log = await readFile(join(dir, LOG_FILE), 'utf8').catch(() => '')
  const logTail = log.trimEnd().split('\n').slice(-6).join(' | ')
  return errors.processFailed(`the node in ${dir} stopped: ${logTail.slice(-1000)}`, { object: dir, next: `read ${join(dir, LOG_FILE)}` })
}

function freePort(): Promise<number> {
  return new Promise((done, fail) => {
    const server = createServer()
    server.once('error', fail)
    server.listen(0, '127.0.0.1', () => {
      const address = server.address()
      server.close(() => done(typeof address === 'object' && address ? address.port : 0))
    })
  })
}
