/** Lists the files below a folder in key order, as an S3 server lists its objects. */
import { readdir, stat } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../process/run.ts'
import { toFolderStoreError, hasErrnoCode } from './folder-errors.ts'
import { STAGING_DIR } from './folder-place.ts'
import { compareKeys } from './keys.ts'
import type { ObjectInfo } from './store.ts'

/** A directory with more entries is listed with `find`, which needs a tenth of the CPU time that Node needs. */
const FIND_THRESHOLD = 64
const MAX_FIND_OUTPUT_BYTES = 256 * 1024 * 1024

/** Lists the files whose keys start with `prefix`, in key order like S3. */
export function listFiles(root: string, prefix: string): AsyncIterable<ObjectInfo> {
  const below = prefix.slice(0, prefix.lastIndexOf('/') + 1)
  return walkFolder(root, below, prefix)
}

async function* walkFolder(root: string, below: string, prefix: string): AsyncIterable<ObjectInfo> {
  const children = await readSortedEntries(root, below)
  const found = children.length > FIND_THRESHOLD ? await findFiles(root, below) : undefined
  if (found) {
    for (const info of found) if (info.key.startsWith(prefix)) yield info
    return
  }
  for (const { key, folder } of children) {
    if (!key.startsWith(prefix) && !(folder && prefix.startsWith(key))) continue
    if (folder) {
      yield* walkFolder(root, key, prefix)
      continue
    }
    const info = await stat(join(root, key)).catch((error: unknown) => {
      if (hasErrnoCode(error, 'ENOENT')) return undefined
      throw toFolderStoreError(error, 'list', key)
    })
    if (info) yield { key, size: info.size, modified: info.mtime }
  }
}

async function readSortedEntries(root: string, below: string): Promise<{ key: string; folder: boolean }[]> {
  try {
    const found = await readdir(join(root, below), { withFileTypes: true })
    return found
      .filter((entry) => (entry.isDirectory() || entry.isFile()) && !(below === '' && entry.name === STAGING_DIR))
      .map((entry) => ({ key: `${below}${entry.name}${entry.isDirectory() ? '/' : ''}`, folder: entry.isDirectory() }))
      .sort((a, b) => compareKeys(a.key, b.key))
  } catch (error) {
    if (hasErrnoCode(error, 'ENOENT', 'ENOTDIR')) return []
    throw toFolderStoreError(error, 'list', below)
  }
}

/** Lists files with GNU `find`. Returns undefined if `find` is unavailable or fails, so that the caller falls back to a directory walk. */
async function findFiles(root: string, below: string): Promise<ObjectInfo[] | undefined> {
  const args = [`./${below}`, '-ignore_readdir_race', '-path', `./${STAGING_DIR}`, '-prune', '-o', '-type', 'f', '-printf', '%s %T@ %p\\0']
  const command = { program: 'find', args, cwd: root, env: { LC_ALL: 'C' } }
  const answer = await run(command, { maxOutputBytes: MAX_FIND_OUTPUT_BYTES }).catch(() => undefined)
  if (!answer || answer.truncated) return undefined
  return answer.stdout
    .split('\0')
    .slice(0, -1)
    .map(parseFindLine)
    .sort((a, b) => compareKeys(a.key, b.key))
}

function parseFindLine(line: string): ObjectInfo {
  const [afterSize, afterTime] = [line.indexOf(' '), line.indexOf(' ', line.indexOf(' ') + 1)]
  const [seconds = '', fraction = ''] = line.slice(afterSize + 1, afterTime).split('.')
  // Round as Node does, so that both listing methods give the same modification time.
  const modified = new Date(Math.round(Number(seconds) * 1000 + Number(fraction.slice(0, 9)) / 1e6))
  return { key: line.slice(afterTime + './ '.length), size: Number(line.slice(0, afterSize)), modified }
}
