/** The assignment of test files to the shards of `npm run test:all`. */
import { expect, it } from 'vitest'
import type { TestSpecification, Vitest } from 'vitest/node'
import { LongestFirst } from '../../../../scripts/testing/order.ts'

const NAMES = Array.from({ length: 30 }, (_, index) => `test/unit/file-${index}.test.ts`)

/** Returns the names of the files in each of three shards. */
function assign(root: string, names: string[]): Promise<string[][]> {
  const files = names.map((name) => ({ moduleId: `${root}/${name}` }) as TestSpecification)
  const list = async (index: number) => {
    const sequencer = new LongestFirst({ config: { root, shard: { index, count: 3 } } } as unknown as Vitest)
    return (await sequencer.shard(files)).map(({ moduleId }) => moduleId.slice(root.length + 1))
  }
  return Promise.all([1, 2, 3].map(list))
}

it('runs each file in one shard, which neither a new file nor another checkout changes', async () => {
  const shards = await assign('/first', NAMES)
  expect(shards.flat().sort()).toEqual(NAMES.toSorted())

  const added = 'test/unit/added.test.ts'
  const later = await assign('/second', [added, ...NAMES])
  expect(later.map((names) => names.filter((name) => name !== added))).toEqual(shards)
})
