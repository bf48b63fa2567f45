/**
 * The head of an archive of pg_dump, read as it comes: what was dumped from where, and the table of contents. Format 1.14
 * to 1.16, that is PostgreSQL 12 to 18; a later one is read as the last that is known.
 */
import { isUtf8 } from 'node:buffer'
import { identifier } from '../postgres-common/sql.ts'

export type Section = 'pre-data' | 'data' | 'post-data'
/** By their numbers in an archive. */
const SECTIONS: Record<number, Section> = { 2: 'pre-data', 3: 'data', 4: 'post-data' }

export interface Entry {
  id: number
  /** In the catalogue of the source; of rows, that of their table. */
  oid: number
  /** `TABLE`, `TABLE DATA`, `SEQUENCE SET`, `ACL`, … */
  kind: string
  /** Its name, without quotes. */
  name: string
  schema: string
  owner: string
  sql: string
  /** Of rows, the statement that loads them. */
  copy: string
  /** In the directory format, the file with its data. */
  file: string
  /** Ids of the entries that it depends on. */
  needs: number[]
  /** Of a comment or a right, that of its object. Entries of a script have neither this nor the next two. */
  section?: Section
  /** The statement that removes it. */
  drop?: string
  /** Empty for that of the database. */
  tablespace?: string
}

/** `"schema"."name"`. */
export const sqlNameOf = ({ schema, name }: Entry): string => `${identifier(schema)}.${identifier(name)}`

/** The table and the columns of a COPY statement, as SQL. */
export function copyTarget(copy: string): { name: string; columns: string } {
  const [, name, columns = ''] = COPIED.exec(copy) ?? []
  if (name === undefined) throw new Error(`the archive loads rows in an unknown way: ${copy}`)
  return { name, columns }
}

const COPIED = /^COPY ((?:"(?:[^"]|"")+"|[^\s".]+)\.(?:"(?:[^"]|"")+"|[^\s".]+)) (?:\(([\s\S]*)\) )?/

/** Of rows that were dumped with `--inserts`: the server may take some and refuse others. */
export const hasInserts = ({ copy }: Entry): boolean => copy === ''

/** The table that rows are sent to, as SQL. */
export const targetOf = (entry: Entry): string => (hasInserts(entry) ? sqlNameOf(entry) : copyTarget(entry.copy).name)

/** Some partitions are loaded through their parent, which has the rows of the others, too. */
export const isLoadedDirectly = (entry: Entry): boolean => unquoted(targetOf(entry)) === unquoted(sqlNameOf(entry))
const unquoted = (name: string): string => name.replaceAll('"', '')

/** The directory format calls itself tar, whose files it has. */
const FORMATS = { custom: 1, directory: 3 } as const

/** Raised where the bytes that are there end within a value; nothing was read then. */
class Short extends Error {}
const SHORT = new Short()

export class UnknownArchive extends Error {}

/** A number is a sign and four bytes. */
export const NUMBER_BYTES = 5

export interface Head {
  /** Takes the next bytes; gives those that are read, corrected, and, once the head is at its end, what follows it. */
  take(chunk: Buffer): { head: Buffer; rest?: Buffer }
  entries: Entry[]
  /** By pg_dump itself. */
  compressed(): boolean
}

/** May change the statement of an entry, but not its length. */
export type Correct = (sql: Buffer, kind: string) => void

/** Where the data of an entry begins in the file: with it pg_restore reads nothing else. Undefined where it is not there. */
export type PlaceOf = (id: number) => number | undefined

