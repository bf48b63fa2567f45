/**
 * Tests file sources with a real worker that exports traces: an emptied folder, omitted files, and the trace of a
 * backup.
 */
import { once } from 'node:events'
import { mkdtemp, readdir, readFile, rm, writeFile } from 'node:fs/promises'
import { createServer } from 'node:http'
import { createRequire } from 'node:module'
import type { AddressInfo } from 'node:net'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { buffer } from 'node:stream/consumers'
import { Client as Agent, StreamableHTTPClientTransport } from '@modelcontextprotocol/client'
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import { parse, stringify } from 'yaml'
import { openFiles } from '../../scripts/sources/files.ts'
import type { OpenSample } from '../../scripts/sources/sample.ts'
import { createToken } from '../../src/web/tokens.ts'
import { loadConfig } from '../../src/config/load.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { startWebServer } from '../../src/web/listen.ts'
import { openServices } from '../../workers/services.ts'
import { holdfast } from '../support/cli.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'
import { failureOf } from '../support/workflows/stage.ts'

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

const openFolder: OpenSample = async (dir) => {
  const sample = await openFiles(dir)
  return { ...sample, config: { ...sample.config, verify: {}, retention: { keepLast: 1 } } }
}

let collector: Awaited<ReturnType<typeof startCollector>>
let stack: SourceStack
beforeAll(async () => {
  collector = await startCollector()
  // Without a prebuilt bundle, the worker bundles its workflows at startup, as in production.
  const env = {
    HOLDFAST_WORKFLOW_BUNDLE: '',
    OTEL_EXPORTER_OTLP_ENDPOINT: collector.url,
    OTEL_BSP_SCHEDULE_DELAY: '200',
    OTEL_SERVICE_NAME: 'backups',
  }
  stack = await openSourceStack({
    folder: openFolder,
    docs: openFiles,
    settings: async (dir) => ({ ...(await openFiles(dir)), env }),
  })
})
afterAll(async () => {
  await stack?.close()
  collector?.close()
})

const cli = (...args: string[]) => holdfast(['--config', stack.configFile, ...args])

/** Writes a configuration with one of the sources, so that the others do not affect a command. Returns its path. */
async function configOf(source: string): Promise<string> {
  const config = parse(await readFile(stack.configFile, 'utf8'))
  const file = stack.configFile.replace(/\.yaml$/, `-${source}.yaml`)
  await writeFile(file, stringify({ ...config, sources: { [source]: config.sources[source] } }))
  return file
}

it('the last backup before a folder was emptied is held and reported until accept shrink is run', async () => {
  const { id: full } = await stack.run('backup', { source: 'folder', verify: 'full' })
  await stack.samples['folder']?.destroy()
  const { id: empty } = await stack.run('backup', { source: 'folder', verify: 'full', description: 'by hand' })
  const command = `holdfast accept shrink folder --point ${full}`

  const backup = await cli('backup', 'folder', '--verify', 'full')
  expect(backup).toMatchObject({ code: 3, stdout: expect.stringContaining(command) })
  expect(backup.stdout).toContain('from 6 to 0 files')
  expect(backup.stdout).toContain(`Pruned ${empty}`)
  expect(await holdfast(['--config', await configOf('folder'), 'status'])).toMatchObject({
    code: 3,
    stdout: expect.stringContaining(command),
  })

  expect(await cli('accept', 'shrink', 'folder', '--point', full, '--reason', 'moved')).toMatchObject({ code: 0 })
  const { pruned, warnings } = await stack.run('backup', { source: 'folder', verify: 'full' })
  expect(warnings.map(({ id }) => id)).not.toContain('source-shrank')
  expect(pruned?.[0]?.recoveryPoints.map(({ id }) => id)).toContain(full)
})

