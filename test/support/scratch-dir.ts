/** Lists what runs have left in a scratch directory. */
import { readdir } from 'node:fs/promises'
import { WORKER_STATE_DIR } from '../../activities/runtime/scratch-disk.ts'

/** Returns the entries of a scratch directory, without the folder in which a data worker keeps its name. */
export const listScratchDir = async (dir: string): Promise<string[]> =>
  (await readdir(dir)).filter((name) => name !== WORKER_STATE_DIR)
