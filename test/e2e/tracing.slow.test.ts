/** A run as a trace, sent by a real worker to a receiver that reads OTLP as every collector does. */
import { once } from 'node:events'
import { createServer } from 'node:http'
import { createRequire } from 'node:module'
import type { AddressInfo } from 'node:net'
import { buffer } from 'node:stream/consumers'
import { expect, it } from 'vitest'
import { openFiles } from '../../scripts/sources/files.ts'
import { until } from '../../src/process/wait.ts'
import { openSourceStack } from '../support/source-stack.ts'

interface Span {
  name: string
  traceId: string
  spanId: string
  parentSpanId: string
  attributes: { key: string; value: { stringValue?: string } }[]
}
interface Sent {
  resourceSpans: { resource: Pick<Span, 'attributes'>; scopeSpans: { spans: Span[] }[] }[]
}

const { opentelemetry } = createRequire(import.meta.resolve('@opentelemetry/exporter-trace-otlp-proto'))(
  '@opentelemetry/otlp-transformer/build/src/generated/root.js',
)
const { ExportTraceServiceRequest: Request } = opentelemetry.proto.collector.trace.v1
const read = (bytes: Buffer): Sent => Request.toObject(Request.decode(bytes), { bytes: String })

async function startCollector() {
  const received: { path: string; sent: Sent }[] = []
  const server = createServer(async (request, response) => {
    received.push({ path: request.url ?? '', sent: read(await buffer(request)) })
    response.end()
  }).listen(0, '127.0.0.1')
  await once(server, 'listening')
  return { received, url: `http://127.0.0.1:${(server.address() as AddressInfo).port}`, close: () => server.close() }
}

it('a backup is one trace: its run with every step below it, and what it was of', async () => {
  const collector = await startCollector()
  const traced = { OTEL_EXPORTER_OTLP_ENDPOINT: collector.url, OTEL_BSP_SCHEDULE_DELAY: '200', OTEL_SERVICE_NAME: 'backups' }
  const stack = await openSourceStack({ settings: async (dir) => ({ ...(await openFiles(dir)), env: traced }) })
  try {
    await stack.run('backup', { source: 'settings' })
    const all = () => collector.received.flatMap(({ sent }) => sent.resourceSpans)
    const spans = () => all().flatMap(({ scopeSpans }) => scopeSpans.flatMap((one) => one.spans))
    const find = (name: string) => spans().find((span) => span.name === name)
    await until(async () => find('RunWorkflow:backup') !== undefined, { timeoutMs: 60_000, everyMs: 200, what: 'the trace' })

    const run = find('RunWorkflow:backup')
    const start = find('StartActivity:dump')
    expect(start).toMatchObject({ traceId: run?.traceId, parentSpanId: run?.spanId })
    expect(find('RunActivity:dump')).toMatchObject({ traceId: run?.traceId, parentSpanId: start?.spanId })
    expect(run?.attributes.map(({ key }) => key).sort()).toEqual(['runId', 'workflowId', 'workflowType'])
    expect(all()[0]?.resource.attributes).toContainEqual({ key: 'service.name', value: { stringValue: 'backups' } })
    expect(collector.received[0]?.path).toBe('/v1/traces')
    expect(spans().filter(({ attributes }) => attributes.some(({ value }) => value.stringValue === 'resourceLock'))).toEqual([])
  } finally {
    await stack.close()
    collector.close()
  }
})
