/** An emptied folder, from the backup to the acceptance, on the command line. */
import { afterAll, beforeAll, expect, test } from 'vitest'
import { openFiles } from '../../scripts/sources/files.ts'
import type { OpenSample } from '../../scripts/sources/sample.ts'
import { holdfast } from '../support/cli.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'

const openFolder: OpenSample = async (dir) => {
  const sample = await openFiles(dir)
  return { ...sample, config: { ...sample.config, verify: {}, retention: { keepLast: 1 } } }
}

let stack: SourceStack
beforeAll(async () => {
  stack = await openSourceStack({ folder: openFolder })
})
afterAll(async () => stack?.close())

const cli = (...args: string[]) => holdfast(['--config', stack.configFile, ...args])

test('the last backup of an emptied folder is held and reported until a person accepts the change', async () => {
  const { id: full } = await stack.run('backup', { source: 'folder', verify: 'full' })
  await stack.samples['folder']?.destroy()
  const { id: empty } = await stack.run('backup', { source: 'folder', verify: 'full', description: 'by hand' })
  const command = `holdfast accept-shrink folder ${full}`

  const backup = await cli('backup', 'folder', '--verify', 'full')
  expect(backup).toMatchObject({ code: 3, stdout: expect.stringContaining(command) })
  expect(backup.stdout).toContain('from 6 to 0 files')
  expect(backup.stdout).toContain(`Pruned ${empty}`)
  expect(await cli('status')).toMatchObject({ code: 3, stdout: expect.stringContaining(command) })

  expect(await cli('accept-shrink', 'folder', full, '--reason', 'moved')).toMatchObject({ code: 0 })
  const { pruned, warnings } = await stack.run('backup', { source: 'folder', verify: 'full' })
  expect(warnings.join()).not.toContain('shrank')
  expect(pruned?.[0]?.recoveryPoints.map(({ id }) => id)).toContain(full)
})
