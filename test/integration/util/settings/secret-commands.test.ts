/** Tests `${command:NAME}`: running, reuse, escaping, redaction, and the texts that may not refer to a command. */
import { generateKeyPairSync } from 'node:crypto'
import { once } from 'node:events'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { existsSync } from 'node:fs'
import { mkdir, mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, expect, it, onTestFinished, vi } from 'vitest'
import { loadConfigText } from '../../../../src/config/load.ts'
import { applyRestoreLogin } from '../../../../src/config/restore-credentials.ts'
import type { LogicalSourceConfig, RepositoryConfig } from '../../../../src/config/schema.ts'
import { buildDatabaseSource } from '../../../../src/config/discovery/server-sources.ts'
import { formatTemplate } from '../../../../src/failover/runbook/shell.ts'
import { hideRotatingSecret, redact } from '../../../../src/util/logging/redaction.ts'
import { renewLogin, resolveConnection } from '../../../../src/postgres/connection/configured-connection.ts'
import { parseConnection } from '../../../../src/postgres/connection/conninfo.ts'
import { openUnguardedStore } from '../../../../src/repository/stores/open.ts'
import { readRepositoryId } from '../../../../src/repository/stores/repository-id.ts'
import { fingerprintInstallation } from '../../../../src/monitoring/status/recovery-kit.ts'
import { resolveArgumentSecret, resolveSecret } from '../../../../src/util/settings/secrets.ts'

const TOKEN = '${command:token}'
/** Prints token-1, token-2 and so on. */
const COUNTER = ['sh', '-c', 'echo >>runs; echo "token-$(wc -l <runs)"']
let dir: string

beforeEach(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-commands-'))
})
afterEach(async () => {
  vi.restoreAllMocks()
  await rm(dir, { recursive: true })
})

function load(token: string[], source: object = {}, more: object = {}) {
  const config = {
    secretCommands: { token },
    repositories: { hot: { type: 'folder', path: '/backups' } },
    sources: {
      orders: { driver: 'postgres-logical', repository: 'hot', connection: 'host=db user=backup', ...source },
    },
    encryption: { recipients: ['age1abc'] },
    signing: { keyId: 'k', publicKeys: { k: 'QQ==' } },
    ...more,
  }
  return loadConfigText(JSON.stringify(config, null, 1), join(dir, 'holdfast.yaml'))
}

function advanceClock(ms: number): void {
  const now = performance.now()
  vi.spyOn(performance, 'now').mockReturnValue(now + ms)
}

it('runs a command once for concurrent callers, in the folder of the configuration, and again after a minute', async () => {
  await load(COUNTER)
  expect(await Promise.all([resolveSecret(TOKEN), resolveSecret(TOKEN)])).toEqual(['token-1', 'token-1'])
  expect(await resolveSecret(TOKEN)).toBe('token-1')
  advanceClock(61_000)
  expect(await resolveSecret(TOKEN)).toBe('token-2')
  expect(await readFile(join(dir, 'runs'), 'utf8')).toBe('\n\n')
  expect(redact('token-1 token-2')).toBe('[hidden] [hidden]')
})

it.each([
  `host=db password=${TOKEN} dbname=shop`,
  `host=db password='${TOKEN}' dbname=shop`,
  `postgres://ana:${TOKEN}@db/shop`,
  `postgres://db/shop?password=${TOKEN}&user=ana`,
])('takes the output literally in %s', async (connection) => {
  const password = "db:5432/?Action=connect&X=a%2Fb@ it's \\ $HOME ${env:HOME} host=other"
  await load(['printf', '%s\n', password])
  expect(parseConnection(await resolveConnection({ connection }))).toMatchObject({
    host: 'db',
    dbname: 'shop',
    password,
  })
})

it('renews the user and the password together, but not those of another login', async () => {
  await load(['sh', '-c', 'echo >>runs; n=$(wc -l <runs); echo "user=v-$n password=secret-$n"'])
  const params = parseConnection(await resolveConnection({ connection: `host=db ${TOKEN}` }))
  advanceClock(61_000)
  expect(await renewLogin({ ...params, dbname: 'other' })).toMatchObject({
    user: 'v-2',
    password: 'secret-2',
    dbname: 'other',
  })
  expect(await renewLogin({ ...params, user: 'loader' })).toMatchObject({ user: 'loader', password: 'secret-1' })
})

