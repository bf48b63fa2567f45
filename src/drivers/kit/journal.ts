/** A small JSON file that records the progress of a commit, so that a retry or a rollback can continue after a crash. */
import { readJson, removeDurably, writeDurably } from '../../repository/stores/durable-files.ts'

/** Opens the journal at `path`. Writes are atomic and survive a machine crash. `read` returns undefined if there is no journal. */
export const openJournal = <T>(path: string) => ({
  read: () => readJson<T>(path),
  write: (entry: T) => writeDurably(path, JSON.stringify(entry)),
  remove: () => removeDurably(path),
})
