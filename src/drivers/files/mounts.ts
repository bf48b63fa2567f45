/** Tracks the mount points in a source's tree, and moves files across them. */
import { realpath, rename, rm } from 'node:fs/promises'
import { relative } from 'node:path'
import type { Manifest } from '../../core/records.ts'
import { run } from '../../process/run.ts'
import { listMountPoints } from '../kit/directory-swap.ts'
import { type BytePath, fromText, toText } from './paths.ts'

/** Lists the mount points in a tree, including bind mounts. The result has `.` if the root itself is one. */
export async function listMounts(root: string): Promise<BytePath[]> {
  const mounts = new Set(await listMountPoints(root))
  const resolved = mounts.size > 0 ? await realpath(root) : root
  return [...mounts].map((mount) => fromText(relative(resolved, mount) || '.'))
}

/** Returns the value of `consistency.mounts` in a manifest. */
export const formatMounts = (mounts: readonly BytePath[]): string[] => mounts.map(toText)

/** Returns the mount points that a backup recorded. */
export const getRecordedMounts = ({ consistency }: Manifest): BytePath[] => ((consistency['mounts'] ?? []) as string[]).map(fromText)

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
