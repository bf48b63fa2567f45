import { readJson, removeDurably, writeDurably } from '../../storage/durable.ts'

/** Record of a directory swap in progress. It is stored next to the data directory and survives a crash of the machine. */
export interface Under {
  /** `<directory>/<inode>` of the staged cluster, as returned by `stageRestore`. */
  made: string
  /** Path that the old cluster is renamed to. All attempts use the same path. */
  kept: string
}

const noteOf = (dataDir: string): string => `${dataDir}.restore-under-way`

export const begun = (dataDir: string): Promise<Under | undefined> => readJson<Under>(noteOf(dataDir))

export const begin = (dataDir: string, under: Under): Promise<void> => writeDurably(noteOf(dataDir), JSON.stringify(under))

export const forget = (dataDir: string): Promise<void> => removeDurably(noteOf(dataDir))
