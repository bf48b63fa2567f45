/** Checks the GitHub workflows with actionlint. */
import { globSync } from 'node:fs'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import { findProgram, lookUpProgram } from '../../scripts/toolbox/find.ts'
import { run } from '../../src/util/process/run.ts'

it.skipIf(!lookUpProgram('actionlint'))('actionlint accepts the workflows', async () => {
  const files = globSync(join(import.meta.dirname, '../../.github/workflows/*.yml'))
  expect(files).not.toEqual([])
  expect(await run({ program: findProgram('actionlint'), args: files }, { accept: [0, 1] })).toMatchObject({
    stdout: '',
    exitCode: 0,
  })
})
