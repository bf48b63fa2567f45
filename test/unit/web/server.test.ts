import { readFileSync } from 'node:fs'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import { getEventsUrl } from '../../../src/web/live-updates.ts'
import { revokeToken } from '../../../src/web/tokens.ts'
import { type Observations, buildSourceFacts } from '../../../src/monitoring/status/overview.ts'
import { emptyObservations, openSamplePage, type SamplePage } from '../../../scripts/sample-page.ts'

const NOW = Date.parse('2026-03-10T12:00:00Z')
const EVIL = '<img src=x onerror=alert(1)>'
let overview: Observations
let page: SamplePage
beforeEach(async () => {
  const source = buildSourceFacts('orders', { driver: 'postgres-logical', points: [], runs: [], now: NOW })
  overview = {
    ...emptyObservations(),
    at: new Date(NOW).toISOString(),
    sources: [source],
    problems: [{ key: 'hot', message: EVIL }],
  }
  page = await openSamplePage(() => overview)
})
afterEach(() => page.close())
const get = (url: string, host = 'localhost:8600') =>
  page.server.inject({ url, headers: { host, accept: 'text/html' } })

describe('the overview page', () => {
  it('starts with the overall status, followed by the problem and the command to run', async () => {
    const { body, headers } = await get('/')
    expect(body).toMatch(
      /<h1 class="ill">1 of 1 source needs attention\.<\/h1>[\s\S]*No backup was ever taken[\s\S]*holdfast backup orders --verify full/,
    )
    expect(headers['content-security-policy']).toContain("default-src 'none'")
  })

  it('escapes HTML in text from databases, runs and stores', async () => {
    const run = { workflowId: EVIL, type: EVIL, subject: EVIL, startedAt: overview.at, outcome: 'waiting' } as const
    const checked = {
      at: overview.at,
      ready: false,
      primary: EVIL,
      standby: EVIL,
      lag: EVIL,
      maxLagBytes: 0,
      failing: [{ name: EVIL, detail: EVIL }],
    }
    overview.runs = [run]
    overview.waiting = [{ run, text: [EVIL], commands: [EVIL] }]
    overview.groups = [{ group: EVIL, checked, command: EVIL }]
    const pages = await Promise.all([get('/'), get(`/sources/${encodeURIComponent(EVIL)}`), get('/sources/orders')])
    expect(pages.map(({ statusCode }) => statusCode)).toEqual([200, 404, 200])
    for (const { body } of pages) expect(body).not.toContain('<img')
    expect(pages[0]?.body).toContain('&#60;img')
  })

  it('is smaller than 100 kB with 100 sources', async () => {
    const [source] = overview.sources as [Observations['sources'][number]]
    const days = source.days.map((_, at) => (at % 9 === 0 ? ('backup' as const) : ('verified' as const)))
    overview.sources = Array.from({ length: 100 }, (_, at) => ({ ...source, source: `service-${at}`, days }))
    expect(Buffer.byteLength((await get('/')).body)).toBeLessThan(100_000)
  })
})

it('exports the time and size of the last backup under the metric names that alert rules use', async () => {
  const [source] = overview.sources as [Observations['sources'][number]]
  overview.sources = [{ ...source, newestAt: '2026-03-10T00:00:00.000Z', sizeBytes: 1234 }]
  const { body } = await get('/metrics')
  expect(body).toContain(
    `backup_last_success_timestamp_seconds{source="orders"} ${Date.parse('2026-03-10T00:00:00Z') / 1000}\n`,
  )
  expect(body).toContain('backup_size_bytes{source="orders"} 1234\n')
})

