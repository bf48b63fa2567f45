/** Manages a scratch NATS server, which listens on loopback, requires a token and keeps running after the worker exits. */
import { randomBytes } from 'node:crypto'
import { readdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, type HoldfastError, messageOf } from '../../core/errors.ts'
import { run } from '../../process/run.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { until } from '../../process/wait.ts'
import { createMarkedDir, removeMarkedDir, requireMarkedDir } from '../kit/scratch-dir.ts'
import { processesIn, stopProcessesIn } from '../../process/find-processes.ts'
import { type JetStream, type NatsEndpoint, withJetStream } from './client.ts'

const START_MS = 120_000
const logPath = (dir: string): string => join(dir, 'server.log')
const tokenPath = (dir: string): string => join(dir, 'token')

/** Creates an empty scratch directory with a new token. Removes any leftovers of an earlier attempt first. */
export async function makeScratch(dir: string): Promise<void> {
  await destroyScratch(dir)
  // The server runs as the worker's user.
  await createMarkedDir(dir)
  await writeFile(tokenPath(dir), randomBytes(24).toString('hex'), { mode: 0o600 })
}

/** Starts the server unless it is already running, and waits until JetStream responds. */
export async function startScratch(program: string, dir: string, signal?: AbortSignal): Promise<void> {
  if ((await processesIn(dir)).length === 0) {
    for (const stale of await portFiles(dir)) await rm(join(dir, stale))
    const configFile = join(dir, 'server.conf')
    await writeFile(configFile, await buildServerConfig(dir), { mode: 0o600 })
    // Start a new session, so that the server survives the worker.
    const script = 'exec setsid --fork "$0" -c "$1" >>"$2" 2>&1 </dev/null'
    await run({ program: 'sh', args: ['-c', script, program, configFile, logPath(dir)], cwd: dir }, { signal })
  }
  const isReady = async () => {
    if (await withScratch(dir, signal, (js) => js.ask('INFO')).catch(() => undefined)) return true
    signal?.throwIfAborted()
    // The process check follows the failed request. If the server exits after the check, the next poll detects it.
    if ((await processesIn(dir)).length === 0) throw await startFailedError(dir)
    return false
  }
  await until(isReady, { timeoutMs: START_MS, everyMs: 50, what: `the NATS server in ${dir}`, signal })
}

/** Builds the server configuration. The kernel chooses the port, and the server writes it to a `.ports` file. */
async function buildServerConfig(dir: string): Promise<string> {
  const lines = [
    'listen: "127.0.0.1:-1"',
    `ports_file_dir: ${JSON.stringify(dir)}`,
    'server_name: "holdfast-scratch"',
    `authorization { token: ${JSON.stringify(await readFile(tokenPath(dir), 'utf8'))} }`,
    // A stream may hold messages larger than the default limit.
    'max_payload: 64MB',
    'max_pending: 256MB',
    `jetstream { store_dir: ${JSON.stringify(join(dir, 'store'))} }`,
    '',
  ]
  return lines.join('\n')
}

const portFiles = async (dir: string): Promise<string[]> => (await readdir(dir)).filter((name) => name.endsWith('.ports'))

export async function scratchUrl(dir: string): Promise<string> {
  const [file] = await portFiles(dir)
  const { nats = [] } = file ? (JSON.parse(await readFile(join(dir, file), 'utf8')) as { nats?: string[] }) : {}
  if (nats[0]) return nats[0]
  throw errors.sourceUnreachable(`the NATS server in ${dir} has not reported its address yet`, { object: dir })
}

function createScratchEndpoint(dir: string): NatsEndpoint {
  return {
    servers: `the scratch server in ${dir}`,
    options: async () => ({ servers: await scratchUrl(dir), token: await readFile(tokenPath(dir), 'utf8') }),
  }
}

export const withScratch = <T>(dir: string, signal: AbortSignal | undefined, work: (js: JetStream) => Promise<T>): Promise<T> =>
  withJetStream(createScratchEndpoint(dir), signal, work)

/** Returns a shell command for the operator. It reads the token from its file, so the token is not printed. */
export const connectCommand = (dir: string, url: string): string =>
  `NATS_URL=${url} NATS_USER="$(cat ${quoteShellArg(tokenPath(dir))})" nats stream ls`

/** Stops the server and removes its directory. Idempotent, and may be called from any process. */
export async function destroyScratch(dir: string): Promise<void> {
  await requireMarkedDir(dir)
  await stopProcessesIn(dir)
  await removeMarkedDir(dir)
}

async function startFailedError(dir: string): Promise<HoldfastError> {
  const log = await readFile(logPath(dir), 'utf8').catch((error: unknown) => messageOf(error))
  const lines = log.trimEnd().split('\n').slice(-6).join(' | ')
  return errors.processFailed(`Cannot start a NATS server in ${dir}: ${lines}`, { object: dir, next: `read ${logPath(dir)}` })
}
