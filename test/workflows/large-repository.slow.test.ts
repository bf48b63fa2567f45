/**
 * Retention and replication of large repositories, with the real workflows and activities. No payload may grow with the
 * repository.
 */
import { mkdirSync, writeFileSync } from 'node:fs'
import { dirname } from 'node:path'
import { afterAll, beforeAll, expect, onTestFinished, test } from 'vitest'
import { formatRetentionReport } from '../../src/cli/commands/prune.ts'
import type { RetentionReport } from '../../src/contract/results.ts'
import { formatPointId } from '../../src/core/points/ids.ts'
import { manifestSchema } from '../../src/core/records/schemas.ts'
import { manifestKey } from '../../src/repository/catalog/layout.ts'
import { signRecord } from '../../src/repository/catalog/signed-records.ts'
import { inActivity } from '../support/activity.ts'
import { manifestOf, putArtifact, signer, verifier } from '../support/catalog.ts'
import { createMemoryStore } from '../support/memory-store.ts'
import { type CopiedSource, copiedSource, type Repository } from '../support/workflows/replicas.ts'
import { type Fakes, openStage, type Stage } from '../support/workflows/stage.ts'

const HOUR_MS = 3_600_000
/** Temporal warns about payloads from this size, and refuses those of 2 MB. */
const MAX_PAYLOAD_BYTES = 256 * 1024

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(() => stage?.close())

/**
 * Writes hourly recovery points, oldest first, and returns their IDs. Each depends on all earlier ones of its chain.
 *
 * @param locate - Returns the repositories that get the recovery point of an age, in hours.
 */
async function addPoints(
  source: CopiedSource,
  count: number,
  chainLength: number,
  locate: (age: number) => Repository[] = () => ['hot'],
) {
  const now = Date.now() - HOUR_MS / 2
  const ids = Array.from({ length: count }, (_, at) =>
    formatPointId(new Date(now - (count - 1 - at) * HOUR_MS), 'scheduled'),
  )
  const store = createMemoryStore()
  for (const [at, id] of ids.entries()) {
    const body = Buffer.from(id)
    const artifact = {
      ...(await putArtifact(store, 'orders', id, 'files', body)),
      compression: 'none',
      encryption: 'none',
    } as const
    const manifest = manifestOf('orders', id, [artifact], {
      driver: 'files',
      parents: ids.slice(at - (at % chainLength), at),
    })
    const files = {
      [artifact.key]: body,
      [manifestKey('orders', id)]: signRecord({ store, signer, verifier }, manifestSchema, manifest).bytes,
    }
    for (const repository of locate(count - 1 - at))
      for (const [key, bytes] of Object.entries(files)) {
        mkdirSync(dirname(source.pathOf(repository, key)), { recursive: true })
        writeFileSync(source.pathOf(repository, key), bytes)
      }
  }
  return ids
}

async function openSource(...lines: string[]): Promise<CopiedSource> {
  const source = await copiedSource(...lines)
  onTestFinished(source.close)
  return source
}

let runCount = 0
/**
 * Runs a workflow. Returns its result, and the IDs that its audit records name as deleted. Fails if any payload is
 * large.
 */
async function runWorkflow({ fakes }: CopiedSource, type: string, input: object = {}) {
  const audited: string[] = []
  let largest = 0
  const measure = <T>(payload: T): T => {
    largest = Math.max(largest, JSON.stringify(payload ?? null).length)
    return payload
  }
  const writeAuditRecord = async ({ report }: { report: Partial<RetentionReport> }) =>
    void audited.push(...(report.delete ?? []).map(({ id }) => id))
  const measured = Object.entries({ ...fakes, writeAuditRecord } as Fakes).map(([name, activity]) => [
    name,
    async (request: unknown) => measure(await activity(measure(request))),
  ])
  const options = { taskQueue: 'holdfast', workflowId: `${type}-${++runCount}`, args: [{ source: 'orders', ...input }] }
  const result = measure(
    await stage.play(Object.fromEntries(measured), () => stage.client.workflow.execute(type, options)),
  )
  expect(largest).toBeLessThan(MAX_PAYLOAD_BYTES)
  return { result, audited }
}

test('plans a month of hourly incremental backups with a weekly full backup', async () => {
  const source = await openSource('retention: { keepWithin: 30d }')
  const ids = await addPoints(source, 704, 168)
  const [report] = (await runWorkflow(source, 'retention')).result
  expect(report).toMatchObject({ delete: [], unlisted: { keep: 604 } })
  expect(report.keep[2]).toMatchObject({
    id: ids.at(-3),
    reasons: ['within 30d', 'last 7 by default', `needed by ${ids.at(-1)} and 1 more`],
  })
})

test('replicates and prunes 20,000 recovery points, and records each deletion', { timeout: 1_200_000 }, async () => {
  const source = await openSource(
    'replicas: [dr, offsite]',
    'retention: { keepWithin: 700d, repositories: { dr: { keepWithin: 780d } } }',
  )
  const ids = await addPoints(source, 20_000, 8, (age) => (age < 2 ? ['hot'] : ['hot', 'dr']))

  // The replicas were written without verifications. A run catches up on 500 of those, which would take most of this
  // test's time.
  const planReplication = async (request: unknown) => {
    const plan = (await source.fakes['planReplication']?.(request)) as object
    expect(plan).toMatchObject({ unverified: { length: 500 } })
    return { ...plan, unverified: [] }
  }
  const replication = (
    await runWorkflow({ ...source, fakes: { ...source.fakes, planReplication } }, 'replicate', { to: 'dr' })
  ).result
  const replica = {
    replicated: ids.slice(-2),
    verified: 2,
    pruned: [{ recoveryPoints: { length: 100 }, unlisted: 1180 }],
  }
  expect(replication).toMatchObject({ outcome: 'success', replicas: [replica] })
  expect(await source.idsIn('dr')).toEqual(ids.slice(1280))

  // An empty replica is filled by several runs.
  const plan = await inActivity(
    () => source.fakes['planReplication']?.({ source: 'orders', to: 'offsite' }) as Promise<object>,
  )
  expect(plan).toMatchObject({ points: { length: 500 }, remaining: 16_300 })

  const [planned] = (await runWorkflow(source, 'retention', { dryRun: true })).result
  const lines = formatRetentionReport(planned, true)
  expect([lines[0], lines.at(-1)]).toEqual([
    'orders: 16800 kept, 3200 would be deleted',
    '  delete and 3100 older ones',
  ])

  const { result, audited } = await runWorkflow(source, 'retention')
  expect(formatRetentionReport(result[0], false)[0]).toBe('orders: 16800 kept, 3200 deleted')
  expect(await source.idsIn('hot')).toEqual(ids.slice(3200))
  expect(audited).toEqual(ids.slice(0, 3200).reverse())
})
