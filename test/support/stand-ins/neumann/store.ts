/**
 * The key-value store. It lives in memory and is persisted in store/kv.db as a base followed by the applied entries.
 */
import { appendFileSync, mkdirSync } from 'node:fs'
import { dirname, join } from 'node:path'
import { replaceFile } from '../files.ts'
import { type Entry, encode, readRecords } from './entry.ts'
import type { Snapshot } from './snapshot.ts'

interface Base {
  base: { index: number; entries: number; time: string | null }
}
type Row = [key: string, value: string]

export const storeFile = (dir: string): string => join(dir, 'store', 'kv.db')

export class Store {
  rows = new Map<string, string>()
  applied = 0
  entries = 0
  time: string | null = null
  private readonly file: string

  constructor(dir: string) {
    this.file = storeFile(dir)
    mkdirSync(dirname(this.file), { recursive: true })
    const records = readRecords<Base | Row | Entry>(this.file, { torn: true })
    for (const record of records) this.take(record)
    // Drop a torn last line. Its entry is still in the Raft log.
    replaceFile(this.file, records.map(encode).join(''))
  }

  /** Applies a committed entry. */
  apply(entry: Entry): void {
    appendFileSync(this.file, encode(entry))
    this.take(entry)
  }

  /** Replaces the contents with the snapshot's, or empties the store if there is no snapshot. */
  load(snapshot: Snapshot | undefined): void {
    const { index, entries, time } = snapshot?.header ?? { index: 0, entries: 0, time: null }
    const rows = [...(snapshot?.rows ?? [])]
    replaceFile(this.file, [{ base: { index, entries, time } }, ...rows].map(encode).join(''))
    this.rows = new Map(rows)
    Object.assign(this, { applied: index, entries, time })
  }

  private take(record: Base | Row | Entry): void {
    if (Array.isArray(record)) this.rows.set(...record)
    else if ('base' in record) {
      this.applied = record.base.index
      this.entries = record.base.entries
      this.time = record.base.time
    } else {
      this.applied = record.index
      this.time = record.time
      if (record.key === undefined) return
      this.entries++
      if (typeof record.value === 'string') this.rows.set(record.key, record.value)
      else this.rows.delete(record.key)
    }
  }

  /** Counts the keys with the prefix `<table>/`. The table `kv` counts all keys. */
  count(table: string): number {
    return table === 'kv' ? this.rows.size : [...this.rows.keys()].filter((key) => key.startsWith(`${table}/`)).length
  }
}
