/** Starts a local Temporal dev server, with its state in memory or in a file. */
import { join } from 'node:path'
import { Connection } from '@temporalio/client'
import { findProgram } from './find.ts'
import { freePort } from './ports.ts'
import { type Server, createServerDir, startServer } from './server.ts'

/** Search attribute types. With SQLite, the server allows at most 10 Keyword, 3 Int and 3 KeywordList attributes. */
export type SearchAttributeType = 'Text' | 'Keyword' | 'Int' | 'Double' | 'Bool' | 'Datetime' | 'KeywordList'

export interface TemporalOptions {
  /** Database file that keeps the state across restarts. By default the state is in memory. */
  dbFile?: string
  ip?: string
  port?: number
  /** Whether to serve the web UI. Off by default to save memory. */
  ui?: boolean
  uiPort?: number
  searchAttributes?: Readonly<Record<string, SearchAttributeType>>
  /** Additional dynamic configuration, with each value as JSON text. */
  dynamicConfig?: Readonly<Record<string, string>>
}

export interface TemporalServer extends Server {
  address: string
  uiUrl?: string
  namespace: 'default'
}

const DYNAMIC_CONFIG = {
  'system.enableActivityEagerExecution': 'true',
  // Further partitions only add forwarding on a single node.
  'matching.numTaskqueueReadPartitions': '1',
  'matching.numTaskqueueWritePartitions': '1',
  // By default, no timer fires earlier than a second after it was created.
  'history.timerProcessorMaxTimeShift': '"100ms"',
  'system.namespaceCacheRefreshInterval': '"1s"',
}

/**
 * Starts the server, and resolves once the `default` namespace and all search attributes are available.
 *
 * @throws TEMPORAL_UNREACHABLE if the server exits during start-up.
 */
export async function startTemporal(options: TemporalOptions = {}): Promise<TemporalServer> {
  const program = findProgram('temporal')
  const ip = options.ip ?? '127.0.0.1'
  const port = options.port ?? (await freePort(ip))
  const uiPort = options.ui ? (options.uiPort ?? (await freePort(ip))) : undefined
  const { dir, remove } = await createServerDir(undefined, 'holdfast-temporal-')
  const address = `${ip}:${port}`
  const server = await startServer({
    what: `the Temporal server on ${address}`,
    // Collect garbage less often, because the server accounts for a quarter of the CPU time of the tests.
    command: { program, args: await buildServerArgs(options, ip, port, uiPort), env: { GOGC: '300' } },
    logFile: join(dir, 'temporal.log'),
    isReady: () => isReady(address, Object.keys(options.searchAttributes ?? {})),
    code: 'TEMPORAL_UNREACHABLE',
    cleanUp: remove,
  })
  return { address, namespace: 'default', ...(uiPort ? { uiUrl: `http://${ip}:${uiPort}` } : {}), ...server }
}

async function buildServerArgs(
  options: TemporalOptions,
  ip: string,
  port: number,
  uiPort: number | undefined,
): Promise<string[]> {
  const dynamic = { ...DYNAMIC_CONFIG, ...options.dynamicConfig }
  return [
    ...['server', 'start-dev', '--ip', ip, '--port', String(port), '--log-level', 'error'],
    // By default these two are random ephemeral ports, which may collide with the port of another server.
    ...['--http-port', String(await freePort(ip)), '--metrics-port', String(await freePort(ip))],
    ...(uiPort ? ['--ui-port', String(uiPort)] : ['--headless']),
    // The same journal mode as in `holdfast up`. The default mode syncs the disk several times for each state change.
    ...(options.dbFile ? ['--db-filename', options.dbFile, '--sqlite-pragma', 'journal_mode=WAL'] : []),
    ...Object.entries(dynamic).flatMap(([name, value]) => ['--dynamic-config-value', `${name}=${value}`]),
    ...Object.entries(options.searchAttributes ?? {}).flatMap(([name, type]) => [
      '--search-attribute',
      `${name}=${type}`,
    ]),
  ]
}

/** Returns true if the `default` namespace exists and has the search attributes. */
async function isReady(address: string, attributes: readonly string[]): Promise<boolean> {
  let connection: Connection | undefined
  try {
    connection = await Connection.connect({ address, connectTimeout: 2_000 })
    await connection.workflowService.describeNamespace({ namespace: 'default' })
    const { customAttributes } = await connection.operatorService.listSearchAttributes({ namespace: 'default' })
    return attributes.every((name) => name in customAttributes)
  } catch {
    return false
  } finally {
    await connection?.close()
  }
}
