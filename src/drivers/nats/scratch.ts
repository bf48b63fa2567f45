/** Manages a scratch NATS server, which listens on loopback, requires a token and keeps running after the worker exits. */
import { randomBytes } from 'node:crypto'
import { readdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import { ensureServer, type ServerJob, startDetached } from '../kit/scratch-server.ts'
import { type JetStream, withJetStream } from './client.ts'

export const tokenPath = (dir: string): string => join(dir, 'token')

/**
 * Starts the server unless it is already running, and waits until JetStream responds.
 *
 * @param maxPayload - The size limit of a message in bytes. The default is high, because
 *   a stream may hold messages from before the limit was lowered.
 */
export function ensureScratch(job: ServerJob, program: string, maxPayload = 64 * 1024 * 1024): Promise<void> {
  const probe = (js: JetStream) => js.request('INFO').then(() => true)
  return ensureServer(job, {
    engine: 'NATS',
    start: async () => startDetached(job, program, ['-c', await writeServerConfig(job.dir, maxPayload)]),
    probe: () => withScratch(job, probe).catch(() => undefined),
  })
}

/** Writes the server configuration and returns its path. The kernel chooses the port, and the server writes it to a `.ports` file. */
async function writeServerConfig(dir: string, maxPayload: number): Promise<string> {
  for (const stale of await listPortFiles(dir)) await rm(join(dir, stale))
  const token = randomBytes(24).toString('hex')
  const lines = [
    'listen: "127.0.0.1:-1"',
    `ports_file_dir: ${JSON.stringify(dir)}`,
    'server_name: "holdfast-scratch"',
    `authorization { token: "${token}" }`,
    `max_payload: ${maxPayload}`,
    'max_pending: 256MB',
    `jetstream { store_dir: ${JSON.stringify(join(dir, 'store'))} }`,
  ]
  const path = join(dir, 'server.conf')
  await writeFile(tokenPath(dir), token, { mode: 0o600 })
  await writeFile(path, `${lines.join('\n')}\n`, { mode: 0o600 })
  return path
}

const listPortFiles = async (dir: string): Promise<string[]> => (await readdir(dir)).filter((name) => name.endsWith('.ports'))

export async function readScratchUrl(dir: string): Promise<string> {
  const [file] = await listPortFiles(dir)
  const { nats = [] } = file ? (JSON.parse(await readFile(join(dir, file), 'utf8')) as { nats?: string[] }) : {}
  if (nats[0]) return nats[0]
  throw errors.sourceUnreachable(`the NATS server in ${dir} has not reported its address yet`, { object: dir })
}

export async function withScratch<T>({ dir, signal }: ServerJob, use: (js: JetStream) => Promise<T>): Promise<T> {
  const options = { servers: await readScratchUrl(dir), token: await readFile(tokenPath(dir), 'utf8') }
  return withJetStream({ name: `the scratch server in ${dir}`, options }, signal, use)
}
