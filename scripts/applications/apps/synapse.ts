/**
 * Synapse, the Matrix homeserver. It checks its schema version, its sequences and the database's locale at every start.
 */
import assert from 'node:assert/strict'
import { randomUUID } from 'node:crypto'
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { freePort } from '../../toolbox/ports.ts'
import { startServer } from '../../toolbox/server.ts'
import { type Application, buildCommand, DATABASE, type Deployment, runProgram } from '../application.ts'
import { fromPyPI } from '../install.ts'

const VERSION = '1.163.2'
const HOMESERVER = ['python3', '-m', 'synapse.app.homeserver', '-c', 'homeserver.yaml']
const PASSWORD = 'only-for-tests'

/** Writes a configuration without federation and without usage statistics. */
function writeConfig({ dir }: Deployment, port = 0): Promise<void> {
  const config = {
    server_name: 'localhost',
    report_stats: false,
    trusted_key_servers: [],
    federation_domain_whitelist: [],
    signing_key_path: 'signing.key',
    macaroon_secret_key: PASSWORD,
    enable_registration: true,
    enable_registration_without_verification: true,
    rc_message: { per_second: 1000, burst_count: 1000 },
    listeners: [{ port, bind_addresses: ['127.0.0.1'], type: 'http', resources: [{ names: ['client'] }] }],
    database: { name: 'psycopg2', args: { dbname: DATABASE } },
  }
  return writeFile(join(dir, 'homeserver.yaml'), JSON.stringify(config))
}

/** Starts Synapse, and sends ten messages to a room. Returns the number of messages that the room has afterwards. */
async function sendMessages(deployment: Deployment, { isFirstStart = false } = {}): Promise<number> {
  const port = await freePort()
  await writeConfig(deployment, port)
  let token = ''
  async function request<Result>(method: string, path: string, body?: object): Promise<Result> {
    const options = {
      method,
      body: JSON.stringify(body),
      headers: token ? { authorization: `Bearer ${token}` } : undefined,
    }
    const response = await fetch(`http://127.0.0.1:${port}/_matrix/client/v3/${path}`, {
      ...options,
      signal: deployment.signal,
    })
    if (!response.ok)
      throw new Error(`Synapse answered ${method} ${path} with ${response.status}: ${await response.text()}`)
    return (await response.json()) as Result
  }
  const server = await startServer({
    what: 'Synapse',
    command: buildCommand(deployment, HOMESERVER),
    logFile: join(deployment.dir, 'synapse.log'),
    isReady: () => request('GET', 'login').then(Boolean, () => false),
    cleanUp: async () => {},
  })
  try {
    if (isFirstStart)
      await request('POST', 'register', { username: 'ada', password: PASSWORD, auth: { type: 'm.login.dummy' } })
    const login = { type: 'm.login.password', identifier: { type: 'm.id.user', user: 'ada' }, password: PASSWORD }
    token = (await request<{ access_token: string }>('POST', 'login', login)).access_token
    if (isFirstStart) await request('POST', 'createRoom', { name: 'Lobby' })
    const [room] = (await request<{ joined_rooms: string[] }>('GET', 'joined_rooms')).joined_rooms
    for (let number = 0; number < 10; number++)
      await request('PUT', `rooms/${room}/send/m.room.message/${randomUUID()}`, {
        msgtype: 'm.text',
        body: `Message ${number}`,
      })
    const { chunk } = await request<{ chunk: { type: string }[] }>('GET', `rooms/${room}/messages?dir=b&limit=100`)
    return chunk.filter(({ type }) => type === 'm.room.message').length
  } finally {
    await server.stop()
  }
}

export const synapse: Application = {
  name: 'synapse',
  title: `Synapse ${VERSION}`,
  databaseOptions: "template template0 locale 'C'",
  install: fromPyPI(`matrix-synapse==${VERSION}`, 'psycopg2-binary==2.9.13'),
  async create(deployment) {
    await writeConfig(deployment)
    await runProgram(deployment, [...HOMESERVER, '--generate-keys'])
    await runProgram(deployment, [
      'update_synapse_database',
      '--database-config',
      'homeserver.yaml',
      '--run-background-updates',
    ])
    await sendMessages(deployment, { isFirstStart: true })
  },
  change: (deployment) => sendMessages(deployment),
  check: {
    description: 'starts; a user logs in, and sends and reads messages',
    run: async (deployment) => assert.equal(await sendMessages(deployment), 30),
  },
}
