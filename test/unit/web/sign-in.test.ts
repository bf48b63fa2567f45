import { readFile, stat } from 'node:fs/promises'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { openSamplePage, type SamplePage } from '../../../scripts/sample-page.ts'
import { createToken, revokeToken } from '../../../src/server/auth/tokens.ts'
import { buildSourceFacts } from '../../../src/status/overview.ts'

const AT = '2026-03-10T12:00:00.000Z'
const source = buildSourceFacts('orders', { driver: 'postgres-logical', points: [], runs: [], now: Date.parse(AT) })
const look = () => ({ at: AT, sources: [source], groups: [], waiting: [], runs: [], problems: [] })

let page: SamplePage
beforeEach(async () => {
  page = await openSamplePage(look)
})
afterEach(() => page.close())

interface Asked {
  method?: 'GET' | 'POST'
  headers?: Record<string, string>
  payload?: object | string
}
async function ask(url: string, { method = 'GET', headers = {}, payload }: Asked = {}) {
  const {
    statusCode,
    headers: said,
    body,
  } = await page.server.inject({ url, method, headers: { host: 'localhost:8600', ...headers }, ...(payload !== undefined && { payload }) })
  return { status: statusCode, headers: said, body, problem: () => JSON.parse(body) }
}
const bearer = (token: string) => ({ authorization: `Bearer ${token}` })

describe('without any token', () => {
  it('whoever is on this machine may look, and nobody may act', async () => {
    expect((await ask('/api/v1/status')).status).toBe(200)
    const { status, problem } = await ask('/api/v1/admin/backup', { method: 'POST', payload: { source: 'orders' } })
    expect([status, problem()]).toEqual([
      403,
      expect.objectContaining({ code: 'PERMISSION_DENIED', next: expect.stringContaining('holdfast token create') }),
    ])
  })

  it.each([
    ['a name that somebody else points at this machine', { host: 'attacker.example' }],
    ['a proxy, which lets in everybody', { 'x-forwarded-for': '203.0.113.9' }],
  ])('nothing is told through %s', async (_, headers) => {
    expect((await ask('/api/v1/status', { headers })).status).toBe(401)
  })
})

describe('once there is a token', () => {
  it('nothing is told without one, and a page asks for it and comes back', async () => {
    const token = await page.token('ana', 'viewer')
    expect((await ask('/api/v1/status')).status).toBe(401)
    expect((await ask('/metrics', { headers: bearer(token) })).status).toBe(200)
    const { status, headers } = await ask('/sources/orders', { headers: { accept: 'text/html' } })
    expect([status, headers.location]).toEqual([303, '/sign-in?next=%2Fsources%2Forders'])
  })

  it('signing in gives a cookie that no script reads and no other site sends, and leads only to this page', async () => {
    const token = await page.token('ana', 'viewer')
    const form = { 'content-type': 'application/x-www-form-urlencoded' }
    const signIn = (next: string) =>
      ask('/sign-in', { method: 'POST', headers: form, payload: new URLSearchParams({ token, next }).toString() })
    const { headers } = await signIn('/sources/orders')
    expect(headers.location).toBe('/sources/orders')
    expect(headers['set-cookie']).toMatch(/^holdfast=hft_[\w-]+; .*HttpOnly; SameSite=Lax$/)
    expect((await ask('/', { headers: { cookie: String(headers['set-cookie']).split(';')[0] ?? '' } })).body).toContain('ana, viewer')
    for (const next of ['//attacker.example', 'https://attacker.example', '/\\attacker.example'])
      expect((await signIn(next)).headers.location).toBe('/')
    expect((await ask('/sign-in', { method: 'POST', headers: form, payload: 'token=hft_wrong' })).body).toContain('This token is not valid')
  })

  it('a revoked one is refused from the next request on', async () => {
    const token = await page.token('ana', 'viewer')
    await page.token('bo', 'viewer')
    expect((await ask('/api/v1/status', { headers: bearer(token) })).status).toBe(200)
    await revokeToken(page.tokensFile, 'ana')
    expect((await ask('/api/v1/status', { headers: bearer(token) })).status).toBe(401)
  })

  it('it is kept nowhere, and only its owner reads the file with the hashes', async () => {
    const token = await page.token('ana', 'viewer')
    expect(await readFile(page.tokensFile, 'utf8')).not.toContain(token)
    expect((await stat(page.tokensFile)).mode & 0o777).toBe(0o600)
  })

  it('one in a URL is refused, for others can read it there', async () => {
    const token = await page.token('ana', 'viewer')
    const { status, problem } = await ask(`/api/v1/status?token=${token}`)
    expect([status, problem().next]).toEqual([400, expect.stringContaining('revoke it')])
  })
})