export function readHead(correct: Correct, placeOf: PlaceOf = () => undefined): Head {
  const entries: Entry[] = []
  let pending: Buffer = Buffer.alloc(0)
  let archive: Archive | undefined

  const take = (chunk: Buffer): { head: Buffer; rest?: Buffer } => {
    pending = pending.length === 0 ? chunk : Buffer.concat([pending, chunk])
    let at = 0
    try {
      if (!archive) {
        const cursor = cursorOf(pending, 0)
        archive = readBeginning(cursor)
        at = cursor.at
      }
      while (entries.length < archive.expected) {
        const cursor = cursorOf(pending, at)
        entries.push({ section: entries.at(-1)?.section ?? 'pre-data', ...readEntry(cursor, archive, correct, placeOf) })
        at = cursor.at
      }
    } catch (error) {
      if (error !== SHORT) throw error
      const head = pending.subarray(0, at)
      // A copy: whoever gave the chunk may use its memory again.
      pending = Buffer.from(pending.subarray(at))
      return { head }
    }
    return { head: pending.subarray(0, at), rest: pending.subarray(at) }
  }
  return { take, entries, compressed: () => archive?.compressed ?? false }
}

interface Archive {
  minor: number
  format: number
  compressed: boolean
  /** How many entries there are. */
  expected: number
}

type Cursor = ReturnType<typeof cursorOf>

function cursorOf(bytes: Buffer, from: number) {
  const cursor = {
    at: from,
    /** Says where the data of an entry begins; 2 is for a place that is known. */
    place(at: number | undefined): void {
      const start = cursor.skip(1 + OFFSET_BYTES)
      if (at === undefined) return
      bytes[start] = 2
      bytes.writeBigUInt64LE(BigInt(at), start + 1)
    },
    /** Where the next `length` bytes begin. */
    skip(length: number): number {
      const start = cursor.at
      if (start + length > bytes.length) throw SHORT
      cursor.at += length
      return start
    },
    byte: () => bytes[cursor.skip(1)] as number,
    number(): number {
      const start = cursor.skip(NUMBER_BYTES)
      const value = bytes.readUInt32LE(start + 1)
      return bytes[start] === 0 ? value : -value
    },
    text(change?: (text: Buffer) => void): string {
      const length = cursor.number()
      if (length <= 0) return ''
      const start = cursor.skip(length)
      const text = bytes.subarray(start, start + length)
      change?.(text)
      // In a database of another encoding as single bytes, so that two names never become one.
      return text.toString(isUtf8(text) ? 'utf8' : 'latin1')
    },
  }
  return cursor
}

function readBeginning(cursor: Cursor): Archive {
  const magic = String.fromCharCode(...Array.from({ length: 5 }, () => cursor.byte()))
  const [major, minor, , numberBytes] = [cursor.byte(), cursor.byte(), cursor.byte(), cursor.byte(), cursor.byte()]
  const format = cursor.byte()
  if (magic !== 'PGDMP' || major !== 1 || minor < 14 || numberBytes !== NUMBER_BYTES - 1)
    throw new UnknownArchive(`this archive of pg_dump cannot be read: ${JSON.stringify(magic)}, format ${major}.${minor}`)
  // How it is compressed; since 1.15 as one byte.
  const compressed = (minor >= 15 ? cursor.byte() : cursor.number()) !== 0
  for (let field = 0; field < 7; field += 1) cursor.number()
  for (const _ of ['database', 'server version', 'pg_dump version']) cursor.text()
  return { minor, format, compressed, expected: cursor.number() }
}

function readEntry(cursor: Cursor, { minor, format }: Archive, correct: Correct, placeOf: PlaceOf): Entry {
  const id = cursor.number()
  cursor.number()
  cursor.text()
  const oid = Number(cursor.text())
  const name = cursor.text()
  const kind = cursor.text()
  const section = SECTIONS[cursor.number()]
  const sql = cursor.text((text) => correct(text, kind))
  const drop = cursor.text()
  const copy = cursor.text()
  const schema = cursor.text()
  const tablespace = cursor.text()
  cursor.text()
  if (minor >= 16) cursor.number()
  const owner = cursor.text()
  cursor.text()
  const needs: number[] = []
  for (let other = cursor.text(); other !== ''; other = cursor.text()) needs.push(Number(other))
  const file = format === FORMATS.directory ? cursor.text() : ''
  if (format === FORMATS.custom) cursor.place(placeOf(id))
  return { id, oid, kind, name, schema, owner, sql, copy, file, needs, drop, tablespace, ...(section && { section }) }
}

const OFFSET_BYTES = 8
