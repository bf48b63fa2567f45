import { readFile, stat } from 'node:fs/promises'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { ORDERS_CONFIG, openSamplePage, type SamplePage } from '../../../scripts/sample-page.ts'
import { createToken, revokeToken } from '../../../src/web/tokens.ts'
import { buildSourceFacts } from '../../../src/monitoring/status/overview.ts'

const AT = '2026-03-10T12:00:00.000Z'
const source = buildSourceFacts('orders', { driver: 'postgres-logical', points: [], runs: [], now: Date.parse(AT) })
const observe = () => ({ at: AT, sources: [source], groups: [], waiting: [], runs: [], problems: [] })

let page: SamplePage
beforeEach(async () => {
  page = await openSamplePage(observe, { config: ORDERS_CONFIG })
})
afterEach(() => page.close())

interface RequestOptions {
  method?: 'GET' | 'POST'
  headers?: Record<string, string>
  payload?: object | string
}
async function sendRequest(url: string, { method = 'GET', headers = {}, payload }: RequestOptions = {}) {
  const {
    statusCode,
    headers: said,
    body,
  } = await page.server.inject({
    url,
    method,
    headers: { host: 'localhost:8600', ...headers },
    ...(payload !== undefined && { payload }),
  })
  return { status: statusCode, headers: said, body, problem: () => JSON.parse(body) }
}
const bearer = (token: string) => ({ authorization: `Bearer ${token}` })

describe('when no token exists', () => {
  it('allows local clients to read, but not to start actions', async () => {
    expect((await sendRequest('/api/v1/status')).status).toBe(200)
    const { status, problem } = await sendRequest('/api/v1/admin/backup', {
      method: 'POST',
      payload: { source: 'orders' },
    })
    expect([status, problem()]).toEqual([
      403,
      expect.objectContaining({ code: 'PERMISSION_DENIED', next: expect.stringContaining('holdfast token create') }),
    ])
  })

  it.each([
    ['a name that somebody else points at this machine', { host: 'attacker.example' }],
    ['a proxy, which lets in everybody', { 'x-forwarded-for': '203.0.113.9' }],
  ])('responds with 401 to a request through %s', async (_, headers) => {
    expect((await sendRequest('/api/v1/status', { headers })).status).toBe(401)
  })
})

describe('when a token exists', () => {
  it('requires a token, and redirects browsers to sign-in with a return path', async () => {
    const token = await page.token('ana', 'viewer')
    expect((await sendRequest('/api/v1/status')).status).toBe(401)
    expect((await sendRequest('/api/v1/status', { headers: { accept: 'text/html, */*' } })).status).toBe(401)
    expect((await sendRequest('/metrics', { headers: bearer(token) })).status).toBe(200)
    const { status, headers } = await sendRequest('/sources/orders', { headers: { accept: 'text/html' } })
    expect([status, headers.location]).toEqual([303, '/sign-in?next=%2Fsources%2Forders'])
  })

  it('sign-in sets an HttpOnly, SameSite cookie and redirects only to local paths', async () => {
    const token = await page.token('ana', 'viewer')
    const form = { 'content-type': 'application/x-www-form-urlencoded' }
    const signIn = (next: string) =>
      sendRequest('/sign-in', {
        method: 'POST',
        headers: form,
        payload: new URLSearchParams({ token, next }).toString(),
      })
    const { headers } = await signIn('/sources/orders')
    expect(headers.location).toBe('/sources/orders')
    expect(headers['set-cookie']).toMatch(/^holdfast=hft_[\w-]+; .*HttpOnly; SameSite=Lax$/)
    expect(
      (await sendRequest('/', { headers: { cookie: String(headers['set-cookie']).split(';')[0] ?? '' } })).body,
    ).toContain('ana, viewer')
    for (const next of ['//attacker.example', 'https://attacker.example', '/\\attacker.example', '/sources/a\tb'])
      expect((await signIn(next)).headers.location).toBe('/')
    expect(
      (await sendRequest('/sign-in', { method: 'POST', headers: form, payload: 'token=hft_wrong' })).body,
    ).toContain('This token is not valid')
  })

  it('sign-in sets a Secure cookie if a proxy terminates TLS', async () => {
    const payload = { token: await page.token('ana', 'viewer') }
    const signIn = async (headers = {}) =>
      (await sendRequest('/sign-in', { method: 'POST', headers, payload })).headers['set-cookie']
    expect(await signIn({ 'x-forwarded-proto': 'https' })).toContain('; Secure')
    expect(await signIn({ origin: 'https://localhost:8600' })).toContain('; Secure')
    expect(await signIn({ origin: 'http://localhost:8600' })).not.toContain('; Secure')
  })

  it('rejects a revoked token on the next request', async () => {
    const token = await page.token('ana', 'viewer')
    await page.token('bo', 'viewer')
    expect((await sendRequest('/api/v1/status', { headers: bearer(token) })).status).toBe(200)
    await revokeToken(page.tokensFile, 'ana')
    expect((await sendRequest('/api/v1/status', { headers: bearer(token) })).status).toBe(401)
  })

  it('does not store the token in plain text, and creates the tokens file with mode 0600', async () => {
    const token = await page.token('ana', 'viewer')
    expect(await readFile(page.tokensFile, 'utf8')).not.toContain(token)
    expect((await stat(page.tokensFile)).mode & 0o777).toBe(0o600)
  })

  it('rejects a token in the URL and advises revoking it', async () => {
    const token = await page.token('ana', 'viewer')
    const { status, problem } = await sendRequest(`/api/v1/status?token=${token}`)
    expect([status, problem().next]).toEqual([400, expect.stringContaining('revoke it')])
  })
})

