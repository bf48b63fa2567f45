import { afterEach, beforeEach, expect, it, vi } from 'vitest'
import { findProxy, getAwsProxyOptions, normalizeProxyVariables } from '../../../../src/util/network/proxy.ts'

const PROXY = 'http://proxy.test:3128'

beforeEach(() => {
  for (const name of ['http_proxy', 'https_proxy', 'no_proxy']) vi.stubEnv(name, '').stubEnv(name.toUpperCase(), '')
  vi.stubEnv('HTTPS_PROXY', 'proxy.test:3128')
})
afterEach(() => vi.unstubAllEnvs())

it("uses the variable of the URL's scheme, and prefers its lower-case name", () => {
  expect([findProxy('https://a.test'), findProxy('http://a.test')]).toEqual([PROXY, undefined])
  vi.stubEnv('https_proxy', 'http://other.test')
  expect(findProxy('https://a.test')).toBe('http://other.test')
})

it.each(['localhost', '127.0.0.9', '[::1]', '169.254.169.254', '[fd00:ec2::254]', 'metadata.google.internal.'])(
  'never uses a proxy for %s',
  (host) => expect(findProxy(`https://${host}`)).toBeUndefined(),
)

it.each([
  ['Corp.test', 's3.corp.test', 'notcorp.test'],
  ['other, .corp.test', 'corp.test', 'corp.test.example'],
  ['*.corp.test', 'a.b.corp.test', 'test'],
  ['corp.test:443', 'corp.test', 'corp.test:9000'],
  ['10.0.0.0/8', '10.1.2.3', '11.1.2.3'],
  ['fd12::/16', '[fd12::7]', '[fd13::7]'],
])('no_proxy=%s excepts %s, but not %s', (list, direct, proxied) => {
  vi.stubEnv('NO_PROXY', list)
  expect([direct, proxied].map((host) => findProxy(`https://${host}`))).toEqual([undefined, PROXY])
})

it('refuses a SOCKS proxy, unless the host is excepted', () => {
  vi.stubEnv('https_proxy', 'socks5://proxy.test')
  expect(() => findProxy('https://a.test')).toThrow('https_proxy is not the address of an HTTP proxy')
  vi.stubEnv('no_proxy', '*')
  expect(findProxy('https://a.test')).toBeUndefined()
})

it('assumes an AWS role through the proxy, even if the bucket is reached directly', () => {
  vi.stubEnv('no_proxy', '10.0.0.0/8')
  const { proxyEnv } = getAwsProxyOptions('us-east-1', 'https://10.1.2.3')
  expect(proxyEnv).toEqual({ https_proxy: PROXY, no_proxy: expect.stringContaining(',10.1.2.3') })
})

it('passes the same variables to libraries and programs in both cases of letters', () => {
  vi.stubEnv('no_proxy', 'corp.test')
  normalizeProxyVariables()
  expect(process.env['https_proxy']).toBe(PROXY)
  expect(process.env['NO_PROXY']).toMatch(/^corp.test,localhost,.*169.254.169.254/)
})
