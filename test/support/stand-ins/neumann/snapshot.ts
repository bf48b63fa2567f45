/** Snapshot files: a header line with index, term and SHA-256, followed by one line per key and value. */
import { createHash } from 'node:crypto'
import { existsSync, readFileSync, readdirSync } from 'node:fs'
import { basename, join } from 'node:path'
import { replaceFile } from '../files.ts'
import type { Member } from './config.ts'

export interface Header {
  format: 'neumann-snapshot/1'
  index: number
  term: number
  /** The total number of entries with data, reported by `stats` as total_entries. */
  entries: number
  /** The time of the last included entry. */
  time: string | null
  cluster: string
  members: Member[]
  sha256: string
}
export interface Snapshot {
  header: Header
  rows: Map<string, string>
}

const sha256 = (text: string) => createHash('sha256').update(text).digest('hex')
export const snapshotsDir = (dir: string): string => join(dir, 'raft', 'snapshots')
export const nameOf = ({ index, term }: { index: number; term: number }): string =>
  `${String(index).padStart(20, '0')}-${String(term).padStart(10, '0')}.snap`

export function printSnapshot(header: Omit<Header, 'sha256' | 'format'>, rows: Map<string, string>): string {
  const body = [...rows].map((row) => `${JSON.stringify(row)}\n`).join('')
  return `${JSON.stringify({ format: 'neumann-snapshot/1', ...header, sha256: sha256(body) } satisfies Header)}\n${body}`
}

/** Throws on a checksum mismatch. */
export function parseSnapshot(text: string, name: string): Snapshot {
  const end = text.indexOf('\n') + 1
  const body = text.slice(end)
  const header = JSON.parse(text.slice(0, end) || '{}') as Header
  if (header.sha256 !== sha256(body)) throw new Error(`snapshot ${name}: checksum mismatch`)
  const rows = body.split('\n').slice(0, -1)
  return { header, rows: new Map(rows.map((row) => JSON.parse(row) as [string, string])) }
}

export function keepSnapshot(dir: string, text: string, place: { index: number; term: number }): string {
  const file = join(snapshotsDir(dir), nameOf(place))
  replaceFile(file, text)
  return file
}

/** Oldest first. */
export function snapshotFiles(dir: string): string[] {
  const folder = snapshotsDir(dir)
  const names = existsSync(folder) ? readdirSync(folder).filter((name) => name.endsWith('.snap')) : []
  return names.sort().map((name) => join(folder, name))
}

export const readSnapshot = (file: string): Snapshot => parseSnapshot(readFileSync(file, 'utf8'), basename(file))

/** Reads the newest snapshot. Throws if it is corrupt, without falling back to an older snapshot. */
export function newestSnapshot(dir: string): Snapshot | undefined {
  const file = snapshotFiles(dir).at(-1)
  return file === undefined ? undefined : readSnapshot(file)
}
