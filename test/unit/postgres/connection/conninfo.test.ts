/** Tests the parsing of libpq connection strings, and the environment that programs receive. */
import { afterEach, expect, it, vi } from 'vitest'
import { parseConnection, pgEnvironment } from '../../../../src/postgres/connection/conninfo.ts'
import { programEnvironment } from '../../../../src/postgres/connection/session-settings.ts'

afterEach(() => void vi.unstubAllEnvs())

it.each([
  [
    'postgres://ana:p%40ss#?@db:6432/shop',
    { user: 'ana', password: 'p@ss#?', host: 'db', port: '6432', dbname: 'shop' },
  ],
  ['postgresql://ana@/shop?host=/run/postgresql', { user: 'ana', host: '/run/postgresql', dbname: 'shop' }],
  ['postgres://[::1]:5433/?password=a+b&ssl=true', { host: '::1', port: '5433', password: 'a+b', sslmode: 'require' }],
  ['postgres://a:1,[::1],c:3/shop', { host: 'a,::1,c', port: '1,,3', dbname: 'shop' }],
  ['postgres://a,b?target_session_attrs=primary', { host: 'a,b', port: ',', target_session_attrs: 'primary' }],
])('parses %s as libpq does', (url, params) => {
  expect(parseConnection(url)).toEqual(params)
})

it.each([
  ['postgres://ana:hunter2%@db/', 'write / as %2F and % as %25'],
  ['postgres://a:1,b:hunter2/', 'host:port'],
  ['host=a,b,hunter2 port=1,2', 'one for each host'],
  ['host=a,hunter2 hostaddr=10.0.0.1', 'one for each host'],
  ['target_session_attrs=hunter2', 'prefer-standby'],
  ['sslmode=hunter2', 'verify-full'],
  ['require_auth=md5,!password', '!password,!none'],
  ["keepalives_idle='1 -c role=hunter2'", 'a whole number'],
  ['gssencmode=require', 'disable, prefer'],
  ['sslcertmode=require', 'allow, disable'],
  ['min_protocol_version=3.2', '3.0'],
  ['sslpassword=hunter2', 'unencrypted key'],
  ['oauth_client_secret=hunter2', 'log in with a password'],
  ['requirepeer=postgres', 'remove it'],
  ["password='a' hunter='b'", 'quote or escape'],
  ['hunter=', 'correct the name'],
  ['postgres://ana:a@b?hunter2=c@db', 'quote or escape'],
  ['constructor=hunter2', 'correct the name'],
  ['sslrootcert=system sslmode=require', 'sslmode=verify-full'],
  ['sslnegotiation=direct', 'sslmode=require'],
])('refuses %s without quoting a value', (connection, advice) => {
  const error = {
    code: 'CONFIG_INVALID',
    message: expect.not.stringContaining('hunter'),
    next: expect.stringContaining(advice),
  }
  expect(() => pgEnvironment(connection)).toThrow(expect.objectContaining(error))
})

it('gives programs a file for sslrootcert=system, which every libpq understands', () => {
  vi.stubEnv('SSL_CERT_FILE', '/trusted.pem')
  expect(pgEnvironment('sslrootcert=system')).toMatchObject({ PGSSLROOTCERT: '/trusted.pem', PGSSLMODE: 'verify-full' })
})

it('turns keepalive parameters into server settings, because libpq has no variables for them', () => {
  expect(programEnvironment('keepalives_idle=30 keepalives_count=4')['PGOPTIONS']).toContain(
    '-c tcp_keepalives_idle=30 -c tcp_keepalives_count=4',
  )
  expect(programEnvironment('keepalives_idle=30 keepalives=0')['PGOPTIONS']).not.toContain('tcp_keepalives')
})
