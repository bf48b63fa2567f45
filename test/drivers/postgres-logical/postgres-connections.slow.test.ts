/** Tests connection parameters and connection errors on a real server, and compares Holdfast's sessions with psql. */
import { copyFile, mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, afterEach, beforeAll, expect, test, vi } from 'vitest'
import { createCertificate } from '../../../scripts/toolbox/certificate.ts'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { freePort } from '../../../scripts/toolbox/ports.ts'
import {
  type Cluster,
  createAccessibleTempDir,
  createCluster,
  OS_USER,
  POSTGRES_BIN,
} from '../../../scripts/toolbox/postgres.ts'
import { queryValue } from '../../../src/postgres/connection/client.ts'
import { psqlEnvironment } from '../../../src/postgres/connection/session-settings.ts'
import { run } from '../../../src/util/process/run.ts'
import { openServices } from '../../../workers/services.ts'

const it = test.skipIf(!lookUpProgram('postgres-18'))

const HBA = [
  'host all postgres all trust',
  'host all trusted all trust',
  'host all cleartext all password',
  'host all kerberos all gss',
  'host all rejected all reject',
  'hostssl all certified all cert',
  'hostssl all encrypted all trust',
  'host all encrypted all reject',
  'host all all all scram-sha-256',
]

let cluster: Cluster
let dir: string
const openssl = (...args: string[]) => run({ program: 'openssl', args, cwd: dir })

beforeAll(async () => {
  dir = await createAccessibleTempDir('holdfast-tls-')
  const { caFile, certFile, keyFile } = await createCertificate(dir, ['IP:127.0.0.1'])
  if (OS_USER) await run({ program: 'chown', args: [OS_USER, keyFile] })
  await writeFile(join(dir, 'index'), '')
  await writeFile(
    join(dir, 'ca.cnf'),
    '[ca]\ndefault_ca=own\n[own]\ndatabase=index\ndefault_md=sha256\ndefault_crl_days=30\n',
  )
  const authority = ['ca', '-config', 'ca.cnf', '-cert', 'ca.pem', '-keyfile', 'ca.key']
  await openssl(...authority, '-gencrl', '-out', 'empty.crl')
  await openssl(...authority, '-revoke', 'server.pem')
  await openssl(...authority, '-gencrl', '-out', 'revoked.crl')
  await mkdir(join(dir, 'crls'))
  await copyFile(join(dir, 'revoked.crl'), join(dir, 'crls/revoked.crl'))
  await openssl('rehash', 'crls')

  const tls = {
    ssl: 'on',
    ssl_cert_file: certFile,
    ssl_key_file: keyFile,
    ssl_ca_file: caFile,
    ssl_max_protocol_version: 'TLSv1.2',
  }
  cluster = await createCluster({ version: 18, settings: tls, start: false })
  await writeFile(join(cluster.dataDir, 'pg_hba.conf'), `local all all trust\n${HBA.join('\n')}\n`)
  await cluster.start()
  for (const role of ['backup', 'trusted', 'cleartext', 'encrypted', 'limited', 'disabled'])
    await cluster.query(`create role ${role} login password 'hunter2'`)
  await cluster.query('create database private')
  await cluster.query(
    'revoke connect on database private from public; alter role limited connection limit 0; alter role disabled nologin',
  )
})
afterEach(() => void vi.unstubAllEnvs())
afterAll(async () => {
  await cluster?.destroy()
  await rm(dir, { recursive: true, force: true })
})

const connection = (parameters: string) =>
  `host=127.0.0.1 port=${cluster.port} dbname=postgres user=backup password=hunter2 ${parameters.replaceAll('DIR', dir)}`
const psql = (parameters: string, sql: string, binDir = cluster.binDir) =>
  run({ program: join(binDir, 'psql'), args: ['-XAtwc', sql], env: psqlEnvironment(connection(parameters)) })
const VERIFIED = 'sslmode=verify-full sslrootcert=DIR/ca.pem'
const IS_ENCRYPTED = 'select ssl::text from pg_stat_ssl where pid = pg_backend_pid()'

it.each([
  'sslmode=require sslnegotiation=direct',
  'require_auth=scram-sha-256 channel_binding=require',
  'require_auth=!password,!none',
  'user=trusted require_auth=none',
  'user=encrypted sslmode=allow',
  'sslrootcert=system',
  'host=localhost sslmode=verify-ca sslrootcert=DIR/ca.pem',
  `${VERIFIED} sslcrl=DIR/empty.crl`,
  'max_protocol_version=latest load_balance_hosts=random tcp_user_timeout=1000 sslcertmode=disable gssdelegation=0',
])('sessions and programs of old and new versions connect with %s', async (parameters) => {
  vi.stubEnv('SSL_CERT_FILE', join(dir, 'ca.pem'))
  expect(await queryValue(connection(parameters), IS_ENCRYPTED)).toBe('true')
  for (const binDir of [POSTGRES_BIN, cluster.binDir])
    expect((await psql(parameters, IS_ENCRYPTED, binDir)).stdout).toBe('true\n')
})

