/** Small disks that can be filled, and mounts that never answer. Both need root. */
import { execFileSync } from 'node:child_process'
import { closeSync, mkdirSync, openSync, rmSync } from 'node:fs'
import { join } from 'node:path'
import { run } from '../../src/util/process/run.ts'

const unmount = (path: string) => void execFileSync('umount', ['--lazy', '--no-canonicalize', path])

/** Mounts a tmpfs of `size`, such as `64m`, at `path`. */
export function mountSmallDisk(path: string, size: string) {
  const filler = join(path, '.holdfast-filler')
  mkdirSync(path, { recursive: true })
  execFileSync('mount', ['-t', 'tmpfs', '-o', `size=${size},mode=755`, 'small', path])
  return {
    /** Uses up all free space but `freeBytes`. */
    async fill(freeBytes = 0) {
      await run({ program: 'dd', args: ['if=/dev/zero', `of=${filler}`, 'bs=1M'] }, { accept: [1] })
      await run({ program: 'truncate', args: [`--size=-${freeBytes}`, filler] })
    },
    free: () => rmSync(filler, { force: true }),
    unmount: () => unmount(path),
  }
}

/**
 * Mounts a FUSE file system at `path` whose server reads no request, like an NFS server that is gone. Returns a
 * function that removes it.
 */
export function mountSilentDisk(path: string): () => void {
  const device = openSync('/dev/fuse', 'r+')
  const args = [
    '--internal-only',
    '--no-canonicalize',
    '-t',
    'fuse',
    '-o',
    'fd=3,rootmode=40000,user_id=0,group_id=0',
    'silent',
    path,
  ]
  execFileSync('mount', args, { stdio: ['ignore', 'ignore', 'inherit', device] })
  return () => {
    closeSync(device)
    unmount(path)
  }
}
