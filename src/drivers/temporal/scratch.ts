/**
 * Manages the scratch instance of a restore: a namespace on a private Temporal dev server that keeps its state in the
 * restore's directory.
 */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { blake3Hex } from '../../repository/catalog/signing.ts'
import { type NamespaceSession, withNamespaceSession } from './source-namespace.ts'
import type { ScratchJob } from '../../driver-kit/job.ts'
import { ensureServer, findFreePorts, serverDir } from '../../driver-kit/scratch-server.ts'
import type { TemporalSourceConfig } from './config.ts'
import { readSearchAttributes } from './namespace.ts'

type TemporalScratchJob = ScratchJob<TemporalSourceConfig>

const addressPath = (dir: string): string => join(dir, 'address')

/**
 * Starts a headless dev server on the loopback interface unless one is running in `job.dir`, and waits until it
 * responds.
 */
export function ensureScratch(job: TemporalScratchJob): Promise<void> {
  const { config, dir } = job
  // Another process can take a port before the server binds it. The start is then repeated with other ports. That
  // process may be a Temporal server too, so the probe reads a namespace that only the server of this directory has.
  const namespace = `holdfast-${blake3Hex(Buffer.from(dir)).slice(0, 16)}`
  const prepare = async () => {
    const [port = 0, httpPort, metricsPort] = await findFreePorts(3)
    const database = join(serverDir(dir), 'temporal.db')
    const options = {
      ip: '127.0.0.1',
      port,
      'http-port': httpPort,
      'metrics-port': metricsPort,
      'db-filename': database,
    }
    const flags = Object.entries(options).flatMap(([name, value]) => [`--${name}`, String(value)])
    await writeFile(addressPath(dir), `127.0.0.1:${port}`)
    const args = ['server', 'start-dev', '--headless', '--log-level', 'error', '--namespace', namespace, ...flags]
    return { program: config.programs.temporal, args, listens: [{ port }], hasInternalPorts: true }
  }
  const isReady = (session: NamespaceSession) => readSearchAttributes({ ...session, namespace }).then(() => true)
  return ensureServer(job, {
    engine: 'Temporal',
    attempts: 3,
    prepare,
    probe: () => withScratch(job, isReady).catch(() => undefined),
  })
}

/**
 * Connects to the namespace `<namespace>-restored` on the scratch server and passes the session to the callback `use`.
 * The server must be running.
 */
export async function withScratch<T>(
  job: TemporalScratchJob,
  use: (session: NamespaceSession) => Promise<T>,
): Promise<T> {
  const { config, dir, signal } = job
  const address = await readFile(addressPath(dir), 'utf8')
  return withNamespaceSession(
    { address, namespace: `${config.namespace}-restored`, options: async () => ({ address }) },
    signal,
    use,
  )
}
