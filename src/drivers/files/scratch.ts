import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'

export { makeOwnFolder as makeScratch, removeOwnFolder as removeScratch } from '../common/own-folder.ts'

/** Returns the path of the restored tree. The tree keeps its original permissions, and the private parent `dir` keeps other users out. */
export const treeIn = (dir: string): string => join(dir, 'tree')
/** Returns the path of the downloaded index. */
export const indexIn = (dir: string): string => join(dir, 'index.jsonl')

export async function makeTree(dir: string): Promise<string> {
  await mkdir(treeIn(dir), { mode: 0o700 })
  return treeIn(dir)
}
