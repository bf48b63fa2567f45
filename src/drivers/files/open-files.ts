/**
 * Finds the files that a process has open for writing. A `write` that is still running changes such a file after its
 * timestamps.
 */
import { lstat, readdir, readFile, readlink } from 'node:fs/promises'
import { basename } from 'node:path'
import { forEachConcurrently } from '../../util/concurrency/parallel.ts'
import { noteProgress } from '../../util/concurrency/watchdog.ts'
import { listPids } from '../../util/process/procfs.ts'
import type { WalkedPath } from './selection.ts'

/**
 * Inspects the processes that the worker may see, and returns a function that tests a file. It compares inode numbers
 * and base names, because device numbers and folders differ in containers. It never accesses the open files, which may
 * be on a file system that does not answer.
 *
 * @see proc_pid_fd(5), and proc_pid_fdinfo(5), which has the inode number since Linux 5.14.
 */
export async function findOpenFiles(): Promise<(file: WalkedPath) => boolean> {
  const found = new Set<string>()
  async function inspect(pid: number, descriptor: string): Promise<void> {
    // The mode of the link shows the access mode of the descriptor.
    const link = `/proc/${pid}/fd/${descriptor}`
    const path = await readlink(link, 'latin1')
    if (!path.startsWith('/') || ((await lstat(link)).mode & 0o200) === 0) return
    const inode = /^ino:\s*(\d+)/m.exec(await readFile(`/proc/${pid}/fdinfo/${descriptor}`, 'latin1'))?.[1]
    found.add(`${inode} ${basename(path)}`)
  }
  // A read fails if the descriptor was closed or its process is hidden. The second read of each file by a delta covers
  // hidden writers.
  await forEachConcurrently(await listPids(), 4, async (pid) => {
    for (const descriptor of await readdir(`/proc/${pid}/fd`).catch(() => []))
      await inspect(pid, descriptor).catch(() => {})
    noteProgress()
  })
  return ({ path, stat }) => found.has(`${stat.ino} ${basename(path)}`)
}
