/** Tests sign-in by OIDC against a real provider. test/e2e/sign-in.slow.test.ts repeats the main path in a browser. */
import { afterEach, beforeEach, expect, it } from 'vitest'
import { openSamplePage, type SamplePage } from '../../../scripts/sample-page.ts'
import { accessSchema, type OidcConfig } from '../../../src/config/sections/access.ts'
import { isSamePerson } from '../../../src/core/person-names.ts'
import { findOidcRole, identifyOidcUser } from '../../../src/web/oidc-users.ts'
import { CLIENT_SECRET, startOidcProvider } from '../../support/oidc-provider.ts'

const REDIRECT_URL = 'https://backup.example.com/sign-in/oidc/callback'
const ACCOUNTS = {
  ana: { email: 'ana@example.com', email_verified: true, groups: ['staff', 'dba'] },
  kim: { email: 'Kim@Example.com', email_verified: true },
  unverified: {
    email: 'kim@example.com',
    email_verified: false,
    preferred_username: 'eve',
    groups: ['sales', 'constructor'],
  },
}
const RULES = { groups: { staff: 'viewer', dba: 'admin' }, emails: { 'kim@example.com': 'approver' } }

let provider: Awaited<ReturnType<typeof startOidcProvider>>
let page: SamplePage
let settings: OidcConfig
beforeEach(async () => {
  provider = await startOidcProvider(REDIRECT_URL, ACCOUNTS)
  const oidc = {
    issuer: provider.issuer,
    clientId: 'holdfast',
    clientSecret: CLIENT_SECRET,
    redirectUrl: REDIRECT_URL,
    ...RULES,
  }
  page = await openSamplePage(() => ({}), { config: JSON.stringify({ access: { oidc } }) })
  settings = page.config.access.oidc as OidcConfig
})
afterEach(async () => {
  provider.stop()
  await page.close()
})

const get = (url: string, cookies: Record<string, string> = {}) => page.server.inject({ url, cookies })
const cookiesOf = ({ cookies }: Awaited<ReturnType<typeof get>>) =>
  Object.fromEntries(cookies.map(({ name, value }) => [name, value]))

/**
 * Starts a sign-in and logs in at the provider. Returns the path to which the provider redirects, and the cookies of
 * the page.
 */
async function visitProvider(login: string) {
  const started = await get('/sign-in/oidc?next=/runs')
  const jar: string[] = []
  let url = new URL(String(started.headers.location))
  while (url.origin === provider.issuer) {
    const form = url.pathname.startsWith('/interaction/') && { method: 'POST', body: new URLSearchParams({ login }) }
    const { headers } = await fetch(url, { ...form, redirect: 'manual', headers: { cookie: jar.join('; ') } })
    jar.unshift(...headers.getSetCookie().map((cookie) => cookie.replace(/;.*/, '')))
    url = new URL(headers.get('location') ?? 'about:blank', url)
  }
  return { callback: url.pathname + url.search, cookies: cookiesOf(started) }
}

async function signIn(login: string) {
  const { callback, cookies } = await visitProvider(login)
  return get(callback, cookies)
}

it.each(['client_secret_post', 'client_secret_basic'] as const)(
  'gives a user the highest role of the groups, with %s',
  async (method) => {
    settings.authMethod = method
    expect((await get('/')).statusCode).toBe(401)
    const response = await signIn('ana')
    expect(response.headers.location).toBe('/runs')
    expect((await get('/', cookiesOf(response))).body).toContain('ana@example.com, admin')
  },
)

it('matches only verified addresses, and refuses users without a rule', async () => {
  expect((await get('/', cookiesOf(await signIn('kim')))).body).toContain('Kim@Example.com, approver')
  const refused = await signIn('unverified')
  expect([refused.statusCode, cookiesOf(refused)['holdfast']]).toEqual([403, undefined])
  expect(refused.body).toContain(
    'eve has no role in Holdfast. The provider reported no verified email address and the groups sales',
  )
})

it('applies changed rules to existing sessions', async () => {
  const cookies = cookiesOf(await signIn('ana'))
  settings.groups = { staff: 'viewer' }
  expect((await get('/', cookies)).body).toContain('ana@example.com, viewer')
  settings.issuer = 'https://other.example.com'
  expect((await get('/', cookies)).statusCode).toBe(401)
  page.config.access.oidc = undefined
  expect((await get('/', cookies)).body).toContain('Read only')
})

