import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'

export { createMarkedDir as makeScratch, removeMarkedDir as removeScratch } from '../common/own-folder.ts'

/** Returns the path of the restored tree. The tree keeps its original permissions, and the private parent `dir` keeps other users out. */
export const getTreePath = (dir: string): string => join(dir, 'tree')
/** Returns the path of the downloaded index. */
export const getIndexPath = (dir: string): string => join(dir, 'index.jsonl')

export async function createTreeDir(dir: string): Promise<string> {
  await mkdir(getTreePath(dir), { mode: 0o700 })
  return getTreePath(dir)
}
