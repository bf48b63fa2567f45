/** Generates folders of incompressible files for the benchmarks. */
import { createCipheriv, randomBytes, randomInt } from 'node:crypto'
import { mkdirSync, writeFileSync } from 'node:fs'
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { setImmediate as yieldToEventLoop } from 'node:timers/promises'

const FILES_PER_DIRECTORY = 200

export interface FolderShape {
  root: string
  files: number
  /** File sizes are distributed uniformly between 1 byte and twice this size. */
  averageBytes: number
}

/** Creates the folder, with 200 files in each subdirectory. */
export async function fillFolder(shape: FolderShape, signal: AbortSignal): Promise<void> {
  await writeFiles(shape, 'file', 1, signal)
}

/** Adds 1 % more files, spread evenly over the subdirectories. Returns their paths. */
export function addFiles(shape: FolderShape, signal: AbortSignal): Promise<string[]> {
  return writeFiles(shape, 'new', 100, signal)
}

/** Overwrites `count` random files with new contents. */
export async function rewriteFiles({ root, files, averageBytes }: FolderShape, count: number): Promise<void> {
  for (const number of Array.from({ length: count }, () => randomInt(files))) {
    const path = join(root, `directory-${Math.floor(number / FILES_PER_DIRECTORY)}`, `file-${number}.bin`)
    await writeFile(path, randomBytes(randomInt(1, 2 * averageBytes)))
  }
}

async function writeFiles(
  { root, files, averageBytes }: FolderShape,
  name: string,
  step: number,
  signal: AbortSignal,
): Promise<string[]> {
  // A key stream is several times faster than `randomBytes`.
  const noise = createCipheriv('aes-128-ctr', randomBytes(16), randomBytes(16))
  const zeros = Buffer.alloc(2 * averageBytes)
  const paths: string[] = []
  for (let number = 0; number < files; number += step) {
    const dir = join(root, `directory-${Math.floor(number / FILES_PER_DIRECTORY)}`)
    if (number % FILES_PER_DIRECTORY === 0) {
      mkdirSync(dir, { recursive: true })
      await yieldToEventLoop(undefined, { signal })
    }
    const path = join(dir, `${name}-${number}.bin`)
    writeFileSync(path, noise.update(zeros.subarray(0, randomInt(1, zeros.length))))
    paths.push(path)
  }
  return paths
}
