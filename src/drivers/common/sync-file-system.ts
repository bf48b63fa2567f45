import { run } from '../../process/run.ts'

/** Flushes the file system that contains `path` with syncfs(2), which is cheaper than one fsync per file of a restored tree. */
export async function syncFileSystem(path: string): Promise<void> {
  await run({ program: 'sync', args: ['--file-system', '--', path] })
}
