import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import type { ImportResult } from '../../src/contract/results.ts'
import { awaitFailureDetails, nonRetryableFailure, sourceFakes } from '../support/workflows/source.ts'
import { type Fakes, openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
beforeAll(async () => {
  stage = await openStage()
})
afterAll(() => stage?.close())

const old = (day: number) => ({
  origin: `digest ${day}`,
  from: `/var/backups/2025010${day}.dump`,
  kind: 'imported',
  createdAt: `2025-01-0${day}T02:00:00.000Z`,
  completedAt: `2025-01-0${day}T02:10:00.000Z`,
  description: 'imported',
  tags: ['imported'],
  sizeBytes: 1000,
  warnings: [],
})
const found = {
  backups: [old(1), old(2)],
  alreadyImported: 0,
  remaining: 0,
  skipped: [],
  skippedCount: 0,
  damagedCount: 0,
}
const captured = { attempt: 1, digest: 'd'.repeat(64), sizeBytes: 1000, storedBytes: 400, fileCount: 1, warnings: [] }

let serial = 0
async function runImport(fakes: Fakes, input: object = {}) {
  const own = sourceFakes({ findBackups: async () => found, importBackup: async () => captured, ...fakes })
  return stage.play(own, async () => {
    const args = [{ source: 'orders', from: ['/var/backups'], requestedBy: 'ana', ...input }]
    const run = await stage.client.workflow.start('importBackups', {
      taskQueue: 'holdfast',
      workflowId: `import-${++serial}`,
      args,
    })
    return (await run.result().catch(() => awaitFailureDetails(run.result()))) as ImportResult & {
      outcome: string
      code?: string
      message?: string
    }
  })
}

describe('import workflow', () => {
  it('reserves, stores, checks and publishes each backup in sequence, with its original creation time', async () => {
    const reserved: unknown[] = []
    const published: unknown[] = []
    const done = await runImport({
      reserveId: async (input) => ({ id: `point-${reserved.push(input)}` }),
      publish: async (input) => void published.push(input),
    })
    expect(done).toMatchObject({ outcome: 'success', imported: [{ id: 'point-1' }, { id: 'point-2' }] })
    expect(reserved).toMatchObject([
      { at: '2025-01-01T02:00:00.000Z', kind: 'imported' },
      { at: '2025-01-02T02:00:00.000Z' },
    ])
    expect(published).toMatchObject([
      { id: 'point-1', description: 'imported', tags: ['imported'] },
      { id: 'point-2', digest: captured.digest },
    ])
    expect(stage.ran.filter((name) => name !== 'acquireLock')).toEqual([
      'resolveSource',
      'findBackups',
      ...['reserveId', 'importBackup', 'publish'],
      ...['reserveId', 'importBackup', 'publish'],
      'writeAuditRecord',
    ])
  })

  it('a dry run lists the backups without reserving IDs', async () => {
    const done = await runImport({}, { dryRun: true })
    expect(done.imported.map(({ from, id }) => [from, id])).toEqual([
      ['/var/backups/20250101.dump', undefined],
      ['/var/backups/20250102.dump', undefined],
    ])
    expect(stage.ran).not.toContain('reserveId')
  })

  it('discards the backup that failed, and keeps those imported before it', async () => {
    const discarded: unknown[] = []
    const done = await runImport({
      reserveId: async ({ at }) => ({ id: at }),
      importBackup: async ({ id }) => {
        if (id === old(2).createdAt) throw nonRetryableFailure('INTEGRITY', 'it is not what it was')
        return captured
      },
      discard: async (input) => void discarded.push(input),
    })
    expect(done).toMatchObject({ code: 'INTEGRITY' })
    expect(discarded).toEqual([{ source: 'orders', id: old(2).createdAt }])
    expect(stage.ran.filter((name) => name === 'publish')).toHaveLength(1)
  })

  it.each([
    ['something was broken', { damagedCount: 1 }],
    ['there is more for another run', { remaining: 3 }],
  ])('is degraded if %s', async (_, more) => {
    expect((await runImport({ findBackups: async () => ({ ...found, ...more }) })).outcome).toBe('degraded')
  })

  it('fails with INPUT_INVALID without requestedBy', async () => {
    expect(await runImport({}, { requestedBy: undefined })).toMatchObject({ code: 'INPUT_INVALID' })
  })
})
