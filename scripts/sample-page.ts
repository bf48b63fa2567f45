/**
 * Serves the status page with sample data, for screenshots and tests. By default it connects to neither Temporal nor a
 * repository.
 */
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import type { FastifyInstance } from 'fastify'
import { parse, stringify } from 'yaml'
import { createToken } from '../src/web/tokens.ts'
import { parseConfig } from '../src/config/load.ts'
import type { Role } from '../src/contract/queues-and-roles.ts'
import { HoldfastError } from '../src/core/errors.ts'
import { assessHealth, type Overview } from '../src/monitoring/status/health.ts'
import type { Observations } from '../src/monitoring/status/overview.ts'
import { createRefreshingCache, type RefreshingCache } from '../src/util/concurrency/cache.ts'
import type { WebContext } from '../src/web/api.ts'
import { createWebServer } from '../src/web/server.ts'

export interface SamplePage {
  state: RefreshingCache<Overview>
  server: FastifyInstance
  /** Creates an access token. Once a token exists, the server requires authentication. */
  token(name: string, role: Role): Promise<string>
  tokensFile: string
  config: WebContext['config']
  close(): Promise<void>
}

export interface SamplePageOptions {
  /**
   * Top-level sections of the configuration, in YAML. The server starts runs only for configured sources and groups.
   */
  config?: string
  client?: WebContext['client']
  catalog?: WebContext['services']['catalog']
}

const MINIMAL_CONFIG = `
repositories: {}
encryption: { recipients: [age1x] }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources: {}
`

/** The configuration sections for a source named `orders`. */
export const ORDERS_CONFIG = `
repositories: { hot: { type: folder, path: /var/backups } }
sources: { orders: { driver: postgres-logical, connection: "host=db", repository: hot } }
`

/** Returns status data without any sources, runs or problems. Callers override the fields that they need. */
export const emptyObservations = (): Observations => ({
  at: new Date().toISOString(),
  ...{
    sources: [],
    repositories: [],
    unreachable: {},
    groups: [],
    drills: [],
    waiting: [],
    runs: [],
    failures: [],
    schedules: [],
    queues: [],
    certificates: [],
    problems: [],
  },
})

export async function openSamplePage(
  observe: () => Partial<Observations>,
  { client, catalog, config: more = '' }: SamplePageOptions = {},
): Promise<SamplePage> {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-web-'))
  const tokensFile = join(dir, 'tokens.json')
  const config = parseConfig(stringify({ ...parse(MINIMAL_CONFIG), ...parse(more) }), 'test')
  Object.assign(config.access, { tokensFile, sessionsDir: join(dir, 'sessions') })
  const state = createRefreshingCache(async () => assessHealth({ ...emptyObservations(), ...observe() }), 20)
  const unreachable = async () => {
    throw new HoldfastError('TEMPORAL_UNREACHABLE', 'the sample page has no Temporal server')
  }
  const drivers = { driver: unreachable, repositoryDriver: unreachable, liveConnection: unreachable }
  const services = { ...drivers, store: unreachable, catalog: catalog ?? unreachable, close: async () => {} }
  const server = await createWebServer({
    state,
    config,
    services,
    client: client ?? unreachable,
  })
  return {
    server,
    state,
    tokensFile,
    config,
    token: (name, role) => createToken(tokensFile, { name, role }),
    async close() {
      state.close()
      await server.close()
      await rm(dir, { recursive: true, force: true })
    },
  }
}
