import { readdirSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { bundleWorkflowCode, DefaultLogger, type ReplayResult, Runtime, Worker } from '@temporalio/worker'
import { DeterminismViolationError } from '@temporalio/workflow'
import { beforeAll, describe, expect, test } from 'vitest'
import * as workflows from '../../workflows/index.ts'
import { listActivities, type History, readHistory } from '../support/crash/history.ts'
import { workflowCode } from '../support/workflows/bundle.ts'
import { FROZEN_VERSIONS, getFrozenDir } from '../frozen/frozen.ts'

Runtime.install({ logger: new DefaultLogger('ERROR'), telemetryOptions: { logging: { filter: 'ERROR', forward: {} } } })

const HISTORIES = join(import.meta.dirname, 'histories')
const NAMES = readdirSync(HISTORIES)
  .filter((file) => file.endsWith('.json'))
  .map((file) => file.slice(0, -'.json'.length))
  .sort()
const read = (name: string) => readHistory(join(HISTORIES, `${name}.json`))
const typeOf = (history: History): string => {
  const first = history.events?.[0] as
    | { workflowExecutionStartedEventAttributes?: { workflowType?: { name?: string } } }
    | undefined
  return first?.workflowExecutionStartedEventAttributes?.workflowType?.name ?? ''
}
let today: { code: string }
beforeAll(async () => {
  today = { code: await workflowCode() }
})

test('every workflow type has a recorded history', () => {
  // The default export handles unknown workflow types, and ends in its first workflow task.
  const types = Object.keys(workflows).filter((type) => type !== 'default')
  expect([...new Set(NAMES.map((name) => typeOf(read(name))))].sort()).toEqual(types.sort())
})

describe('recorded histories replay on the current workflows (to record again: node test/replay/record.ts)', () => {
  const results = new Map<string, ReplayResult>()
  beforeAll(async () => {
    // One worker replays all histories, because creating a worker costs more than a replay.
    const histories = NAMES.map((name) => ({ workflowId: name, history: read(name) }))
    for await (const result of Worker.runReplayHistories({ workflowBundle: today }, histories))
      results.set(result.workflowId, result)
  })

  test.each(NAMES)('%s', (name) => {
    expect(results.has(name)).toBe(true)
    expect(results.get(name)?.error).toBeUndefined()
  })
})

describe.each(FROZEN_VERSIONS)('the frozen histories of %s', (version) => {
  test('replay on the current workflows (do not record them again: use patched(), as docs/releasing.md explains)', async () => {
    const dir = join(getFrozenDir(version), 'histories')
    const histories = readdirSync(dir).map((file) => ({
      workflowId: file.replace('.json', ''),
      history: readHistory(join(dir, file)),
    }))
    const results = await Array.fromAsync(Worker.runReplayHistories({ workflowBundle: today }, histories))
    expect(results.length).toBeGreaterThan(60)
    expect(
      results.filter(({ error }) => error).map(({ workflowId, error }) => `${workflowId}: ${error?.message}`),
    ).toEqual([])
  })
})

test('replay detects a nondeterministic workflow change', async () => {
  const workflowsPath = fileURLToPath(new URL('changed/index.ts', import.meta.url))
  const changed = await bundleWorkflowCode({ workflowsPath, logger: new DefaultLogger('ERROR') })
  const replayed = Worker.runReplayHistory({ workflowBundle: changed }, read('backup'), 'backup')
  await expect(replayed).rejects.toBeInstanceOf(DeterminismViolationError)
})

describe('a backup of 200 tables', () => {
  test('has a history of at most 150 events and the expected activities', () => {
    expect(read('backup').events?.length).toBeLessThanOrEqual(150)
    expect(listActivities(read('backup')).map(({ type }) => type)).toEqual([
      'acquireLock',
      'resolveSource',
      'reserveId',
      'preflight',
      'dump',
      'publish',
      'writeAuditRecord',
    ])
  })

  test('returns only the number of objects in activity results, not their names', () => {
    expect(resultsOf('backup')).toContainEqual(expect.objectContaining({ fileCount: 200 }))
    const text = JSON.stringify(resultsOf('backup'))
    expect(text).not.toContain('table_0')
  })
})

test('recorded histories contain no identity of the recording machine', () => {
  for (const name of NAMES) {
    const identities = [...readFileSync(join(HISTORIES, `${name}.json`), 'utf8').matchAll(/"identity":"([^"]*)"/g)].map(
      (match) => match[1],
    )
    expect(identities, name).not.toEqual([])
    expect(
      [...new Set(identities)].filter(
        (identity) => !/^(1@worker|history-service|temporal-scheduler-default-[\w-]+)$/.test(identity ?? ''),
      ),
      name,
    ).toEqual([])
  }
})

/** Returns the decoded activity results of a recorded history. */
function resultsOf(name: string): unknown[] {
  type Completed = { activityTaskCompletedEventAttributes?: { result?: { payloads?: { data?: string }[] } } }
  return (read(name).events as Completed[]).flatMap((event) =>
    (event.activityTaskCompletedEventAttributes?.result?.payloads ?? []).flatMap(({ data }) =>
      data ? [JSON.parse(Buffer.from(data, 'base64').toString()) as unknown] : [],
    ),
  )
}