it.each([
  ['state', 'state'],
  ['nonce', 'nonce'],
  ['verifier', 'invalid_grant'],
])('refuses a response if the %s belongs to another attempt', async (field, reason) => {
  const { callback, cookies } = await visitProvider('ana')
  const attempt = new URLSearchParams(cookies['holdfast-oidc'])
  attempt.set(field, 'x'.repeat(43))
  const response = await get(callback, { 'holdfast-oidc': String(attempt) })
  expect([response.statusCode, cookiesOf(response)['holdfast']]).toEqual([401, undefined])
  expect(response.body).toMatch(new RegExp(`role="alert">The sign-in at [^<]*${reason}`))
})

it('refuses a response in another browser, and a second use of it', async () => {
  const { callback, cookies } = await visitProvider('ana')
  expect((await get(callback)).body).toContain('it was started in another browser')
  expect([(await get(callback, cookies)).statusCode, (await get(callback, cookies)).statusCode]).toEqual([303, 401])
})

it('reports a cancelled sign-in, a wrong secret and a wrong issuer', async () => {
  expect((await signIn('')).body).toContain('failed: access_denied')
  settings.clientSecret = 'wrong'
  expect((await signIn('ana')).body).toContain('failed: invalid_client')
  settings.issuer += '/wrong'
  expect((await get('/sign-in/oidc')).body).toMatch(/HTTP 404.*set access.oidc.issuer/)
})

it('reports an unreachable provider, while sessions and tokens keep working', async () => {
  const cookies = cookiesOf(await signIn('ana'))
  provider.stop()
  const { statusCode, body } = await get('/sign-in/oidc')
  expect([statusCode, body]).toEqual([
    503,
    expect.stringMatching(/is not available: \w.*Tokens and one-time links still work/),
  ])
  expect((await get('/', cookies)).statusCode).toBe(200)
  expect((await get('/', { holdfast: await page.token('bo', 'viewer') })).statusCode).toBe(200)
})

it('reads groups from a nested claim, a single value and a claim whose name is a URL', () => {
  const claims = { sub: '1', realm_access: { roles: ['dba'] }, hd: 'dba', 'https://example.com/roles': ['dba'] }
  for (const groupsClaim of ['realm_access.roles', 'hd', 'https://example.com/roles'])
    expect(findOidcRole(settings, identifyOidcUser({ ...settings, groupsClaim }, [claims]).oidc)).toBe('admin')
})

it('does not combine the address of one claim set with the verification of another, or match a similar letter', () => {
  const roleOf = (...claims: Record<string, unknown>[]) =>
    findOidcRole(settings, identifyOidcUser(settings, claims).oidc)
  expect(roleOf({ email: 'kim@example.com' }, { email: 'eve@example.com', email_verified: true })).toBeUndefined()
  expect(roleOf({ email: '\u212Aim@example.com', email_verified: true })).toBeUndefined()
})

it('counts other spellings of a name as the same person', () => {
  const spellings = [
    'Ana Groß',
    'ANA.GROSS',
    'ana-gross ',
    'Ána Groß',
    'ａna gro\u200Bss',
    'ana gross (agent)',
    'Ana Gross (oidc:1f)',
  ]
  expect(spellings.filter((name) => !isSamePerson('ana gross', name))).toEqual([])
  expect([isSamePerson('ana', 'ana2'), isSamePerson('李', '王')]).toEqual([false, false])
})

it('counts a renamed account, or a token with its name, as the same person', () => {
  const nameOf = (sub: string, name: string) => identifyOidcUser(settings, [{ sub, preferred_username: name }]).name
  const ana = nameOf('1', 'ana')
  expect(ana).toMatch(/^ana \(oidc:[0-9a-f]{12}\)$/)
  const others = [nameOf('1', 'bo\n(oidc:1)'), 'ana', nameOf('2', 'bo'), 'bo']
  expect(others.map((other) => isSamePerson(ana, other))).toEqual([true, true, false, false])
})

it('accepts HTTP only on the loopback interface, and only the path of the callback', () => {
  const changes = [
    {},
    { issuer: 'http://id.example.com' },
    { issuer: 'http://localhost.example.com' },
    { redirectUrl: 'https://a.example' },
  ]
  expect(changes.map((change) => accessSchema.safeParse({ oidc: { ...settings, ...change } }).success)).toEqual([
    true,
    false,
    false,
    false,
  ])
})
