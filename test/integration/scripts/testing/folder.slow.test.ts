/** Tests the temporary folder of a test run, and the order of test files. */
import { spawnSync } from 'node:child_process'
import { mkdirSync, mkdtempSync, readdirSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it } from 'vitest'
import type { TestSpecification, Vitest } from 'vitest/node'
import { canHostTests, removeAbandoned } from '../../../../scripts/testing/folder.ts'
import { FOLDERS, LongestFirst } from '../../../../scripts/testing/order.ts'
import { run } from '../../../../src/util/process/run.ts'

const ROOT = join(import.meta.dirname, '../../../..')
let folder: string
beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), 'holdfast-folder-'))
})
afterEach(() => rmSync(folder, { recursive: true }))

describe('a folder for test data', () => {
  const room = { files: 1000, memory: 1000 }
  const mounted = async (options: string, look: () => Promise<void>) => {
    await run({ program: 'mount', args: ['-t', 'tmpfs', '-o', `size=12m,${options}`, 'tmpfs', folder] })
    await look().finally(() => run({ program: 'umount', args: [folder] }))
  }

  it.runIf(process.getuid?.() === 0)(
    'is accepted on a tmpfs that allows execution, and the check leaves no files',
    async () => {
      await mounted('exec', async () => {
        expect(await canHostTests(folder, room)).toBe(true)
        expect(readdirSync(folder)).toEqual([])
      })
      await mounted('noexec', async () => expect(await canHostTests(folder, room)).toBe(false))
    },
  )

  it.runIf(process.getuid?.() === 0)('is rejected if the tmpfs or the machine memory is too small', async () => {
    await mounted('exec', async () => {
      expect(await canHostTests(folder, { ...room, files: 2 ** 25 })).toBe(false)
      expect(await canHostTests(folder, { ...room, memory: 2 ** 60 })).toBe(false)
    })
  })

  it('is rejected if it is on a disk or missing', async () => {
    expect(await canHostTests(join(ROOT, 'node_modules'), room)).toBe(false)
    expect(await canHostTests(join(folder, 'nope'), room)).toBe(false)
  })
})

it('removes the folders of killed test runs, but not those of live runs or unrelated folders', async () => {
  const { pid: dead } = spawnSync('true')
  for (const name of [`hf-${dead}`, `hf-${process.ppid}`, 'hf-else'])
    mkdirSync(join(folder, name, 'data'), { recursive: true })
  await removeAbandoned(folder)
  expect(readdirSync(folder).sort()).toEqual([`hf-${process.ppid}`, 'hf-else'].sort())
})

it.runIf(process.getuid?.() === 0)(
  'unmounts what a killed test run left mounted, without deleting the files of a bind mount',
  async () => {
    const [outer, kept] = [join(folder, `hf-${spawnSync('true').pid}`, 'a mount'), join(folder, 'kept')]
    for (const path of [outer, join(kept, 'data')]) mkdirSync(path, { recursive: true })
    await run({ program: 'mount', args: ['-t', 'tmpfs', 'tmpfs', outer] })
    mkdirSync(join(outer, 'inner'))
    await run({ program: 'mount', args: ['--bind', kept, join(outer, 'inner')] })
    await removeAbandoned(folder).finally(() => spawnSync('umount', ['--recursive', outer]))
    expect(readdirSync(folder, { recursive: true })).toEqual(['kept', 'kept/data'])
  },
)

describe('the order of the test files', () => {
  it('is by folder, then by descending duration', async () => {
    const took: Record<string, number> = { 'drivers/short': 1, 'drivers/long': 3, 'e2e/one': 2, 'unit/a/long': 9 }
    const specs = Object.keys(took).map((name) => ({
      moduleId: join(ROOT, 'test', `${name}.test.ts`),
      project: { name: '', config: { sequence: { groupOrder: 0 } } },
    }))
    const durationOf = ({ moduleId }: TestSpecification) =>
      took[moduleId.slice(join(ROOT, 'test').length + 1, -'.test.ts'.length)]
    const cache = {
      getTestSpecificationResult: (spec: TestSpecification) => ({ failed: false, duration: durationOf(spec) }),
    }
    const order = new LongestFirst({ config: { root: ROOT }, cache } as unknown as Vitest)
    const sorted = await order.sort(specs as unknown as TestSpecification[])
    expect(sorted.map(durationOf)).toEqual([2, 3, 1, 9])
  })

  it('covers every folder that has tests', () => {
    const all = readdirSync(join(ROOT, 'test'), { recursive: true }).map(String)
    const folders = new Set(all.filter((path) => path.endsWith('.test.ts')).map((path) => path.split('/')[0]))
    expect([...folders].sort()).toEqual([...FOLDERS].sort())
  })
})
