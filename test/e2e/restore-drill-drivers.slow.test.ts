/** Runs a restore drill on every kind of source. Qdrant, Vault and the Raft cluster may be stand-ins. */
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'
import { ALL_SAMPLES } from '../support/sources/index.ts'
import { awaitFailureDetails } from '../support/workflows/source.ts'
import { listScratchDir } from '../support/scratch-dir.ts'

const SOURCES = Object.keys(ALL_SAMPLES)
let stack: SourceStack
beforeAll(async () => {
  const samples = await Promise.all(
    Object.entries(ALL_SAMPLES).map(async ([name, open]) => [name, await open()] as const),
  )
  stack = await openSourceStack(Object.fromEntries(samples), { sets: { everything: { sources: SOURCES } } })
}, 600_000)
afterAll(() => stack?.close())

const drill = (subject: string) => stack.run('drill', { scope: 'restore', subject, requestedBy: 'ana', reason: 'test' })

test('restores and checks every source of a set, except one that would need its live server', {
  timeout: 900_000,
}, async () => {
  await stack.run('backupSet', { set: 'everything' })
  const { verdict, checks, skipped, recoveries } = await drill('everything')
  expect(checks.filter(({ ok }) => !ok)).toEqual([])
  expect(verdict).toBe('passed')
  const restored = SOURCES.filter((source) => source !== 'qdrant')
  expect(recoveries.slice(1).map(({ name }) => name)).toEqual(restored.map((source) => `restore of ${source}`))
  for (const source of restored)
    expect(checks.filter(({ name }) => name.startsWith(`${source}: `)).length, source).toBeGreaterThan(1)
  expect(skipped).toContainEqual(expect.stringMatching(/^qdrant was only read/))
  expect(recoveries[0]?.measurement.rto).not.toHaveProperty('seconds')
  expect(await listScratchDir(join(dirname(stack.configFile), 'scratch'))).toEqual([])
  for (const sample of Object.values(stack.samples)) expect(await sample.leftovers()).toEqual([])
})

test('is refused if the only source would be restored on its live server', async () => {
  expect(await awaitFailureDetails(drill('qdrant'))).toMatchObject({
    code: 'SOURCE_UNFIT',
    next: expect.stringContaining('scratch.url'),
  })
})