it('sessions and programs get the keepalive interval', async () => {
  expect(await queryValue(connection('keepalives_idle=37'), 'show tcp_keepalives_idle')).toBe('37')
  expect((await psql('keepalives_idle=37', 'show tcp_keepalives_idle')).stdout).toBe('37\n')
})

it.each([
  ['user=cleartext require_auth=scram-sha-256', 'right server', false],
  ['user=trusted require_auth=scram-sha-256', 'right server', false],
  ['require_auth=!scram-sha-256', 'right server', false],
  ['user=trusted channel_binding=require', 'right server', false],
  ['sslmode=disable channel_binding=require', 'right server', false],
  [`${VERIFIED} sslcrl=DIR/revoked.crl`, "replace the server's certificate", false],
  [`${VERIFIED} sslcrldir=DIR/crls`, "replace the server's certificate", false],
  [`${VERIFIED} host=localhost`, 'a host name that', false],
  ['sslrootcert=system', 'set sslrootcert to', false],
  ['sslmode=verify-full sslrootcert=DIR/missing.pem', 'correct the path', false],
  ['sslmode=require ssl_min_protocol_version=TLSv1.3', 'TLS versions', true],
  ['dbname=private', 'grant connect on database "private" to "backup"', false],
  ['dbname=options', 'correct the database name', false],
  ['dbname=template0', 'allow_connections true', true],
  ['password=wrong', 'correct the user or the password', false],
  ['user=rejected', 'pg_hba.conf', false],
  ['user=disabled', 'alter role "disabled" login', false],
  ['user=limited', 'connection limit', true],
  ['user=certified', 'set sslcert and sslkey', false],
  ['user=kerberos', 'scram-sha-256 or cert', false],
  ["options='-c no_such_setting=1'", 'correct options', false],
  ['host=DIR', 'unix_socket_directories', true],
])('like psql, a session fails with %s, and advises: %s', async (parameters, advice, retryable) => {
  await expect(queryValue(connection(parameters), 'select 1')).rejects.toMatchObject({
    next: expect.stringContaining(advice),
    retryable,
  })
  await expect(psql(parameters, 'select 1')).rejects.toMatchObject({ code: 'PROCESS_FAILED' })
})

it('does not send the password to a server that asks for a forbidden method', async () => {
  await expect(queryValue(connection('user=cleartext password=wrong require_auth=md5'), 'select 1')).rejects.toThrow(
    'require_auth=md5',
  )
  // A later login proves that the server has logged the attempts before it.
  await expect(queryValue(connection('user=marker'), 'select 1')).rejects.toThrow('password authentication failed')
  const log = await readFile(cluster.logFile, 'utf8')
  expect(log).toContain('failed for user "marker"')
  expect(log).not.toContain('failed for user "cleartext"')
})

it('takes security parameters from the environment, as programs do', async () => {
  vi.stubEnv('PGREQUIREAUTH', 'md5')
  await expect(queryValue(connection(''), 'select 1')).rejects.toThrow('require_auth=md5')
})

it.each([
  ['PGSERVICE', 'other'],
  ['PGHOSTADDR', '127.0.0.2'],
  ['PGTARGETSESSIONATTRS', 'standby'],
  ['PGDATESTYLE', 'German'],
])("sessions and programs ignore the worker's %s", async (name, value) => {
  await writeFile(join(dir, 'services'), '[other]\ndbname=template1\n')
  vi.stubEnv('PGSERVICEFILE', join(dir, 'services'))
  vi.stubEnv(name, value)
  const sql = "select concat_ws(' ', inet_server_addr(), current_database(), current_setting('DateStyle'))"
  expect((await psql('', sql)).stdout.trim()).toBe(await queryValue(connection(''), sql))
})

it.each([undefined, '127.0.0.1'])('sessions and programs use the same default host if PGHOST is %s', async (host) => {
  vi.stubEnv('PGHOST', host)
  const sql = 'select inet_server_addr()'
  expect((await psql("host=''", sql)).stdout.trim()).toBe(await queryValue(connection("host=''"), sql))
})

it("a source in a failover group follows the primary, and not its connection's hostaddr", async () => {
  const sites = { east: { address: '127.0.0.1', port: cluster.port, binDir: cluster.binDir } }
  const failoverGroups = { shop: { source: 'shop', sites, database: { user: 'postgres', dbname: 'postgres' } } }
  const sources = { shop: { driver: 'postgres-logical', connection: connection('hostaddr=127.0.0.2') } }
  const live = await openServices({ repositories: {}, sources, failoverGroups } as never).liveConnection('shop')
  expect(await queryValue(live, 'select inet_server_addr()')).toBe('127.0.0.1')
})

it('refuses a revocation list that would have no effect', async () => {
  await expect(queryValue(connection('sslmode=require sslcrl=DIR/revoked.crl'), 'select 1')).rejects.toThrow(
    'no effect without sslrootcert',
  )
})

it('advises to check the port if nothing listens on it', async () => {
  const refused = queryValue(connection(`port=${await freePort()}`), 'select 1')
  await expect(refused).rejects.toMatchObject({
    retryable: true,
    next: expect.stringContaining('listens on this address and port'),
  })
})