it('backup, show, the restore confirmation, the web UI, the API and MCP all name omitted files', {
  timeout: 300_000,
}, async () => {
  for (const name of ['pitch.key', 'draft.tmp'])
    await writeFile(join(String(stack.samples['docs']?.config['root']), name), 'slides')
  const named = expect.stringMatching(/pitch\.key.*draft\.tmp/s)

  const backup = await cli('backup', 'docs')
  expect(backup).toMatchObject({ code: 3, stdout: named })
  const id = /Recovery point (\S+):/.exec(backup.stdout)?.[1] ?? ''
  const [shown, preview] = await Promise.all([
    cli('point', 'show', 'docs', id),
    cli('restore', 'docs', id, '--in-place'),
  ])
  expect(shown.stdout).toEqual(named)
  expect(preview).toMatchObject({ code: 9, stdout: named })

  const config = await loadConfig(await configOf('docs'))
  const headers = {
    authorization: `Bearer ${await createToken(config.access.tokensFile, { name: 'vi', role: 'viewer' })}`,
  }
  const page = await startWebServer({ services: openServices(config), config, port: 0 })
  onTestFinished(() => page.stop())
  for (const path of ['/sources/docs', `/api/v1/admin/backups/docs/${id}`])
    expect(await (await fetch(`${page.url}${path}`, { headers })).text(), path).toEqual(named)
  const agent = new Agent({ name: 'test', version: '1' })
  await agent.connect(new StreamableHTTPClientTransport(new URL(`${page.url}/mcp`), { requestInit: { headers } }))
  onTestFinished(() => agent.close())
  expect(JSON.stringify(await agent.callTool({ name: 'backup.list', arguments: {} }))).toEqual(named)
})

it('the worker refuses a Temporal client that restores into a folder outside access.restoreDirs', async () => {
  const outside = await mkdtemp(join(tmpdir(), 'holdfast-outside-'))
  onTestFinished(() => rm(outside, { recursive: true, force: true }))
  const { id: recoveryPoint } = await stack.run('backup', { source: 'settings' })
  const restore = (into: string) =>
    stack.run('restore', { source: 'settings', recoveryPoint, requestedBy: 'ana', into })
  expect(await failureOf(restore(join(outside, 'new')))).toMatchObject({ code: 'PERMISSION_DENIED' })
  expect(await readdir(outside)).toEqual([])
  const inside = join(dirname(stack.configFile), 'new')
  await restore(inside)
  expect(await readdir(inside)).not.toEqual([])
})

it('a backup exports one trace, with activity spans nested below the workflow span', async () => {
  const workflowId = 'traced'
  await stack.client.workflow.execute('backup', { taskQueue: 'holdfast', workflowId, args: [{ source: 'settings' }] })
  const all = () => collector.received.flatMap(({ sent }) => sent.resourceSpans)
  const spans = () => all().flatMap(({ scopeSpans }) => scopeSpans.flatMap((one) => one.spans))
  const hasValue = ({ attributes }: Span, wanted: string) =>
    attributes.some(({ value }) => value.stringValue === wanted)
  const waitForSpan = (name: string, matches: (span: Span) => boolean) =>
    until(() => spans().find((span) => span.name === name && matches(span)), {
      timeoutMs: 60_000,
      everyMs: 200,
      label: `the span ${name}`,
    })

  const run = await waitForSpan('RunWorkflow:backup', (span) => hasValue(span, workflowId))
  const inTrace = ({ traceId }: Span) => traceId === run.traceId
  const start = await waitForSpan('StartActivity:dump', inTrace)
  expect(start.parentSpanId).toBe(run.spanId)
  expect((await waitForSpan('RunActivity:dump', inTrace)).parentSpanId).toBe(start.spanId)
  expect(run.attributes.map(({ key }) => key).sort()).toEqual(['runId', 'workflowId', 'workflowType'])
  expect(all()[0]?.resource.attributes).toContainEqual({ key: 'service.name', value: { stringValue: 'backups' } })
  expect(collector.received[0]?.path).toBe('/v1/traces')
  expect(spans().filter((span) => hasValue(span, 'resourceLock'))).toEqual([])
})