it.each([
  [['sh', '-c', 'cat secret; cat secret >&2; echo expired >&2; exit 3'], /exited with 3.*expired/s],
  [['true'], /printed nothing/],
  [['holdfast-no-such-program'], /not installed/],
])('reports the failure of %j without its output', async (command, reason) => {
  await writeFile(join(dir, 'secret'), 'hunter2-x\n')
  await load(command)
  const error = await resolveSecret(TOKEN).catch((error: unknown) => error)
  expect(error).toMatchObject({ code: 'SECRET_MISSING', retryable: true, message: expect.stringMatching(reason) })
  expect(String(error)).not.toContain('hunter2')
})

it('reports an undeclared command with its line', async () => {
  await expect(load(COUNTER, { connection: 'password=${command:other}' })).rejects.toThrow(
    /line \d+: sources.orders.connection: there is no command "other"/,
  )
})

it('keeps the recovery kit up to date when the output of a command changes', async () => {
  const { privateKey, publicKey } = generateKeyPairSync('ed25519')
  await writeFile(join(dir, 'key'), privateKey.export({ type: 'pkcs8', format: 'pem' }))
  const publicKeys = { k: publicKey.export({ type: 'spki', format: 'der' }).subarray(-32).toString('base64') }
  const hot = { type: 's3', bucket: 'backups', region: 'east', accessKeyId: 'id', secretAccessKey: TOKEN }
  const config = await load(
    COUNTER,
    {},
    { repositories: { hot }, signing: { keyId: 'k', privateKeyFile: 'key', publicKeys } },
  )
  const { credentials } = await fingerprintInstallation(config)
  advanceClock(61_000)
  expect(await fingerprintInstallation(config)).toMatchObject({
    credentials: expect.stringContaining(String(credentials)),
  })
})

it('signs S3 requests with the current output of a command', async () => {
  const keys: string[] = []
  const server = createServer((request, response) => {
    keys.push(/Credential=([^/]+)/.exec(request.headers.authorization ?? '')?.[1] ?? '')
    response.writeHead(404).end()
  })
  await once(server.listen(0, '127.0.0.1'), 'listening')
  onTestFinished(() => void server.close())
  const endpoint = `http://127.0.0.1:${(server.address() as AddressInfo).port}`
  const hot = {
    type: 's3',
    bucket: 'backups',
    region: 'east',
    endpoint,
    accessKeyId: TOKEN,
    secretAccessKey: 'secret-key',
  }
  const store = await openUnguardedStore(
    (await load(COUNTER, {}, { repositories: { hot } })).repositories['hot'] as RepositoryConfig,
  )
  onTestFinished(() => store.close())
  await readRepositoryId(store).catch(() => {})
  advanceClock(61_000)
  await readRepositoryId(store).catch(() => {})
  expect([keys[0], keys.at(-1)]).toEqual(['token-1', 'token-2'])
})

it('forgets the oldest values of a rotating secret', () => {
  for (const value of ['first-value', 'second-value', 'third-value']) hideRotatingSecret('test', value, 2)
  expect(redact('first-value second-value third-value')).toBe('first-value [hidden] [hidden]')
})

it('runs no command for a database name, a credentials file, the content of a secret or a command line', async () => {
  const config = await load(COUNTER)
  const source = config.sources['orders'] as LogicalSourceConfig
  expect(parseConnection(await resolveConnection(buildDatabaseSource(source, TOKEN)))['dbname']).toBe(TOKEN)

  await mkdir(config.access.credentialsDir, { recursive: true })
  const file = join(config.access.credentialsDir, 'orders')
  await writeFile(file, `user=admin password=${TOKEN}`)
  const login = await applyRestoreLogin(config.access, source, { source: 'orders', credentials: '${file:orders}' })
  expect(await renewLogin(parseConnection(await resolveConnection(login.config, login.secret)))).toMatchObject({
    password: TOKEN,
  })
  expect(await resolveSecret(`\${file:${file}}`)).toContain(TOKEN)

  await expect(applyRestoreLogin(config.access, source, { source: 'orders', credentials: TOKEN })).rejects.toThrow(
    'may name only',
  )
  await expect(resolveArgumentSecret(`host=db password=${TOKEN}`)).rejects.toThrow('only the configuration')
  expect(existsSync(join(dir, 'runs'))).toBe(false)
})

it('does not let a restore login add servers', async () => {
  const config = await load(COUNTER, { restore: { connection: "user=admin holdfast_servers='host=other'" } })
  await expect(
    applyRestoreLogin(config.access, config.sources['orders'] as LogicalSourceConfig, { source: 'orders' }),
  ).rejects.toThrow('differs')
})

it('makes a runbook read the secret from a variable', () => {
  expect(formatTemplate(`Bearer ${TOKEN}`, 'api')).toBe('"${API:?}"')
})
