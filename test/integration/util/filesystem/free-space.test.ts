import { randomBytes } from 'node:crypto'
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, onTestFinished, test, vi } from 'vitest'
import { readDiskSpace, requireFreeSpace } from '../../../../src/util/filesystem/free-space.ts'

test('the limit of an emptyDir bounds the free space inside it, and nowhere else', async () => {
  const volume = await mkdtemp(join(tmpdir(), 'holdfast-volume-'))
  onTestFinished(async () => {
    vi.unstubAllEnvs()
    await rm(volume, { recursive: true })
  })
  vi.stubEnv('HOLDFAST_VOLUME_LIMIT', `${volume}:4Mi`)
  await writeFile(join(volume, 'instance'), randomBytes(3 * 2 ** 20))

  const scratch = join(volume, 'tmp')
  expect((await readDiskSpace(scratch)).total).toBe(4 * 2 ** 20)
  await requireFreeSpace(scratch, 2 ** 19, 'restore')
  await expect(requireFreeSpace(scratch, 2 ** 21, 'restore')).rejects.toMatchObject({ code: 'SPACE_SHORT' })
  await requireFreeSpace(`${volume}-beside`, 2 ** 23, 'restore')
})
