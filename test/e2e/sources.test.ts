/**
 * Runs every kind of source through the real workflows: back up, verify, destroy, restore, and compare the contents.
 */
import { dirname, join } from 'node:path'
import { DefaultLogger, Runtime } from '@temporalio/worker'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { SAMPLES } from '../../scripts/sources/samples.ts'
import { runRestoreScenario } from '../../scripts/sources/restore-scenario.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'
import { STAND_INS } from '../support/sources/index.ts'
import { listScratchDir } from '../support/scratch-dir.ts'

// The Temporal sample has workflows that fail on purpose. Their warnings would look like test failures.
Runtime.install({ logger: new DefaultLogger('ERROR') })

const STORIES = [
  ...Object.keys(SAMPLES).map((name) => ({ name, kind: name })),
  ...Object.keys(STAND_INS).map((name) => ({ name, kind: `${name}, real or a stand-in,` })),
]

let stack: SourceStack
beforeAll(async () => {
  const standIns = await Promise.all(
    Object.entries(STAND_INS).map(async ([name, open]) => [name, await open()] as const),
  )
  const samples = await Promise.all(Object.entries(SAMPLES).map(async ([name, open]) => [name, await open()] as const))
  stack = await openSourceStack(Object.fromEntries([...samples, ...standIns]))
}, 600_000)
afterAll(() => stack?.close())

describe.concurrent('with all sources running concurrently', { timeout: 600_000 }, () => {
  it.each(STORIES)('a source of kind $kind is restored to its verified backup after a total loss', async ({ name }) => {
    const sample = stack.samples[name]
    if (!sample) throw new Error(`no sample ${name}`)
    const { driver } = sample
    expect(await runRestoreScenario(stack.run, name, sample)).toMatchObject({
      source: name,
      driver,
      verification: true,
      restoredEqual: true,
    })
    expect(await sample.leftovers()).toEqual([])
  })
})

it('no source leaves files in the scratch directory', async () => {
  expect(await listScratchDir(join(dirname(stack.configFile), 'scratch'))).toEqual([])
})
