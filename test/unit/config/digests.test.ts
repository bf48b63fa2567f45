import { afterEach, expect, test, vi } from 'vitest'
import { describeTarget, digestConfig, listDifferingParts } from '../../../src/config/digests.ts'
import { parseConfig } from '../../../src/config/load.ts'

afterEach(() => vi.unstubAllEnvs())

const reference = (name: string) => `\${env:${name}}`
const SHOP = {
  driver: 'postgres-logical',
  repository: 'hot',
  connection: 'host=db1 dbname=shop user=backup password=one',
}

function configure(source: object, sections: object = {}) {
  const settings = {
    repositories: { hot: { type: 'folder', path: '/backups' }, cold: { type: 'folder', path: '/cold' } },
    encryption: { recipients: ['age1abc'] },
    signing: { keyId: 'a', publicKeys: { a: 'QQ==' } },
    sources: { shop: source },
    ...sections,
  }
  return parseConfig(JSON.stringify(settings), 'holdfast.yaml')
}

async function compare(first: object, second: object, sections?: object) {
  const [expected, actual] = await Promise.all([configure(first), configure(second, sections)].map(digestConfig))
  return listDifferingParts(expected?.['shop'] ?? {}, actual?.['shop'])
}

test.each([
  ['the host', { connection: 'host=db2 dbname=shop' }, ['server']],
  ['the port', { connection: 'host=db1 port=5433 dbname=shop' }, ['server']],
  ['the database', { connection: 'host=db1 dbname=staging' }, ['server']],
  ['the bastion', { ssh: { host: 'gate' } }, ['server']],
  ['the host of the worker', { host: 'db1' }, ['server']],
  ['the selected tables', { excludeTables: ['public.log'] }, ['contents']],
  ['the repository', { repository: 'cold' }, ['repositories']],
  ['a retention rule', { retention: { keepLast: 1 } }, ['retention']],
  ['the login', { connection: 'host=db1 dbname=shop user=other password=two' }, []],
  ['the form of the connection', { connection: 'postgres://backup:one@db1:5432/shop?sslmode=require' }, []],
  ['a password that this machine lacks', { connection: `postgres://backup:${reference('MISSING')}@db1/shop` }, []],
  ['paths and sizes of one machine', { scratchDir: '/mnt/scratch', binDir: '/opt/pg/bin', jobs: 2 }, []],
])('names the parts that differ after a change of %s', async (_, change, parts) => {
  expect(await compare(SHOP, { ...SHOP, ...change })).toEqual(parts)
})

test('compares the recipients, but not the location of a key or a repository', async () => {
  const repositories = { hot: { type: 'folder', path: '/mnt/backups' } }
  const encryption = { recipients: ['age1abc'], identityFile: '/keys/identity' }
  expect(await compare(SHOP, SHOP, { repositories, encryption })).toEqual([])
  expect(await compare(SHOP, SHOP, { encryption: { recipients: ['age1other'] } })).toEqual(['encryption keys'])
})

test.each([
  [reference('DIGEST_TEST'), 'postgres://backup:two@db1/shop', 'postgres://backup:two@db2/shop'],
  [`host=${reference('DIGEST_TEST')} dbname=shop`, 'db1', 'db2'],
  [`postgres://db1:${reference('DIGEST_TEST')}/shop`, '5432', '6432'],
])('resolves the server in %s, and compares nothing if it cannot', async (connection, same, other) => {
  expect((await digestConfig(configure({ ...SHOP, connection })))['shop']).not.toHaveProperty('server')
  vi.stubEnv('DIGEST_TEST', same)
  expect(await compare(SHOP, { ...SHOP, connection })).toEqual([])
  vi.stubEnv('DIGEST_TEST', other)
  expect(await compare(SHOP, { ...SHOP, connection })).toEqual(['server'])
})

test('compares the URL of another kind of source without its password', async () => {
  const redis = (url: string) => ({ driver: 'redis', repository: 'hot', url })
  expect(await compare(redis('redis://:one@cache1:6379'), redis('redis://:t@o@cache1:6379'))).toEqual([])
  expect(await compare(redis('redis://:one@cache1:6379'), redis('redis://:one@cache2:6379'))).toEqual(['server'])
})

test('the target of a named server is its host and port', async () => {
  const read = (connection: string) =>
    describeTarget(configure(SHOP, { servers: { spare: { connection } } }), { server: 'spare' })
  expect(await read('host=db2 dbname=postgres')).toEqual(await read('host=db2 dbname=template1 user=admin'))
  expect(await read('host=db2')).not.toEqual(await read('host=db3'))
})

test('compares the server of a warm standby as a part of its own', async () => {
  const read = async (host: string) => {
    const servers = { spare: { connection: `host=${host} dbname=postgres` } }
    return (await digestConfig(configure({ ...SHOP, warmStandby: { server: 'spare' } }, { servers })))['shop'] ?? {}
  }
  expect(listDifferingParts(await read('db2'), await read('db2'))).toEqual([])
  expect(listDifferingParts(await read('db2'), await read('db3'))).toEqual(['warm standby'])
})
