/** Upgrades this checkout's own release to versions in which the restore workflow has a new step. */
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { ensureArchive, TARBALL_DIR_VARIABLE, unpackRelease } from '../../scripts/package/install.ts'
import { bundleWorkflows } from '../../workers/workflow-bundle.ts'
import { testUpgrade } from './upgrade.ts'

const LONG = { timeout: 900_000 }
let dir: string
let oldArchive: string
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-archive-'))
  oldArchive = await ensureArchive(process.env[TARBALL_DIR_VARIABLE] ?? dir)
}, LONG.timeout)
afterAll(() => rm(dir, { recursive: true, force: true }))

const upgradeTo = (workflows: string) =>
  testUpgrade({
    oldArchive,
    async installNew(folder) {
      await unpackRelease(oldArchive, folder)
      await writeFile(
        join(folder, 'dist/workflows.cjs'),
        await bundleWorkflows(undefined, join(import.meta.dirname, workflows)),
      )
    },
  })

it('finishes a waiting restore if its workflow was changed with a patch', LONG, () => upgradeTo('patched-workflows.ts'))

it('fails if the workflow was changed without a patch', LONG, async () => {
  await expect(upgradeTo('unpatched-workflows.ts')).rejects.toThrow(/nondetermin/i)
})
