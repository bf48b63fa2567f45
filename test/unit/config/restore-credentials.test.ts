/** Tests the selection of the privileged login for restores, and the limits of per-run credentials. */
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { parseConfig } from '../../../src/config/load.ts'
import { applyRestoreLogin } from '../../../src/config/restore-credentials.ts'
import type { SourceConfig } from '../../../src/config/schema.ts'
import { parseConnection } from '../../../src/postgres/connection/conninfo.ts'
import { validateWorkflowInput } from '../../../src/temporal/runs/control.ts'
import { WORKFLOWS } from '../../../src/contract/inputs.ts'

const ORDERS = {
  driver: 'postgres-logical',
  connection: 'host=db dbname=orders user=backup password=weak sslmode=verify-full',
}

let dir: string
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-credentials-'))
})
afterAll(() => rm(dir, { recursive: true, force: true }))

function openLogin(settings: object, credentials?: string) {
  const { access, sources } = parseConfig(
    JSON.stringify({
      repositories: { hot: { type: 'folder', path: '/hot' } },
      encryption: { recipients: ['age1x'] },
      signing: { keyId: 'k', publicKeys: { k: 'k' } },
      access: { credentialsDir: dir },
      sources: { orders: { repository: 'hot', ...settings } },
    }),
    'holdfast.yaml',
  )
  return applyRestoreLogin(access, sources['orders'] as SourceConfig, { source: 'orders', credentials })
}

async function openWithFile(settings: object, text: string) {
  await writeFile(join(dir, 'orders.admin'), text)
  return openLogin(settings, '${file:orders.admin}')
}

const toParams = ({ config }: { config: SourceConfig }) =>
  parseConnection('connection' in config ? config.connection : '')

it("prefers the run's file to restore.connection, and that to the source's own login", async () => {
  const configured = { ...ORDERS, restore: { connection: 'user=owner' } }
  const address = { host: 'db', dbname: 'orders', sslmode: 'verify-full' }
  expect(toParams(await openLogin(ORDERS))).toEqual({ ...address, user: 'backup', password: 'weak' })
  expect(toParams(await openLogin(configured))).toEqual({ ...address, user: 'owner' })
  expect(toParams(await openWithFile(configured, 'postgres://root:strong@db/\n'))).toEqual({
    ...address,
    user: 'root',
    password: 'strong',
  })
})

it("keeps the database of a source that defaults to its user's name", async () => {
  expect(toParams(await openWithFile({ ...ORDERS, connection: 'host=db user=shop' }, 'user=postgres'))['dbname']).toBe(
    'shop',
  )
})

it.each([
  [
    { driver: 'redis', url: 'redis://cache', username: 'backup' },
    'username=admin password=b',
    { username: 'admin', password: 'b' },
  ],
  [
    { driver: 'nats', servers: ['nats://one:4222'], token: 'weak' },
    'user=admin password=b',
    { token: undefined, user: 'admin' },
  ],
  [{ driver: 'qdrant', url: 'http://vectors:6333' }, 'apiKey=b', { apiKey: 'b' }],
  [{ driver: 'temporal', address: 'temporal:7233' }, 'apiKey=b', { apiKey: 'b' }],
  [{ driver: 'vault', url: 'https://vault:8200', token: 'weak' }, 'token=b', { token: 'b' }],
  [
    { driver: 'bucket', bucket: 'media' },
    'accessKeyId=a secretAccessKey=b',
    { accessKeyId: 'a', secretAccessKey: 'b' },
  ],
])('replaces the whole login of %j', async (settings, connection, expected) => {
  expect((await openLogin({ ...settings, restore: { connection } })).config).toMatchObject(expected)
})

it('does not resolve a reference inside the file', async () => {
  const { secret } = await openWithFile({ driver: 'qdrant', url: 'http://vectors:6333' }, 'apiKey=${env:PATH}')
  expect(await secret('${env:PATH}')).toBe('${env:PATH}')
})

it.each([
  '${env:PATH}',
  '${file:/etc/passwd}',
  '${file:../orders}',
  '${file:orders/../../orders}',
  '${file:billing}',
  '${file:orders-2}',
])('refuses the reference %s without reading it', async (reference) => {
  await expect(openLogin(ORDERS, reference)).rejects.toMatchObject({
    code: 'INPUT_INVALID',
    next: expect.stringContaining(dir),
  })
})

it.each([
  [ORDERS, 'hunter2'],
  [ORDERS, 'hunter=2 user=a'],
  [ORDERS, 'user=a host=hunter2'],
  [ORDERS, 'user=a hostaddr=hunter2'],
  [ORDERS, 'user=a password=hunter2 port=5433'],
  [ORDERS, 'postgres://a@db/hunter2'],
  [{ driver: 'redis', url: 'redis://cache' }, 'password=a url=redis://hunter2'],
])('refuses a file that is no login or changes the address, without quoting it (%#)', async (settings, text) => {
  const error = await openWithFile(settings, text).catch((thrown: Error) => ({ ...thrown, message: thrown.message }))
  expect(error).toMatchObject({ code: 'CONFIG_INVALID' })
  expect(JSON.stringify(error)).not.toContain('hunter')
})

it('refuses credentials for a driver without a login', async () => {
  await expect(openWithFile({ driver: 'files', root: '/srv' }, 'user=a')).rejects.toThrow(
    'the files driver has no login',
  )
})

it.each(['hunter2', 'postgres://a:hunter2@db/', 'user=a password=hunter2 ${file:orders}', '${file:orders}hunter2'])(
  'refuses to start a run with the literal %s',
  (credentials) => {
    const error = expect.objectContaining({ code: 'INPUT_INVALID', message: expect.not.stringContaining('hunter2') })
    for (const type of ['restore', 'copyBack'] as const)
      expect(() => validateWorkflowInput(type, { ...WORKFLOWS[type].example, credentials })).toThrow(error)
  },
)
