/**
 * Checks every API route against the OpenAPI document, and the 404 for unknown names. New routes are covered without a
 * change here.
 */
import { globSync, readFileSync } from 'node:fs'
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import { ORDERS_CONFIG, openSamplePage, type SamplePage } from '../../../scripts/sample-page.ts'
import { WORKFLOWS } from '../../../src/contract/inputs.ts'
import { PROBLEM_TITLES } from '../../../src/web/errors.ts'
import { createToken } from '../../../src/web/tokens.ts'
import { toKebabCase } from '../../../src/contract/urls.ts'
import { type ApiWatch, watchApi } from '../../support/api-contract.ts'
import { catalogOn } from '../../support/catalog.ts'
import { createMemoryStore } from '../../support/memory-store.ts'

interface Operation {
  requestBody?: { content: { 'application/json': { schema: { example?: object } } } }
  responses: Record<string, { $ref?: string; description?: string; content?: Record<string, { schema?: object }> }>
}

let watch: ApiWatch
let page: SamplePage
let admin: Record<string, string>
let components: { responses: Operation['responses'] }
let operations: (Operation & { method: 'get' | 'post'; path: string })[]

beforeAll(async () => {
  watch = watchApi()
  page = await openSamplePage(() => ({}), {
    config: ORDERS_CONFIG,
    catalog: async () => catalogOn(createMemoryStore()),
  })
  admin = { authorization: `Bearer ${await page.token('ana', 'admin')}` }
  const document = (await page.server.inject({ url: '/api/v1/openapi.json', headers: admin })).json()
  components = document.components
  operations = Object.entries<Record<'get' | 'post', Operation>>(document.paths).flatMap(([path, methods]) =>
    Object.entries(methods).map(([method, operation]) => ({ ...operation, method: method as 'get' | 'post', path })),
  )
})
afterAll(async () => {
  watch.stop()
  await page.close()
})

const post = (url: string, payload: object) => page.server.inject({ method: 'POST', url, headers: admin, payload })

it('documents every route, with a schema for each of its responses', () => {
  expect(operations.map(({ method, path }) => `${method} ${path}`).sort()).toEqual([...watch.routes].sort())
  for (const { path, responses } of operations) {
    expect(Object.keys(responses)[0], `${path} needs a response schema`).toMatch(/^2/)
    for (const [status, response] of Object.entries(responses)) {
      const { description, content = {} } = components.responses[response.$ref?.split('/').at(-1) ?? ''] ?? response
      expect(description, `${path} ${status} needs a response schema with describe()`).not.toBe('Default Response')
      expect(
        Object.keys(Object.values(content)[0]?.schema ?? {}),
        `${path} ${status} needs a response schema`,
      ).not.toEqual([])
    }
  }
})

it('answers valid and invalid requests to every route only with documented responses', async () => {
  const agent = {
    authorization: `Bearer ${await createToken(page.tokensFile, { name: 'bot', role: 'admin', agent: true })}`,
  }
  const json = { ...admin, 'content-type': 'application/json' }
  const statuses = new Set<number>()
  for (const [index, { method, path, requestBody }] of operations.entries()) {
    const send = async (name: string, headers: Record<string, string>, payload?: object | string) => {
      // A separate address for each operation keeps the test below the rate limit.
      const request = { method, url: path.replace(/\{\w+\}/g, name), headers, remoteAddress: `192.0.2.${index}` }
      const response = await page.server.inject({ ...request, ...(method === 'post' && payload && { payload }) })
      if (response.statusCode >= 400)
        expect(response.headers['content-type'], path).toContain('application/problem+json')
      statuses.add(response.statusCode)
    }
    const example = requestBody?.content['application/json'].schema.example ?? { reason: 'test' }
    for (const name of ['orders', 'unknown', '%zz', 'x'.repeat(600)]) await send(name, admin, example)
    for (const headers of [{}, agent, { ...admin, 'content-type': 'application/xml' }])
      await send('orders', headers, '<a/>')
    for (const payload of ['{', '[]', `"${'x'.repeat(70_000)}"`]) await send('orders', json, payload)
  }
  expect(watch.violations).toEqual([])
  expect([...statuses].filter((status) => status >= 400 && !(status in PROBLEM_TITLES))).toEqual([])
  expect([...statuses]).toEqual(expect.arrayContaining([200, 400, 401, 403, 404, 413, 415, 503]))
})

const NAMED_FIELDS = Object.entries(WORKFLOWS).flatMap(([type, { schema, example }]) =>
  ['source', 'group', 'set', 'projection', type === 'replicate' ? 'to' : 'repository']
    .filter((field) => field in schema.shape)
    .map((field) => ({
      type,
      field,
      input: { ...example, requestedBy: undefined, actor: undefined, [field]: 'ordres' },
    })),
)

// The sample page has no Temporal server, so an attempt to start the run would give 503.
it('answers 404 for an unknown name in any workflow input, from the API and from forms', async () => {
  expect(NAMED_FIELDS.length).toBeGreaterThan(20)
  for (const { type, field, input } of NAMED_FIELDS) {
    const problem = (await post(`/api/v1/admin/${toKebabCase(type)}`, input)).json()
    expect(problem, `${type}: ${field}`).toMatchObject({ status: 404, code: 'NOT_FOUND', object: 'ordres' })
  }
  expect((await post('/start/backup', { source: 'ordres' })).json()).toMatchObject({
    status: 404,
    detail: 'There is no source "ordres"; the configuration has orders',
  })
})

it.each(['orders', 'maybe-retired'])(
  'tries to start the restore of %s although the repository is silent',
  async (source) => {
    const silent = await openSamplePage(() => ({}), { config: ORDERS_CONFIG, catalog: () => new Promise(() => {}) })
    onTestFinished(() => silent.close())
    const headers = { authorization: `Bearer ${await silent.token('ana', 'admin')}` }
    const payload = { source, recoveryPoint: '20260115_120000_manual' }
    const response = await silent.server.inject({ method: 'POST', url: '/api/v1/admin/restore', headers, payload })
    expect(response.json()).toMatchObject({ code: 'TEMPORAL_UNREACHABLE' })
  },
)

it('answers 404 for the cursor of a pruned recovery point, instead of starting the list again', async () => {
  const empty = await openSamplePage(() => ({}))
  const response = await empty.server.inject({
    url: '/api/v1/admin/backups?after=orders/pruned',
    headers: { host: 'localhost' },
  })
  await empty.close()
  expect(response.json()).toMatchObject({ status: 404, object: 'orders/pruned' })
})

it('starts all runs of the server through start-run.ts, which checks the names', () => {
  const starters = globSync('src/web/**/*.ts').filter((file) => /\bstartRun\(/.test(readFileSync(file, 'utf8')))
  expect(starters).toEqual(['src/web/start-run.ts'])
})
