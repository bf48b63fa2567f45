import type { WorkflowHandle } from '@temporalio/client'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { viewQuery } from '../../src/contract/updates-and-signals.ts'
import type { Config } from '../../src/config/schema.ts'
import { createFirstBackupQueue } from '../../src/temporal/first-backups.ts'
import {
  createGate,
  awaitFailureDetails,
  nonRetryableFailure,
  POINT,
  sourceFakes,
} from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(async () => stage?.close())

let count = 0
const start = (input: object): Promise<WorkflowHandle> =>
  stage.client.workflow.start('backup', {
    taskQueue: 'holdfast',
    workflowId: `backup-${++count}`,
    args: [{ source: 'orders', ...input }],
  })
const outcomeOf = async (run: WorkflowHandle) =>
  (await run.describe()).typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome)
const steps = () => stage.ran.filter((name) => !['acquireLock', 'isRunOpen', 'resolveSource'].includes(name))

test('publishes the recovery point after the dump, and writes an audit record last', async () => {
  await stage.play(sourceFakes(), async () => {
    const run = await start({})
    expect(await run.result()).toMatchObject({
      outcome: 'success',
      source: 'orders',
      id: POINT,
      driver: 'postgres-logical',
      kind: 'manual',
      sizeBytes: 1000,
      storedBytes: 400,
      warnings: [],
    })
    expect(steps()).toEqual([
      'reserveId',
      'preflight',
      'dump',
      'publish',
      'wakeWaitingRuns',
      'planRetention',
      'writeAuditRecord',
    ])
    expect(await outcomeOf(run)).toBe('success')
    expect((await run.describe()).memo?.['steps']).toEqual((await run.query(viewQuery)).steps)
  })
})

test('starts no retention run if nothing is due, unless a verification may have changed the plan', async () => {
  await stage.play(sourceFakes({ publish: async () => ({ id: POINT, isRetentionDue: false }) }), async () => {
    await (await start({})).result()
    expect(steps()).toEqual(['reserveId', 'preflight', 'dump', 'publish', 'wakeWaitingRuns', 'writeAuditRecord'])
    await (await start({ verify: 'full' })).result()
    expect(steps()).toContain('planRetention')
  })
})

test('reports the warnings and notes of the preflight, and passes its versions to the dump', async () => {
  const preflight = async () => ({
    versions: { server: '17' },
    warnings: [{ id: 'check-failed', message: 'collations: changed' }],
    notes: ['data_checksums: off'],
  })
  const inputs: unknown[] = []
  const dump = async (input: unknown) => {
    inputs.push(input)
    return { attempt: 1, digest: 'd', sizeBytes: 1, storedBytes: 1, fileCount: 1, warnings: [] }
  }
  await stage.play(sourceFakes({ preflight, dump }), async () => {
    const result = await (await start({})).result()
    expect(result).toMatchObject({
      outcome: 'degraded',
      warnings: [{ id: 'check-failed', message: 'collations: changed' }],
      notes: ['data_checksums: off'],
    })
    expect(inputs).toMatchObject([{ versions: { server: '17' } }])
  })
})

test('cancellation stops the dump before discarding its data, and the run ends as cancelled', async () => {
  const gate = createGate()
  const seen: string[] = []
  const fakes = sourceFakes({
    dump: gate.wait(sourceFakes()['dump'] as never),
    discard: async () => void seen.push(`discard, ${gate.waiting} dumps at work, ${gate.cancelled} stopped`),
  })
  await stage.play(fakes, async () => {
    const run = await start({})
    await gate.reached()
    await run.cancel()
    expect((await awaitFailureDetails(run.result())).code).toBe('CancelledFailure')
    expect((await run.describe()).status.name).toBe('CANCELLED')
    expect(seen).toEqual(['discard, 0 dumps at work, 1 stopped'])
    expect(stage.ran).not.toContain('publish')
    expect(await outcomeOf(run)).toBe('aborted')
  })
})

test('keeps the recovery point and ends as degraded if verification fails', async () => {
  const broken = async ({ source, id, depth }: { source: string; id: string; depth: string }) => ({
    ok: false,
    source,
    id,
    depth,
    seconds: 1,
    checks: 3,
    passed: 2,
    failures: ['orders: expected 3 rows, found 2'],
  })
  await stage.play(sourceFakes({ verifyPoint: broken }), async () => {
    const run = await start({ verify: 'full' })
    expect(await run.result()).toMatchObject({
      outcome: 'degraded',
      id: POINT,
      verification: { ok: false, depth: 'full' },
      warnings: [{ message: expect.stringContaining('orders: expected 3 rows, found 2') }],
    })
    expect(stage.ran).not.toContain('discard')
    expect(await outcomeOf(run)).toBe('degraded')
    const verification = stage.client.workflow.getHandle(`${run.workflowId}/verification`)
    expect((await awaitFailureDetails(verification.result())).code).toBe('VERIFY_FAILED')
  })
})

test('reports a recovery point that the worker cannot check as not verified, and not as failed', async () => {
  const verifyPoint = () => Promise.reject(nonRetryableFailure('NOT_VERIFIABLE', 'SQLite is too old'))
  await stage.play(sourceFakes({ verifyPoint }), async () => {
    const result = await (await start({ verify: 'full' })).result()
    expect(result).toMatchObject({
      outcome: 'degraded',
      warnings: [{ id: 'not-checked', message: `${POINT} is stored, but not verified: SQLite is too old` }],
    })
    expect(result.verification).toBeUndefined()
  })
})

test('the message about a first backup says that it is incomplete, and what it lacks', async () => {
  const omissions = [{ cause: 'unavailable', reason: 'unreadable', count: 1, names: ['uploads'] }]
  const dump = async () => ({
    attempt: 1,
    digest: 'd'.repeat(64),
    sizeBytes: 1000,
    storedBytes: 400,
    warnings: [],
    omissions,
  })
  await stage.play(sourceFakes({ dump }), async () => {
    const messages: string[] = []
    createFirstBackupQueue({
      client: stage.client,
      getConfig: () => ({ sources: { orders: {} } }) as unknown as Config,
      hasRecoveryPoint: async () => false,
      report: (message) => messages.push(message),
      signal: new AbortController().signal,
    })()
    await expect.poll(() => messages).toHaveLength(3)
    expect(messages[1]).toMatch(/verified, but INCOMPLETE .*\n {2}warning: left out \(unreadable\): uploads/)
    expect(await stage.client.workflow.getHandle('backup/orders/first').result()).toMatchObject({ kind: 'initial' })
  })
})
