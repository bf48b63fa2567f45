/** Starts a local Redis server. */
import { chmod, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../../src/util/process/run.ts'
import { findProgram } from './find.ts'
import { freePort } from './ports.ts'
import { type Server, createServerDir, startServer } from './server.ts'

export interface RedisOptions {
  /**
   * Directory for the configuration, log, RDB and append-only files. Defaults to a temporary directory that `stop()`
   * removes.
   */
  dir?: string
  port?: number
  /** Password that clients must present. By default the server requires no authentication. */
  password?: string
  appendonly?: boolean
  /** Additional command-line settings, like `['--repl-diskless-sync-delay', '0']`. They override all other settings. */
  args?: readonly string[]
}

export interface RedisServer extends Server {
  port: number
  dir: string
  /** The `redis://` URL of the server, including the password if one is set. */
  url: string
}

/**
 * Starts the server, and resolves once it has loaded its data and responds. Rewrites the configuration file on every
 * start.
 */
export function startRedis(options: RedisOptions = {}): Promise<RedisServer> {
  return startRedisCompatible(
    { name: 'Redis', program: findProgram('redis-server'), before: [], settings: [] },
    options,
  )
}

export interface RedisProgram {
  name: string
  program: string
  /** Arguments that precede the path of the configuration file. */
  before: readonly string[]
  /** Lines for the configuration file. */
  settings: readonly string[]
}

/** Like `startRedis`, for any Redis-compatible server program. */
export async function startRedisCompatible(
  { name, program, before, settings }: RedisProgram,
  options: RedisOptions,
): Promise<RedisServer> {
  const port = options.port ?? (await freePort())
  const { dir, remove } = await createServerDir(options.dir, 'holdfast-redis-')
  const configFile = join(dir, 'redis.conf')
  // The settings go into a file, because they may include a password and all users of the machine can read command-line
  // arguments.
  await writeFile(configFile, [...settings, ...buildConfigLines(options, dir, port)].join('\n'), { mode: 0o600 })
  await chmod(configFile, 0o600)
  const server = await startServer({
    what: `${name} on 127.0.0.1:${port}`,
    command: { program, args: [...before, configFile, ...(options.args ?? [])], cwd: dir },
    logFile: join(dir, 'redis.log'),
    isReady: (pid) => isReady(pid, port, options.password),
    cleanUp: remove,
  })
  const url = `redis://${options.password ? `:${encodeURIComponent(options.password)}@` : ''}127.0.0.1:${port}`
  return { port, dir, url, ...server }
}

function buildConfigLines({ password, appendonly }: RedisOptions, dir: string, port: number): string[] {
  return [
    'bind 127.0.0.1',
    `port ${port}`,
    `dir ${JSON.stringify(dir)}`,
    `appendonly ${appendonly ? 'yes' : 'no'}`,
    ...(password ? [`requirepass ${JSON.stringify(password)}`] : []),
    '',
  ]
}

/** Returns true if the server on the port is the process `pid` and has loaded its data. */
async function isReady(pid: number, port: number, password: string | undefined): Promise<boolean> {
  const env = password ? { REDISCLI_AUTH: password } : undefined
  const command = { program: findProgram('redis-cli'), args: ['-h', '127.0.0.1', '-p', String(port), 'info'], env }
  const { stdout } = await run(command, { accept: [0, 1], timeoutMs: 10_000 })
  const lines = stdout.split('\r\n')
  return lines.includes(`process_id:${pid}`) && lines.includes('loading:0')
}