it('docs/monitoring.md lists every metric, and the alerts and dashboard use only existing metrics', async () => {
  const { body } = await get('/metrics')
  const names = [...body.matchAll(/^# TYPE (\S+)/gm)].map(([, name]) => name)
  const [docs = '', rules = '', dashboard = ''] = [
    'monitoring.md',
    'prometheus/holdfast.rules.yaml',
    'grafana/holdfast.json',
  ].map((path) => readFileSync(`docs/${path}`, 'utf8'))
  const { panels } = JSON.parse(dashboard) as { panels: { targets: { expr: string }[] }[] }
  expect([...docs.matchAll(/^\| `(\w+)` \|/gm)].map(([, name]) => name).sort()).toEqual(names.sort())
  const asked = [...rules.matchAll(/expr: (.*)/g)].map(([, expression = '']) => expression)
  const drawn = panels.flatMap(({ targets }) => targets.map(({ expr }) => expr))
  for (const expressions of [asked, drawn]) {
    const metrics = expressions.flatMap((expression) => expression.match(/\b(?:backup|holdfast)_\w+/g) ?? [])
    expect(metrics.length).toBeGreaterThan(10)
    expect(metrics.filter((name) => !names.includes(name))).toEqual([])
  }
})

it('sends a change event only if the state changed, not on every poll', async () => {
  const source = (now: number, sizeBytes: number) => {
    const createdAt = new Date(NOW).toISOString()
    const point = {
      source: 'orders',
      id: '20260310_120000_manual',
      kind: 'manual',
      driver: 'postgres-logical',
      createdAt,
      sizeBytes,
    }
    const rest = {
      completedAt: createdAt,
      storedBytes: 1,
      fileCount: 1,
      tags: [],
      parents: [],
      held: false,
      verified: true,
    }
    return buildSourceFacts('orders', {
      driver: point.driver,
      points: [{ ...point, ...rest, kind: 'manual' }],
      runs: [],
      now,
    })
  }
  let [looks, sizeBytes] = [0, 100]
  const aging = await openSamplePage(() => {
    const now = NOW + ++looks * 10_000
    return { ...overview, at: new Date(now).toISOString(), sources: [source(now, sizeBytes)] }
  })
  try {
    const url = await aging.server.listen({ port: 0, host: '127.0.0.1' })
    const { told, stop } = await listen(`${url}/events`)
    await told('watching')
    let changedAt = ''
    await new Promise<void>((seen) => {
      const unwatch = aging.state.watch(({ at, sources }) => {
        if (looks === 3) sizeBytes = 200
        if (sources[0]?.sizeBytes !== 200) return
        changedAt = at
        unwatch()
        seen()
      })
    })
    const said = await told('event: change')
    expect(said).toContain(`data: ${changedAt}`)
    expect(said.match(/event: change/g)).toHaveLength(1)
    await stop()
  } finally {
    await aging.close()
  }
})

it('closes an event stream instead of sending an event after its token was revoked', async () => {
  const headers = { authorization: `Bearer ${await page.token('ana', 'viewer')}` }
  await page.token('bo', 'viewer')
  const url = await page.server.listen({ port: 0, host: '127.0.0.1' })
  const stream = await fetch(`${url}${getEventsUrl(await page.state.read())}`, { headers })
  await revokeToken(page.tokensFile, 'ana')
  overview.groups = [{ group: 'shop', command: '' }]
  let received = ''
  const read = async () => {
    for await (const chunk of stream.body ?? []) received += Buffer.from(chunk)
  }
  await expect(read()).rejects.toThrow('terminated')
  expect(received).toBe(': watching\n\n')
})

it('sends a change event for a change between page load and subscription', async () => {
  let group = 'first'
  const changing = await openSamplePage(() => ({ groups: [{ group, command: '' }] }))
  try {
    const url = await changing.server.listen({ port: 0, host: '127.0.0.1' })
    const [, address] = /data-events="([^"]+)"/.exec(await (await fetch(url)).text()) ?? []
    group = 'second'
    await changing.state.read()
    const { told, stop } = await listen(`${url}${address}`)
    await told('event: change')
    await stop()
  } finally {
    await changing.close()
  }
})

/** Opens an event stream. `told` reads until the given text arrives, and returns all text received so far. */
async function listen(address: string) {
  const { body } = await fetch(address)
  const reader = (body as ReadableStream<Uint8Array>).pipeThrough(new TextDecoderStream()).getReader()
  let said = ''
  const told = async (what: string) => {
    while (!said.includes(what)) said += (await reader.read()).value ?? ''
    return said
  }
  return { told, stop: () => reader.cancel() }
}
