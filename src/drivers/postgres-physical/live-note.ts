import { readJson, removeDurably, writeDurably } from '../../storage/durable.ts'

/** Record of a directory swap in progress. It is stored next to the data directory and survives a crash of the machine. */
export interface SwapJournal {
  /** `<directory>/<inode>` of the staged cluster, as returned by `stageRestore`. */
  made: string
  /** Path that the old cluster is renamed to. All attempts use the same path. */
  kept: string
}

const swapJournalPath = (dataDir: string): string => `${dataDir}.restore-under-way`

export const readSwapJournal = (dataDir: string): Promise<SwapJournal | undefined> => readJson<SwapJournal>(swapJournalPath(dataDir))

export const writeSwapJournal = (dataDir: string, journal: SwapJournal): Promise<void> =>
  writeDurably(swapJournalPath(dataDir), JSON.stringify(journal))

export const removeSwapJournal = (dataDir: string): Promise<void> => removeDurably(swapJournalPath(dataDir))
