/** Every kind of source through the real workflows: backed up, proved, lost, brought back, and its contents compared. */
import { readdir } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { DefaultLogger, Runtime } from '@temporalio/worker'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { SAMPLES } from '../../scripts/sources/samples.ts'
import { runRestoreScenario } from '../../scripts/sources/story.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'
import { STAND_INS } from '../support/sources/index.ts'

// The Temporal sample has workflows that fail on purpose. Their warnings would look like test failures.
Runtime.install({ logger: new DefaultLogger('ERROR') })

const STORIES = [
  ...Object.keys(SAMPLES).map((name) => ({ name, kind: name })),
  ...Object.keys(STAND_INS).map((name) => ({ name, kind: `${name}, real or a stand-in,` })),
]

let stack: SourceStack
beforeAll(async () => {
  const standIns = await Promise.all(Object.entries(STAND_INS).map(async ([name, open]) => [name, await open()] as const))
  const samples = await Promise.all(Object.entries(SAMPLES).map(async ([name, open]) => [name, await open()] as const))
  stack = await openSourceStack(Object.fromEntries([...samples, ...standIns]))
}, 600_000)
afterAll(() => stack?.close())

describe.concurrent('at the same time as all others', { timeout: 600_000 }, () => {
  it.each(STORIES)('a source of the kind $kind is back after its loss as it was at its verified backup', async ({ name }) => {
    const sample = stack.samples[name]
    if (!sample) throw new Error(`no sample ${name}`)
    const { driver } = sample
    expect(await runRestoreScenario(stack.run, name, sample)).toMatchObject({ source: name, driver, proof: true, restoredEqual: true })
    expect(await sample.leftovers()).toEqual([])
  })
})

it('none of them leaves anything in the scratch folder', async () => {
  expect(await readdir(join(dirname(stack.configFile), 'scratch'))).toEqual([])
})
