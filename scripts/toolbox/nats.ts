/** Starts a local NATS server with JetStream. */
import { chmod, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { findProgram } from './find.ts'
import { freePort } from './ports.ts'
import { type Server, createServerDir, startServer } from './server.ts'

export interface NatsOptions {
  /** Directory for the configuration, log and streams. Defaults to a temporary directory that `stop()` removes. */
  dir?: string
  /** Parent of JetStream's `jetstream` directory. Defaults to `dir`. */
  storeDir?: string
  port?: number
  /** JetStream's domain; none by default. */
  domain?: string
  /** Token that clients must present. By default the server requires no authentication. */
  token?: string
  /** Additional lines in the NATS configuration format. */
  config?: string
  /** Additional settings of the `jetstream` block, such as `max_file_store: 10MB`. */
  jetstream?: string
}

export interface NatsServer extends Server {
  url: string
  /** Base URL of the HTTP monitoring endpoints, such as /healthz, /varz and /jsz. */
  monitorUrl: string
  port: number
  dir: string
  storeDir: string
}

/**
 * Starts the server, and resolves once JetStream has recovered its streams. Rewrites the configuration file on every
 * start.
 */
export async function startNats(options: NatsOptions = {}): Promise<NatsServer> {
  const program = findProgram('nats-server')
  const port = options.port ?? (await freePort())
  const monitorPort = await freePort()
  const { dir, remove } = await createServerDir(options.dir, 'holdfast-nats-')
  const storeDir = options.storeDir ?? dir
  const configFile = join(dir, 'nats.conf')
  // The token goes into a file, because all users of the machine can read command-line arguments.
  await writeFile(configFile, renderConfig(options, port, monitorPort, storeDir), { mode: 0o600 })
  await chmod(configFile, 0o600)
  const monitorUrl = `http://127.0.0.1:${monitorPort}`
  const server = await startServer({
    what: `NATS on 127.0.0.1:${port}`,
    command: { program, args: ['-c', configFile], cwd: dir },
    logFile: join(dir, 'nats.log'),
    isReady: () => isHealthy(`${monitorUrl}/healthz`),
    cleanUp: remove,
  })
  return { url: `nats://127.0.0.1:${port}`, monitorUrl, port, dir, storeDir, ...server }
}

function renderConfig(
  { domain, token, config, jetstream }: NatsOptions,
  port: number,
  monitorPort: number,
  storeDir: string,
): string {
  const lines = [
    `listen: "127.0.0.1:${port}"`,
    `http: "127.0.0.1:${monitorPort}"`,
    `jetstream { store_dir: ${JSON.stringify(storeDir)}${domain ? `, domain: ${domain}` : ''}${jetstream ? `, ${jetstream}` : ''} }`,
    ...(token ? [`authorization { token: ${JSON.stringify(token)} }`] : []),
    config ?? '',
    '',
  ]
  return lines.join('\n')
}

function isHealthy(url: string): Promise<boolean> {
  return fetch(url, { signal: AbortSignal.timeout(5_000), headers: { connection: 'close' } }).then(
    (reply) => reply.ok,
    () => false,
  )
}
