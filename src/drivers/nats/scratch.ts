/**
 * Manages a scratch NATS server, which listens on loopback, requires a token and keeps running after the worker exits.
 */
import { randomBytes } from 'node:crypto'
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { ensureServer, findFreePorts, type ServerJob, serverDir } from '../../driver-kit/scratch-server.ts'
import { type JetStream, withJetStream } from './client.ts'

export const tokenPath = (dir: string): string => join(dir, 'token')
const urlPath = (dir: string): string => join(dir, 'url')

/**
 * Starts the server unless it is already running, and waits until JetStream responds.
 *
 * @param maxPayload - The size limit of a message in bytes. The default is high, because
 *   a stream may hold messages from before the limit was lowered.
 */
export function ensureScratch(job: ServerJob, program: string, maxPayload = 64 * 1024 * 1024): Promise<void> {
  const probe = (js: JetStream) => js.request('INFO').then(() => true)
  const prepare = async () => {
    const [port = 0] = await findFreePorts(1)
    const configFile = await writeServerConfig(job.dir, port, maxPayload)
    return { program, args: ['-c', configFile], inputs: [configFile], listens: [{ port }] }
  }
  return ensureServer(job, {
    engine: 'NATS',
    attempts: 3,
    prepare,
    probe: () => withScratch(job, probe).catch(() => undefined),
  })
}

/** Writes the server's URL, token and configuration. Returns the path of the configuration. */
async function writeServerConfig(dir: string, port: number, maxPayload: number): Promise<string> {
  const token = randomBytes(24).toString('hex')
  const lines = [
    `listen: "127.0.0.1:${port}"`,
    'server_name: "holdfast-scratch"',
    `authorization { token: "${token}" }`,
    `max_payload: ${maxPayload}`,
    'max_pending: 256MB',
    `jetstream { store_dir: ${JSON.stringify(serverDir(dir))} }`,
  ]
  const path = join(dir, 'server.conf')
  await writeFile(urlPath(dir), `nats://127.0.0.1:${port}`)
  await writeFile(tokenPath(dir), token, { mode: 0o600 })
  await writeFile(path, `${lines.join('\n')}\n`, { mode: 0o600 })
  return path
}

export const readScratchUrl = (dir: string): Promise<string> => readFile(urlPath(dir), 'utf8')

export async function withScratch<T>({ dir, signal }: ServerJob, use: (js: JetStream) => Promise<T>): Promise<T> {
  const options = { servers: await readScratchUrl(dir), token: await readFile(tokenPath(dir), 'utf8') }
  return withJetStream({ name: `the scratch server in ${dir}`, options }, signal, use)
}
