/** Serves the web page with sample state, for screenshots and tests. By default it has no Temporal and no repository behind it. */
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import type { FastifyInstance } from 'fastify'
import { createToken } from '../src/access/tokens.ts'
import { parseConfig } from '../src/config/load.ts'
import type { Role } from '../src/contract/vocabulary.ts'
import { HoldfastError } from '../src/core/errors.ts'
import { assessHealth } from '../src/state/health.ts'
import type { Observations, Overview } from '../src/state/overview.ts'
import { createWatched, type Watched } from '../src/state/watch.ts'
import { createWebServer, type WebParts } from '../src/web/server.ts'

export interface SamplePage {
  state: Watched<Overview>
  server: FastifyInstance
  /** Creates an access token. Once a token exists, the server requires authentication. */
  token(name: string, role: Role): Promise<string>
  tokensFile: string
  close(): Promise<void>
}

export interface SampleParts {
  /** Additional lines of YAML for the configuration. */
  config?: string
  client?: WebParts['client']
}

const SMALL = `
repositories: {}
encryption: { recipients: [age1x] }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources: {}
`

/** Returns empty observations, to be spread and partly overridden. */
export const nothingSeen = (): Observations => ({
  at: new Date().toISOString(),
  ...{
    sources: [],
    repositories: [],
    silent: {},
    groups: [],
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
  look: () => Partial<Observations>,
  { client, config: more = '' }: SampleParts = {},
): Promise<SamplePage> {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-web-'))
  const tokensFile = join(dir, 'tokens.json')
  const config = parseConfig(SMALL + more, 'test')
  const state = createWatched(async () => assessHealth({ ...nothingSeen(), ...look() }), 20)
  const away = async () => {
    throw new HoldfastError('TEMPORAL_UNREACHABLE', 'nothing answers here')
  }
  const services = { catalog: away, repositoryDriver: away }
  const server = await createWebServer({
    state,
    config: { ...config, access: { ...config.access, tokensFile } },
    services,
    client: client ?? away,
  })
  return {
    server,
    state,
    tokensFile,
    token: (name, role) => createToken(tokensFile, { name, role }),
    async close() {
      state.close()
      await server.close()
      await rm(dir, { recursive: true, force: true })
    },
  }
}
