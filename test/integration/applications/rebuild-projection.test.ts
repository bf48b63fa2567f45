/** Tests projection rebuilds against a stand-in for the admin API that the runbooks describe. */
import { createServer, type Server } from 'node:http'
import type { AddressInfo } from 'node:net'
import { afterEach, beforeEach, expect, it } from 'vitest'
import { type ProjectionRebuild, rebuildProjection } from '../../../src/applications/rebuild-projection.ts'
import { projectionSchema } from '../../../src/config/schema.ts'

interface Asked {
  method: string
  url: string
  authorization: string | undefined
  body: string
}
let server: Server
let asked: Asked[]
/** Successive responses of the status endpoint before and after the first rebuild request. The last one repeats. */
let [statesBefore, states]: [string[], string[]] = [[], []]
let code: number
let answer: string

/** Takes the next value from the list for the time before or after the first rebuild request. */
function next<T>(before: T[], after: T[]): T {
  const values = posts().length === 0 ? before : after
  return (values.length > 1 ? values.shift() : values[0]) as T
}

beforeEach(async () => {
  ;[asked, statesBefore, states, code, answer] = [[], ['idle'], ['completed'], 200, '{"accepted":true}']
  server = createServer(async (request, reply) => {
    const { method = '', url = '', headers } = request
    asked.push({ method, url, authorization: headers.authorization, body: (await request.toArray()).join('') })
    reply.statusCode = code
    if (method === 'POST') return void reply.end(answer)
    const status = next(statesBefore, states)
    reply.end(JSON.stringify({ replay: { status, percent: 40 } }))
  })
  await new Promise<void>((resolve) => server.listen(0, '127.0.0.1', resolve))
})
afterEach(() => void server.close())

type Overrides = Partial<Pick<ProjectionRebuild, 'isRetry' | 'parameters' | 'watermarks'>> & {
  status?: object | null
  config?: object
}

const rebuild = (more: Overrides = {}) => {
  const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}/v1/admin/events/replay`
  const status = { url: `${url}/status`, field: 'replay.status', progress: 'replay.percent', ...more.status }
  const body = { from_sequence: 0, projections: ['causal_graph'] }
  const config = projectionSchema.parse({ rebuild: url, body, ...(more.status !== null && { status }), ...more.config })
  const { isRetry = false, parameters = {}, watermarks } = more
  const seen: string[] = []
  const onProgress = ({ phase }: { phase: string }) => void seen.push(phase)
  const { signal } = new AbortController()
  return {
    seen,
    done: rebuildProjection({
      name: 'graph',
      config,
      parameters,
      isRetry,
      watermarks,
      pollMs: 1,
      token: 'a-token',
      signal,
      onProgress,
    }),
  }
}
const posts = () => asked.filter(({ method }) => method === 'POST')

it('requests a rebuild once, with token and parameters, and polls until it completes', async () => {
  states = ['pending', 'running', 'completed']
  const { seen, done } = rebuild({ parameters: { from_sequence: 12 } })
  expect(await done).toEqual({
    response: { replay: { status: 'completed', percent: 40 } },
    evidence: { isReported: true },
  })
  expect(posts()).toEqual([
    {
      method: 'POST',
      url: '/v1/admin/events/replay',
      authorization: 'Bearer a-token',
      body: '{"from_sequence":12,"projections":["causal_graph"]}',
    },
  ])
  expect(seen).toEqual(['idle', 'pending', 'running'].map((state) => `the status is ${state} 40`))
})

it('a retry polls the running rebuild, and requests a new one only if none is running', async () => {
  statesBefore = ['running', 'completed']
  await rebuild({ isRetry: true }).done
  expect(posts()).toEqual([])
  states = ['running', 'completed']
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

it('warns that the rebuild is not confirmed if nothing is configured to observe it', async () => {
  expect(await rebuild({ status: null }).done).toEqual({
    response: { accepted: true },
    warnings: [{ id: 'not-checked', message: expect.stringContaining('may not have finished') }],
  })
  expect(asked).toHaveLength(1)
})

it.each(['completed', 'failed'])('ignores the status %s of an earlier rebuild', async (old) => {
  ;[statesBefore, states] = [[old], [old, old, 'running', 'done']]
  expect(await rebuild().done).toMatchObject({ response: { replay: { status: 'done' } } })
})

it('does not take the end of another running rebuild for its own', async () => {
  statesBefore = ['running']
  await expect(rebuild().done).rejects.toMatchObject({ code: 'BUSY' })
})

it('does not retry a refusal in a successful response, an internal error or a timeout', async () => {
  states = ['running']
  await expect(rebuild({ config: { timeout: '0s' } }).done).rejects.toMatchObject({
    code: 'PROCESS_TIMEOUT',
    retryable: false,
  })
  ;[states, answer] = [['idle'], '{"error":"no such world"}']
  await expect(rebuild().done).rejects.toMatchObject({
    message: expect.stringContaining('no such world'),
    retryable: false,
  })
  code = 500
  await expect(rebuild({ status: null }).done).rejects.toMatchObject({
    message: expect.stringContaining('no such world'),
    retryable: false,
  })
})

it('fails if the check fails after the rebuild, or if a check that had already passed is the only evidence', async () => {
  await expect(rebuild({ config: { check: ['sh', '-c', 'echo 7 missing; false'] } }).done).rejects.toThrow(
    'check exits with 1: 7 missing',
  )
  await expect(rebuild({ status: null, config: { check: ['true'], stallTimeout: '0s' } }).done).rejects.toThrow(
    'was not seen to start',
  )
})

/**
 * Rebuilds a log that ends at event 100. The lists have the successive watermarks as `position` or
 * `position/row version`.
 */
function rebuildWithWatermarks(before: string[], after: string[], more: Overrides = {}) {
  const read = async () => {
    const version = next(before, after)
    return [{ position: BigInt(Number.parseInt(version, 10)), version }]
  }
  return rebuild({
    status: null,
    watermarks: { projector: 'p', streams: [{ key: {}, lastEvent: 100n }], read },
    ...more,
  }).done
}

it.each([
  ['is still at its old value at first', ['100'], ['100', '100', '0', '50', '100']],
  ['first follows new events', ['100'], ['101', '102', '7', '102']],
  ['first catches up', ['90'], ['100', '7', '100']],
  ['is also written while the projector is idle', ['100/1', '100/2'], ['100/3', '7', '100/4']],
  ['goes back and returns between two polls', ['100/1'], ['100/1', '100/2']],
])('waits for the end of the rebuild if the watermark %s', async (_, before, after) => {
  const unread = [...after, 'no reading follows the end']
  await rebuildWithWatermarks(before, unread)
  expect(unread).toHaveLength(1)
})

it('fails if the watermark stops before the last event', async () => {
  await expect(rebuildWithWatermarks(['0'], ['40'], { config: { stallTimeout: '0s' } })).rejects.toThrow(
    'no progress for 0s: p is at event 40 of 100',
  )
})

it('a retry lets a moving watermark reach the last event before it requests another rebuild', async () => {
  const before = ['10', '40', '70', '100']
  await rebuildWithWatermarks(before, ['0', '100'], { isRetry: true })
  expect([before, posts().length]).toEqual([['100'], 1])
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
  await expect(rebuild({ status: { field: 'state' } }).done).rejects.toMatchObject({
    next: expect.stringContaining('status.field'),
  })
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
