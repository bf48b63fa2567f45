/** Tests projection rebuilds against a stand-in for the admin API that the runbooks describe. */
import { createServer, type Server } from 'node:http'
import type { AddressInfo } from 'node:net'
import { afterEach, beforeEach, expect, it } from 'vitest'
import { rebuildProjection } from '../../src/applications/application.ts'
import { projectionSchema } from '../../src/config/schema.ts'

interface Asked {
  method: string
  url: string
  authorization: string | undefined
  body: string
}
let server: Server
let asked: Asked[]
/** Successive responses of the status endpoint. The last one repeats. */
let states: string[]
let code: number

beforeEach(async () => {
  ;[asked, states, code] = [[], ['completed'], 200]
  server = createServer(async (request, reply) => {
    const { method = '', url = '', headers } = request
    asked.push({ method, url, authorization: headers.authorization, body: (await request.toArray()).join('') })
    reply.statusCode = code
    if (method === 'POST') return void reply.end('{"accepted":true}')
    const status = states.length > 1 ? states.shift() : states[0]
    reply.end(JSON.stringify({ replay: { status, percent: 40 } }))
  })
  await new Promise<void>((resolve) => server.listen(0, '127.0.0.1', resolve))
})
afterEach(() => void server.close())

const rebuild = (more: { isRetry?: boolean; status?: object | null; parameters?: Record<string, unknown> } = {}) => {
  const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}/v1/admin/events/replay`
  const status = { url: `${url}/status`, field: 'replay.status', progress: 'replay.percent', ...more.status }
  const body = { from_sequence: 0, projections: ['causal_graph'] }
  const config = projectionSchema.parse({ rebuild: url, body, ...(more.status !== null && { status }) })
  const { isRetry = false, parameters = {} } = more
  const seen: string[] = []
  const onProgress = ({ phase }: { phase: string }) => void seen.push(phase)
  const { signal } = new AbortController()
  return { seen, done: rebuildProjection({ name: 'graph', config, parameters, isRetry, token: 'a-token', signal, onProgress }) }
}
const posts = () => asked.filter(({ method }) => method === 'POST')

it('requests a rebuild once, with token and parameters, and polls until it completes', async () => {
  states = ['pending', 'running', 'completed']
  const { seen, done } = rebuild({ parameters: { from_sequence: 12 } })
  expect(await done).toMatchObject({ replay: { status: 'completed' } })
  expect(posts()).toEqual([
    {
      method: 'POST',
      url: '/v1/admin/events/replay',
      authorization: 'Bearer a-token',
      body: '{"from_sequence":12,"projections":["causal_graph"]}',
    },
  ])
  expect(seen).toEqual(['pending 40', 'running 40'])
})

it('a retry polls the running rebuild, and requests a new one only if none is running', async () => {
  states = ['running', 'completed']
  await rebuild({ isRetry: true }).done
  expect(posts()).toEqual([])
  states = ['idle', 'completed']
  await rebuild({ isRetry: true }).done
  expect(posts()).toHaveLength(1)
})

it('a failed rebuild throws a non-retryable error with the API response', async () => {
  states = ['failed']
  await expect(rebuild().done).rejects.toMatchObject({
    code: 'CHECK_FAILED',
    retryable: false,
    message: expect.stringContaining('"failed"'),
  })
})

it('returns the response to the rebuild request if no status endpoint is configured', async () => {
  expect(await rebuild({ status: null }).done).toEqual({ accepted: true })
  expect(asked).toHaveLength(1)
})

it('status 403 is not retryable and does not reveal the token, and status 503 is retryable', async () => {
  code = 403
  const refused = await rebuild().done.catch((error: unknown) => error)
  expect(refused).toMatchObject({ code: 'CHECK_FAILED', retryable: false })
  expect(JSON.stringify(refused) + String(refused)).not.toContain('a-token')
  code = 503
  await expect(rebuild().done).rejects.toMatchObject({ retryable: true })
})

it('points to status.field if the status response lacks that field', async () => {
  await expect(rebuild({ status: { field: 'state' } }).done).rejects.toMatchObject({ next: expect.stringContaining('status.field') })
})

it('fails with SOURCE_UNREACHABLE if the API is down', async () => {
  await new Promise((resolve) => server.close(resolve))
  const gone = rebuildProjection({
    name: 'graph',
    config: projectionSchema.parse({ rebuild: 'http://127.0.0.1:1/x' }),
    parameters: {},
    isRetry: false,
    signal: new AbortController().signal,
    onProgress: () => {},
  })
  await expect(gone).rejects.toMatchObject({ code: 'SOURCE_UNREACHABLE' })
})
