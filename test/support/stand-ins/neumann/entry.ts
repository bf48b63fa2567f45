/** Entries of the Raft log and their file format: one line per entry, with a CRC followed by JSON. */
import { existsSync, readFileSync } from 'node:fs'
import { basename } from 'node:path'
import { crc32 } from 'node:zlib'

export interface Entry {
  index: number
  term: number
  /** The leader's clock. Strictly increasing, so that any time maps to one position in the log. */
  time: string
  /** Absent in a no-op entry, such as the first entry of a leader's term. */
  key?: string
  /** Null deletes the key. */
  value?: string | null
}
export interface Place {
  index: number
  term: number
}

const sum = (json: string) => crc32(json).toString(16).padStart(8, '0')

export function encode(record: unknown): string {
  const json = JSON.stringify(record)
  return `${sum(json)} ${json}\n`
}

/**
 * Reads the records of a file. With `torn`, skips an incomplete last line left by a killed process. Throws on any other
 * corruption.
 */
export function readRecords<T>(file: string, { torn = false } = {}): T[] {
  const lines = existsSync(file) ? readFileSync(file, 'utf8').split('\n') : ['']
  const rest = lines.pop()
  const damaged = (line: number) => new Error(`${basename(file)}: CRC mismatch in line ${line}`)
  if (rest && !torn) throw damaged(lines.length + 1)
  return lines.flatMap((line, at) => {
    const json = line.slice(9)
    if (line.slice(0, 8) === sum(json)) return [JSON.parse(json) as T]
    if (torn && !rest && at === lines.length - 1) return []
    throw damaged(at + 1)
  })
}
