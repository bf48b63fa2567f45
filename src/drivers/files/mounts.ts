/** Tracks the mount points in a source's tree, and moves files across them. */
import { hash } from 'node:crypto'
import { readdir, readFile, realpath, rename, rm } from 'node:fs/promises'
import { relative } from 'node:path'
import type { OmissionCollector, OmissionReason } from '../../core/points/omissions.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { run } from '../../util/process/run.ts'
import { findMount, readMountTable } from '../../util/filesystem/mounts.ts'
import { listMountPoints } from '../../driver-kit/directory-swap.ts'
import { type BytePath, formatPath, fromText, isWithin, toFsPath, toText } from './paths.ts'
import { type FileSelection, isSelectedByName } from './selection.ts'

/** Lists the mount points in a tree, including bind mounts. The result has `.` if the root itself is one. */
export async function listMounts(root: string): Promise<BytePath[]> {
  const mounts = new Set(await listMountPoints(root))
  const resolved = mounts.size > 0 ? await realpath(root) : root
  return [...mounts].map((mount) => fromText(relative(resolved, mount) || '.'))
}

/**
 * Returns a digest that changes if a file system of the tree is replaced, even by a copy on the same device. Linux
 * assigns each medium, such as the image of a loop device, a new `diskseq`. That number restarts at a reboot, so the
 * digest also changes then.
 *
 * @see https://www.kernel.org/doc/Documentation/ABI/stable/sysfs-block
 */
export async function identifyFileSystems(root: string): Promise<string> {
  const table = await readMountTable()
  const resolved = await realpath(root).catch(() => root)
  const own = findMount(table, resolved)
  const read = (file: string) => readFile(file, 'utf8').catch(() => '')
  const facts = [await read('/proc/sys/kernel/random/boot_id')]
  for (const mount of table.filter((other) => other === own || (other.path !== '' && isWithin(other.path, resolved)))) {
    const disk = `/sys/dev/block/${mount.device}`
    // A partition has the number of its disk.
    facts.push(JSON.stringify(mount), (await read(`${disk}/diskseq`)) || (await read(`${disk}/../diskseq`)))
  }
  return hash('sha256', facts.join('\0'), 'hex')
}

/**
 * Returns the mount points that a backup read, or with `missingMounts` the mount points that it expected and did not
 * find.
 */
export const getRecordedMounts = (
  { consistency }: Manifest,
  field: 'mounts' | 'missingMounts' = 'mounts',
): BytePath[] => ((consistency[field] ?? []) as string[]).map(fromText)

const UNMOUNTED: OmissionReason = {
  id: 'unmounted',
  cause: 'unavailable',
  reason: 'file systems that an earlier backup read, and that are no longer mounted',
  next: 'Mount them again, or remove or exclude their folders',
}
const COVERED: OmissionReason = {
  id: 'hidden-by-mount',
  cause: 'unsupported',
  reason: 'any files that are hidden by a mount that is new since the last backup',
}

/**
 * Records an omission for each mount that came or went since the `previous` backup. A missing mount is reported again
 * by each backup for as long as its folder is empty.
 *
 * @returns The fields for the manifest's `consistency`.
 */
export async function compareMounts(
  root: string,
  selection: FileSelection,
  previous: Manifest | undefined,
  omissions: OmissionCollector,
) {
  const isSelected = (mount: BytePath) => mount === '.' || isSelectedByName(selection, mount, 'folder')
  const mounts = (await listMounts(root)).filter(isSelected)
  const missing: BytePath[] = []
  if (previous?.consistency['root'] === root) {
    const read = getRecordedMounts(previous)
    const stillExpected = getRecordedMounts(previous, 'missingMounts')
    for (const mount of [...read, ...stillExpected].filter((path) => isSelected(path) && !mounts.includes(path))) {
      const names = await readdir(toFsPath(root, mount)).catch(() => undefined)
      if (read.includes(mount) || names?.length === 0) missing.push(mount)
    }
    omissions.add(UNMOUNTED, missing.map(formatPath))
    omissions.add(
      COVERED,
      mounts.filter((mount) => !read.includes(mount) && !stillExpected.includes(mount)).map(formatPath),
    )
  }
  return { mounts: mounts.map(toText), missingMounts: [...missing, ...(selection.silentMounts ?? [])].map(toText) }
}

/** Copies a file or a tree with all attributes. The paths go through stdin, because they need not be valid UTF-8. */
export async function copyEntry(from: string, to: string): Promise<void> {
  const stdin = Buffer.concat([from, '\0', to, '\0'].map((part) => Buffer.from(part)))
  await run({ program: 'xargs', args: ['--null', 'cp', '--archive', '--no-target-directory', '--'], stdin })
}

/** Renames a file or a tree. Between file systems, copies and then removes it. */
export async function moveEntry(from: string, to: string): Promise<void> {
  await rename(from, to).catch(async (error: NodeJS.ErrnoException) => {
    if (error.code !== 'EXDEV') throw error
    await copyEntry(from, to)
    await rm(from, { recursive: true })
  })
}