describe('roles', () => {
  it.each([
    ['viewer', '/api/v1/admin/backup', 403],
    ['operator', '/api/v1/admin/backup', 503],
    ['operator', '/api/v1/admin/delete-recovery-point', 403],
    ['operator', '/api/v1/admin/hold-recovery-point', 403],
    ['operator', '/api/v1/runs/failover%2Fshop/approve', 403],
    ['approver', '/api/v1/runs/failover%2Fshop/approve', 503],
    ['admin', '/api/v1/admin/delete-recovery-point', 503],
  ] as const)('%s posting to %s gets status %d', async (role, url, expected) => {
    const token = await page.token('ana', role)
    const point = { recoveryPoint: '1', confirm: '1' }
    const payload = url.endsWith('approve')
      ? { reason: 'seen', planHash: 'x' }
      : { source: 'orders', ...(url.includes('delete') && point) }
    // 503 means that the request was authorized, but the test server has no Temporal connection.
    expect((await sendRequest(url, { method: 'POST', headers: bearer(token), payload })).status).toBe(expected)
  })

  it('an agent token does not count as the second person', async () => {
    const [ana, bot] = [
      await page.token('ana', 'approver'),
      await createToken(page.tokensFile, { name: 'bot', role: 'approver', agent: true }),
    ]
    const payload = { reason: 'it is off', secondToken: bot }
    const { status, problem } = await sendRequest('/api/v1/runs/failover%2Fshop/attest-fenced', {
      method: 'POST',
      headers: bearer(ana),
      payload,
    })
    expect([status, problem().detail]).toEqual([401, expect.stringContaining('belongs to an agent')])
  })

  it.each([
    ['attest-fenced', { reason: 'it is off', secondPerson: 'bo' }],
    ['approve', { reason: 'seen' }],
    ['pause', { reason: 'wait', actor: 'bo' }],
    ['pause', { reason: 'wait', authentication: 'oidc' }],
  ])('the form and the API both refuse %s with %j', async (update, payload) => {
    const headers = bearer(await page.token('ana', 'approver'))
    for (const prefix of ['', '/api/v1'])
      expect(
        (await sendRequest(`${prefix}/runs/failover%2Fshop/${update}`, { method: 'POST', headers, payload })).status,
      ).toBe(400)
  })

  const IN_PLACE = { source: 'orders', recoveryPoint: 'latest', inPlace: true }
  const sendJson = async (token: string, route: string, payload: object) =>
    (await sendRequest(`/api/v1/admin/${route}`, { method: 'POST', headers: bearer(token), payload })).status

  it.each([
    ['import-backups', { source: 'orders', from: ['/var/backups'] }],
    ['recover-site', { set: 'everything' }],
    ['restore', { ...IN_PLACE, safetyBackup: false }],
    ['restore', { ...IN_PLACE, into: 'other' }],
    ['restore', { ...IN_PLACE, into: 'other', mode: 'replace' }],
    ['rebuild-projection', { projection: 'graph', parameters: { marker: 1 } }],
  ])('only an admin may request %s with %j', async (route, payload) => {
    expect(await sendJson(await page.token('ana', 'approver'), route, payload)).toBe(403)
    // The sample page has neither sets nor projections, and no Temporal server. Its source does not support `into`.
    expect('into' in payload ? [400] : [404, 503]).toContain(
      await sendJson(await page.token('bo', 'admin'), route, payload),
    )
  })

  it('an operator may restore in place with a safety backup, but not skip it through the form', async () => {
    const token = await page.token('ana', 'operator')
    expect(await sendJson(token, 'restore', IN_PLACE)).toBe(503)
    const payload = { ...IN_PLACE, safetyBackup: 'false' }
    expect((await sendRequest('/start/restore', { method: 'POST', headers: bearer(token), payload })).status).toBe(403)
  })

  it('the form and the API refuse internal values, also from an admin', async () => {
    const headers = bearer(await page.token('ana', 'admin'))
    for (const url of ['/start/rebuild-standby', '/api/v1/admin/rebuild-standby']) {
      const { status, body } = await sendRequest(url, {
        method: 'POST',
        headers,
        payload: { group: 'shop', discardOldData: true },
      })
      expect([status, body]).toEqual([400, expect.stringContaining('of discardOldData is internal')])
    }
  })

  it('refuses a second token for another spelling of a name', async () => {
    await page.token('ap', 'approver')
    await expect(page.token('Ap', 'approver')).rejects.toMatchObject({
      code: 'BUSY',
      next: expect.stringMatching(/revoke ap$/),
    })
  })

  it('a viewer sees the command, and an operator sees a button', async () => {
    const [viewer, operator] = [await page.token('vi', 'viewer'), await page.token('op', 'operator')]
    expect((await sendRequest('/', { headers: bearer(viewer) })).body).toContain('holdfast backup orders')
    expect((await sendRequest('/', { headers: bearer(operator) })).body).toContain('>Back up now</button>')
  })
})