describe('a role', () => {
  it.each([
    ['viewer', '/api/v1/admin/backup', 403],
    ['operator', '/api/v1/admin/backup', 503],
    ['operator', '/api/v1/admin/delete-recovery-point', 403],
    ['operator', '/api/v1/admin/hold-recovery-point', 403],
    ['operator', '/api/v1/runs/failover%2Fshop/approve', 403],
    ['approver', '/api/v1/runs/failover%2Fshop/approve', 503],
    ['admin', '/api/v1/admin/delete-recovery-point', 503],
  ] as const)('%s gets from %s the answer %d', async (role, url, expected) => {
    const token = await page.token('ana', role)
    const point = { recoveryPoint: '1', confirm: '1' }
    const payload = url.endsWith('approve') ? { reason: 'seen', planHash: 'x' } : { source: 'orders', ...(url.includes('delete') && point) }
    // 503: allowed, and behind this page there is no Temporal.
    expect((await ask(url, { method: 'POST', headers: bearer(token), payload })).status).toBe(expected)
  })

  it('of an agent is not that of a second person', async () => {
    const [ana, bot] = [
      await page.token('ana', 'approver'),
      await createToken(page.tokensFile, { name: 'bot', role: 'approver', agent: true }),
    ]
    const payload = { reason: 'it is off', secondToken: bot }
    const { status, problem } = await ask('/api/v1/runs/failover%2Fshop/attest-fenced', { method: 'POST', headers: bearer(ana), payload })
    expect([status, problem().detail]).toEqual([401, expect.stringContaining('not that of a person')])
  })

  it('of a viewer gets no buttons; that of an operator does', async () => {
    const [viewer, operator] = [await page.token('vi', 'viewer'), await page.token('op', 'operator')]
    expect((await ask('/', { headers: bearer(viewer) })).body).toContain('holdfast backup orders')
    expect((await ask('/', { headers: bearer(operator) })).body).toContain('<button>Back up now</button>')
  })
})

describe('bad input', () => {
  const post = async (payload: object | string, headers: Record<string, string> = {}, url = '/api/v1/admin/backup') =>
    ask(url, { method: 'POST', payload, headers: { ...bearer(await page.token(`ana ${Math.random()}`, 'admin')), ...headers } })

  it('a form of another site is refused', async () => {
    for (const headers of [{ 'sec-fetch-site': 'cross-site' }, { origin: 'https://attacker.example' }] as Record<string, string>[])
      expect((await post({ source: 'orders' }, headers)).status).toBe(403)
    expect((await post({ source: 'orders' }, { 'sec-fetch-site': 'same-origin' })).status).toBe(503)
  })

  it('is named, with what would be right', async () => {
    const wrong = await post({ source: 'orders', kind: 'weekly' })
    expect([wrong.status, wrong.headers['content-type'], wrong.problem()]).toEqual([
      400,
      expect.stringContaining('application/problem+json'),
      expect.objectContaining({ code: 'INPUT_INVALID', detail: expect.stringContaining('kind') }),
    ])
    expect((await post({ source: 'orders', requestedBy: 'somebody else' }, {}, '/api/v1/admin/restore')).status).toBe(400)
    expect((await post({ source: 'x'.repeat(100_000) })).status).toBe(413)
    expect((await ask('/api/v1/admin/backups/orders/..%2F..%2Fkeys')).status).toBe(401)
    const token = await page.token('ana', 'viewer')
    expect((await ask('/api/v1/admin/backups/orders/..%2F..%2Fkeys', { headers: bearer(token) })).status).toBe(400)
  })
})

it('a trusted proxy says who somebody is; who does not know its secret cannot', async () => {
  await page.close()
  page = await openSamplePage(look, { config: 'access: { proxy: { secret: s3cret, roles: { ana: operator } } }' })
  const as = (secret: string, user: string) =>
    ask('/', { headers: { host: 'backup.example.com', 'x-holdfast-proxy': secret, 'x-forwarded-user': user } })
  expect((await as('s3cret', 'ana')).body).toContain('ana, operator')
  expect((await as('s3cret', 'bo')).body).toContain('bo, viewer')
  expect((await as('guessed', 'ana')).status).toBe(401)
})

it('the API describes each of its routes, with what they take', async () => {
  const description = (await ask('/api/v1/openapi.json')).problem()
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
  expect(required).toEqual(['source', 'recoveryPoint'])
  expect(Object.keys(properties)).not.toContain('requestedBy')
  expect((await ask('/api/docs/')).status).toBe(200)
})
