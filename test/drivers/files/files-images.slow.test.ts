/**
 * Tests deltas of a file system that is replaced by an image with the same inodes and times. Needs root and a loop
 * device.
 */
import { execFileSync } from 'node:child_process'
import { existsSync } from 'node:fs'
import { mkdir, readFile, readlink, symlink, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { describe, expect, it } from 'vitest'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { contextFor, nextRequest, takePoint } from '../../conformance/driver.ts'
import { dir, driverOf, repository, root, source, useFolder } from '../../support/files/in-place.ts'
import { waitUntilSettled } from '../../support/files/tree.ts'

useFolder()

const call = (program: string, ...args: string[]) => execFileSync(program, args, { stdio: 'pipe' })

/** Creates an ext4 image whose small inodes have times in whole seconds, as those of squashfs do. */
async function createImage(): Promise<string> {
  const [image, contents] = [join(dir, 'image'), join(dir, 'contents')]
  await mkdir(contents)
  await writeFile(join(contents, 'file'), 'old-bytes')
  await symlink('old-bytes', join(contents, 'link'))
  call('mkfs.ext4', '-q', '-I', '128', '-O', '^metadata_csum,^has_journal', '-d', contents, image, '2M')
  return image
}

describe.runIf(process.getuid?.() === 0 && existsSync('/dev/loop-control'))('a delta', () => {
  it.each(['the root', 'a folder', 'the lower layer of an overlay'])(
    'has the contents of a new image at %s',
    async (place) => {
      const image = await createImage()
      const folder = place === 'a folder' ? 'data' : '.'
      const isOverlay = place === 'the lower layer of an overlay'
      const mountPoint = isOverlay ? join(dir, 'lower') : join(root, folder)
      for (const path of [mountPoint, join(dir, 'empty')]) await mkdir(path, { recursive: true })
      async function whileMounted<T>(work: () => Promise<T>): Promise<T> {
        const mounted: string[] = []
        const mount = (path: string, ...args: string[]) => call('mount', ...args, path) && mounted.unshift(path)
        try {
          mount(mountPoint, '-o', 'loop,ro', image)
          if (isOverlay) mount(root, '-t', 'overlay', '-o', `lowerdir=${mountPoint}:${dir}/empty`, 'overlay')
          await waitUntilSettled(root)
          return await work()
        } finally {
          for (const path of mounted) call('umount', path)
        }
      }
      const take = (base?: Manifest, previous?: Manifest) =>
        takePoint(driverOf(), repository, { ...nextRequest(), base, readPrevious: async () => previous })

      const [full, first] = await whileMounted(async () => {
        // A file that changed in the last two seconds would be read again in any case.
        await expect
          .poll(() => Date.now() / 1000 - Number(call('stat', '-c', '%Z', image)), { timeout: 30_000 })
          .toBeGreaterThan(3)
        const base = await take()
        return [base, await take(base, base)]
      })
      await writeFile(image, (await readFile(image, 'latin1')).replaceAll('old-bytes', 'new-bytes'), 'latin1')
      const second = await whileMounted(() => take(full, first))
      const { target } = await driverOf().restore(contextFor(), second, source(), { dir: join(dir, 'restored') })
      const restored = join(target.connection, folder)
      expect([await readFile(join(restored, 'file'), 'utf8'), await readlink(join(restored, 'link'))]).toEqual([
        'new-bytes',
        'new-bytes',
      ])
      expect(second.warnings).toEqual([])
    },
  )
})