describe('invalid requests', () => {
  const post = async (payload: object | string, headers: Record<string, string> = {}, url = '/api/v1/admin/backup') =>
    sendRequest(url, {
      method: 'POST',
      payload,
      headers: { ...bearer(await page.token(`ana ${Math.random()}`, 'admin')), ...headers },
    })

  it('rejects cross-site form submissions', async () => {
    for (const headers of [{ 'sec-fetch-site': 'cross-site' }, { origin: 'https://attacker.example' }] as Record<
      string,
      string
    >[])
      expect((await post({ source: 'orders' }, headers)).status).toBe(403)
    expect((await post({ source: 'orders' }, { 'sec-fetch-site': 'same-origin' })).status).toBe(503)
  })

  it('rejects invalid fields, oversized bodies and path traversal', async () => {
    const wrong = await post({ source: 'orders', kind: 'weekly' })
    expect([wrong.status, wrong.headers['content-type'], wrong.problem()]).toEqual([
      400,
      expect.stringContaining('application/problem+json'),
      expect.objectContaining({ code: 'INPUT_INVALID', detail: expect.stringContaining('kind') }),
    ])
    expect((await post({ source: 'orders', requestedBy: 'somebody else' }, {}, '/api/v1/admin/restore')).status).toBe(
      400,
    )
    expect((await post({ source: 'x'.repeat(100_000) })).status).toBe(413)
    expect((await sendRequest('/api/v1/admin/backups/orders/..%2F..%2Fkeys')).status).toBe(401)
    const token = await page.token('ana', 'viewer')
    expect((await sendRequest('/api/v1/admin/backups/orders/..%2F..%2Fkeys', { headers: bearer(token) })).status).toBe(
      400,
    )
  })
})

it('accepts the user name from a proxy only with the correct secret', async () => {
  await page.close()
  page = await openSamplePage(observe, { config: 'access: { proxy: { secret: s3cret, roles: { ana: operator } } }' })
  const as = (secret: string, user: string) =>
    sendRequest('/', { headers: { host: 'backup.example.com', 'x-holdfast-proxy': secret, 'x-forwarded-user': user } })
  expect((await as('s3cret', 'ana')).body).toContain('ana, operator')
  expect((await as('s3cret', 'bo')).body).toContain('bo, viewer')
  expect((await as('guessed', 'ana')).status).toBe(401)
})

it('serves an OpenAPI document with the routes and their request schemas', async () => {
  const description = (await sendRequest('/api/v1/openapi.json')).problem()
  expect(description.openapi).toBe('3.1.0')
  const routes = Object.keys(description.paths)
  expect(routes).toEqual(
    expect.arrayContaining([
      '/api/v1/admin/backup',
      '/api/v1/admin/backup/status',
      '/api/v1/admin/backups',
      '/api/v1/admin/restore',
      '/api/v1/admin/failover',
    ]),
  )
  const { requestBody, summary } = description.paths['/api/v1/admin/restore'].post
  expect(summary).toContain('Restore a recovery point')
  const { properties, required } = requestBody.content['application/json'].schema
  expect(required).toEqual(['source'])
  expect(Object.keys(properties)).not.toContain('requestedBy')
  expect((await sendRequest('/api/docs/')).status).toBe(200)
})
