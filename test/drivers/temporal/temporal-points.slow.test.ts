import { mkdir, mkdtemp, readFile, rm, symlink, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join, resolve } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { parse } from 'yaml'
import { NAMESPACE, workflowsPath } from '../../../scripts/sources/temporal.ts'
import { canonicalBytes } from '../../../src/repository/catalog/signing.ts'
import { sourceSchema } from '../../../src/config/schema.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { RestoredInstance, UserDefinedCheck } from '../../../src/driver-kit/job.ts'
import { readBundle } from '../../../src/drivers/temporal/bundles.ts'
import { SELECTABLE_PARTS } from '../../../src/drivers/temporal/restore.ts'
import { run } from '../../../src/util/process/run.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { History } from '../../../src/drivers/temporal/source-namespace.ts'
import { contextFor, failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import { openTemporalBench, type TemporalBench } from '../../support/temporal.ts'

let bench: TemporalBench
/** A full recovery point of the unmodified sample. */
let first: Manifest
beforeAll(async () => {
  bench = await openTemporalBench()
  first = await bench.take()
})
afterAll(() => bench?.close())

const restoreAndVerify = async (manifest: Manifest) => {
  const dir = join(bench.scratch, 'verification')
  const driver = bench.driver()
  const { target } = await driver.restore(contextFor(), manifest, bench.source, { dir })
  return driver
    .verify(contextFor(), manifest, target, { depth: 'full', checks: [] })
    .finally(() => driver.destroy({ dir }))
}
const order = async (workflowId: string): Promise<void> => {
  const { client } = bench.sample
  await bench.sample.runWithWorker(() => client.workflow.execute('order', { workflowId, taskQueue: 'shop', args: [1] }))
  const closed = async () => {
    const query = `WorkflowId = "${workflowId}" AND ExecutionStatus = "Completed"`
    return String((await client.workflowService.countWorkflowExecutions({ namespace: NAMESPACE, query })).count) === '1'
  }
  await until(closed, { timeoutMs: 90_000, everyMs: 250, label: 'the run to be listed' })
}
const uploadedParts = ({ id, artifacts }: Manifest) =>
  artifacts.filter(({ key }) => key.includes(`/${id}/`)).map(({ part }) => part)
/** Serializes canonically, because the API returns map entries in arbitrary order. */
const events = (history: object): string => canonicalBytes(JSON.parse(JSON.stringify(history))).toString('utf8')
const allOf = async <T>(items: AsyncIterable<T>): Promise<T[]> => {
  const all: T[] = []
  for await (const item of items) all.push(item)
  return all
}
const runIds = (lines: { runId: string }[]) => lines.map(({ runId }) => runId).sort()

describe('a Temporal recovery point', () => {
  it('contains every run once, with its status, and separates open from closed runs', async () => {
    const manifest = await bench.take(undefined, {}, { histories: 7, bytes: 1_000_000 })
    await bench.withHistories(manifest, async ({ lines }) => {
      const kinds = Object.groupBy(
        lines,
        ({ part, status }) => `${part.startsWith('open/') ? 'open' : 'closed'} ${status}`,
      )
      const counts = Object.fromEntries(Object.entries(kinds).map(([kind, of]) => [kind, of?.length]))
      expect(counts).toEqual({
        'open Running': 4,
        'closed Completed': 21,
        'closed Failed': 3,
        'closed ContinuedAsNew': 3,
        'closed Terminated': 1,
      })
      expect(new Set(runIds(lines)).size).toBe(lines.length)
      expect(Math.max(...Object.values(Object.groupBy(lines, ({ part }) => part)).map((of) => of?.length ?? 0))).toBe(7)
    })
    expect(manifest.inventory?.['open runs']).toMatchObject({ histories: 4, Running: 4 })
    expect(manifest.inventory?.['closed runs']).toMatchObject({ histories: 28, Failed: 3 })
  })

  it('contains each history exactly as the server returns it', async () => {
    const { client } = bench.sample
    await bench.withHistories(first, async ({ dir, lines }) => {
      for (const { part, workflowId, runId } of lines.filter((line) =>
        /^(refund-1|countdown|anna\/reminder)$/.test(line.workflowId),
      )) {
        const at = lines.filter((line) => line.part === part).findIndex((line) => line.runId === runId)
        const bundle = await allOf(readBundle(join(dir, 'histories', part)))
        const server = await client.workflow.getHandle(workflowId, runId).fetchHistory()
        expect(events(History.decode(bundle[at] ?? Buffer.alloc(0)))).toBe(events(server))
      }
    })
  })

  it('includes a run that closes during the backup, and passes verification', async () => {
    const { client } = bench.sample
    const handle = await client.workflow.start('reminder', {
      workflowId: 'ends-meanwhile',
      taskQueue: 'shop',
      args: ['x'],
    })
    const listed = () => client.workflow.count('WorkflowId = "ends-meanwhile"')
    await until(async () => (await listed()).count === 1, {
      timeoutMs: 90_000,
      everyMs: 250,
      label: 'the run to be listed',
    })
    let ended: Promise<unknown> | undefined
    const context = contextFor(({ phase }) => {
      if (phase === 'open runs') ended ??= handle.terminate('meanwhile')
      return false
    })
    const manifest = await takePoint(bench.driver(), bench.repository, nextRequest(), context)
    await ended
    const found = await bench.withHistories(manifest, async ({ lines }) =>
      lines.filter(({ runId }) => runId === handle.firstExecutionRunId),
    )
    expect(found.length).toBeGreaterThan(0)
    expect(failures(await restoreAndVerify(manifest))).toEqual([])
  })

  it('omits open runs if histories.open is false', async () => {
    const manifest = await bench.take(undefined, { histories: { open: false, closed: true } })
    expect(Object.keys(manifest.inventory ?? {})).not.toContain('open runs')
    expect(manifest.artifacts.filter(({ part }) => part.startsWith('open/'))).toEqual([])
    expect(failures(await restoreAndVerify(manifest))).toEqual([])
  })
})

describe('an incremental Temporal backup', () => {
  it('reuses the bundles of its base and adds the runs that closed since', async () => {
    const full = first
    await order('later-1')
    const next = await bench.take(full)
    const closed = full.artifacts.filter(({ part }) => part.startsWith('closed/'))
    expect(closed.length).toBeGreaterThan(0)
    for (const artifact of closed) expect(next.artifacts).toContainEqual(artifact)
    expect(uploadedParts(next).filter((part) => part.startsWith('closed/'))).toEqual([
      'closed/000002.histories',
      'closed/000002.index.ndjson',
    ])
    expect(next.storedBytes).toBeLessThan(full.storedBytes)
    await order('later-2')
    const last = await bench.take(next)
    const everything = await bench.take()
    const [a, b] = [
      await bench.withHistories(last, async ({ lines }) => lines),
      await bench.withHistories(everything, async ({ lines }) => lines),
    ]
    expect(runIds(a)).toEqual(runIds(b))
    expect(a.map(({ workflowId }) => workflowId)).toEqual(expect.arrayContaining(['later-1', 'later-2']))
    expect(failures(await restoreAndVerify(last))).toEqual([])
  })

  it('stores runs again that closed within the settle time, because visibility lags', async () => {
    const settle = { visibilityDelay: '1h' }
    const full = await bench.take(undefined, settle)
    expect(full.artifacts.filter(({ part }) => part.startsWith('closed/'))).toEqual([])
    const next = await bench.take(full, settle)
    expect(uploadedParts(next).sort()).toEqual(next.artifacts.map(({ part }) => part).sort())
    expect(await bench.withHistories(next, async ({ lines }) => runIds(lines))).toEqual(
      await bench.withHistories(full, async ({ lines }) => runIds(lines)),
    )
  })

  it('keeps runs that were deleted from the namespace since its base', async () => {
    const full = first
    const { workflowService } = bench.sample.client
    const gone = async () =>
      String(
        (await workflowService.countWorkflowExecutions({ namespace: NAMESPACE, query: 'WorkflowId = "order-3"' }))
          .count,
      ) === '0'
    await workflowService.deleteWorkflowExecution({
      namespace: NAMESPACE,
      workflowExecution: { workflowId: 'order-3' },
    })
    await until(gone, { timeoutMs: 120_000, everyMs: 250, label: 'the run to be gone' })
    const holds = (manifest: Manifest) =>
      bench.withHistories(manifest, async ({ lines }) => lines.some(({ workflowId }) => workflowId === 'order-3'))
    expect(await holds(await bench.take(full))).toBe(true)
    expect(await holds(await bench.take())).toBe(false)
  })
})

describe('replay during verification', () => {
  const code = () => join(bench.scratch, 'code')
  const changed = async (change: (text: string) => string): Promise<string> => {
    await rm(code(), { recursive: true, force: true })
    await mkdir(code())
    await symlink(resolve('node_modules'), join(code(), 'node_modules'))
    await writeFile(join(code(), 'package.json'), '{"type":"module"}')
    const file = join(code(), 'workflows.ts')
    await writeFile(file, change(await readFile(workflowsPath, 'utf8')))
    return file
  }
  let target: RestoredInstance
  beforeAll(async () => {
    const dir = join(bench.scratch, 'replay')
    const restored = await bench.driver().restore(contextFor(), first, bench.source, { dir })
    target = restored.target
    expect(restored.notes).toEqual([
      `4 runs were open at the time of the backup, and are not restarted. Their histories are in ${dir}/histories/open`,
    ])
    return () => bench.driver().destroy({ dir })
  })
  const verify = (checks: UserDefinedCheck[]) =>
    bench.driver().verify(contextFor(), first, target, { depth: 'full', checks })
  const ask = async (path: string, more: object = {}) =>
    (await verify([{ name: 'replay', replay: { workflowsPath: path, ...more } }])).find(({ name }) => name === 'replay')

  it('reports that only the structure was checked if no check names workflow code', async () => {
    expect((await verify([])).find(({ name }) => name === 'replayability')?.actual).toMatch(/only their structure/)
  })

  it('passes with the workflow code that produced the histories', async () => {
    const file = await changed((text) => `${text}\n// a comment\n`)
    expect(await ask(file, { sample: 12 })).toMatchObject({
      ok: true,
      expected: expect.stringMatching(/^12 histories/),
    })
  })

  it('fails with the run and the nondeterminism error if the workflow code changed', async () => {
    const file = await changed((text) =>
      text
        .replace("await sleep('365 days')", "await sleep('1 day'); await condition(() => false, '2 days')")
        .replace('executeChild(reminder', "sleep('1s'); await executeChild(reminder"),
    )
    const found = await ask(file)
    expect(found).toMatchObject({
      ok: false,
      actual: expect.stringMatching(/subscription subscription-(anna|boris)\/[0-9a-f-]+: .*[Nn]ondetermin/),
    })
  })
})

const readme = await readFile('docs/drivers/temporal.md', 'utf8')
const block = (language: string) => new RegExp(`\`\`\`${language}\n([^]*?)\`\`\``).exec(readme)?.[1] ?? ''

describe('the Temporal README', () => {
  let dir: string
  beforeAll(async () => {
    dir = await mkdtemp(join(tmpdir(), 'holdfast-temporal-readme-'))
  })
  afterAll(async () => {
    if (dir) await rm(dir, { recursive: true, force: true })
  })

  it('shows a valid configuration', () => {
    const { sources } = parse(block('yaml')) as { sources: Record<string, unknown> }
    expect(sourceSchema.parse(sources['workflows'])).toMatchObject({
      driver: 'temporal',
      namespace: 'shop',
      visibilityDelay: '1m',
    })
  })

  it('names every part that can be selected for a restore', () => {
    for (const choice of SELECTABLE_PARTS) expect(readme).toContain(`\`${choice}\``)
  })

  it('has scripts that decode a history with only age, zstd, node and the public protobuf messages', async () => {
    for (const part of ['closed/000001.histories', 'closed/000001.index.ndjson']) {
      const key = first.artifacts.find((artifact) => artifact.part === part)?.key ?? ''
      const chunks: Buffer[] = []
      for await (const chunk of await bench.repository.store.get(key)) chunks.push(Buffer.from(chunk as Buffer))
      await writeFile(join(dir, `${part.slice('closed/'.length)}.zst.age`), Buffer.concat(chunks))
    }
    await writeFile(join(dir, 'identity.txt'), await readFile(bench.repository.identity.file))
    await writeFile(join(dir, 'show.mjs'), block('js'))
    await symlink(resolve('node_modules'), join(dir, 'node_modules'))
    const unpack = block('sh').replace(/^node .*$/m, '')
    const { stdout } = await run({ program: 'sh', args: ['-e', '-c', unpack], cwd: dir })
    const found = /^\s*(\d+)\s+(\{.*"workflowId":"order-7".*)$/m.exec(stdout)
    const line = JSON.parse(found?.[2] ?? '{}') as { events: number; runId: string }
    const shown = await run({ program: process.execPath, args: ['show.mjs', 'bundle', found?.[1] ?? ''], cwd: dir })
    const events = shown.stdout.trimEnd().split('\n')
    expect(events).toHaveLength(line.events)
    expect(events[0]).toContain(line.runId)
    expect(events.at(-1)).toContain('EVENT_TYPE_WORKFLOW_EXECUTION_COMPLETED')
  })
})
