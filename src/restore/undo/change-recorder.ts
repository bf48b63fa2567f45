/** Reads the tables of each step on both sides of its commit, and writes the differences to the files of a capture. */
import { writeFile } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { formatShortList } from '../../core/format.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'
import { toWarnings, type Warning } from '../../core/warnings.ts'
import { type Client, queryColumn, queryValue } from '../../postgres/restore/session-queries.ts'
import type { CapturedTable } from '../changes/captured-changes.ts'
import { type Definition, DefinitionChanges, readDefinitions } from './changed-definitions.ts'
import type { LinkTarget, Step } from './changed-pages.ts'
import {
  type ColumnSource,
  countEqualRows,
  describeTables,
  type OriginalTable,
  type ReadableTable,
  type ReplayedTable,
  readPages,
  readWholeTable,
} from './replayed-tables.ts'
import { compareByAddress, compareByValue, LineWriter, listBoth, RowSpool } from './row-spool.ts'

/** The OIDs of `pg_largeobject` and `pg_largeobject_metadata`. */
const LARGE_OBJECT_CATALOGS = [2613, 2995]
/** The most serious comes first. */
const DDL_ORDER = ['dropped', 'truncated', 'altered'] as const

/** The rows of a table on one side of a commit: from the changed pages, from the whole table, or both. */
interface Reading {
  table: ReadableTable
  pages?: RowSpool
  whole?: RowSpool
}

/** The state of a step whose commit is not recorded yet. */
interface OpenStep {
  /** By OID. */
  readings: Map<number, Reading>
  definitions?: Definition[]
}

/** The output for one table. */
interface Entry {
  original: OriginalTable
  versions: LineWriter
  hasRows: boolean
  ddl?: CapturedTable['ddl']
}

/** The effect of a commit on one table or partition. */
interface TableChange {
  original: OriginalTable
  oid: number
  ddl?: CapturedTable['ddl']
  compare: typeof listBoth
  before?: RowSpool
  after?: RowSpool
}

/** The tables before the first step. `isDumped` is false for a table that the dump lacks. */
export type OriginalTables = Map<number, OriginalTable & { isDumped: boolean }>

/** Records one replay. A method that has failed on a lock can be called again with another session. */
export class ChangeRecorder {
  readonly #originals: OriginalTables
  readonly #into: string
  readonly #spoolDir: string
  /** By the OID of the original table. */
  readonly #entries = new Map<number, Entry>()
  readonly #open = new Map<Step, OpenStep>()
  /** The tables that a step has dropped, by the name that they had then. */
  readonly #dropped = new Map<string, OriginalTable>()
  /** The dropped tables, by the OID of the table that has taken their name. */
  readonly #replaced = new Map<number, OriginalTable>()
  readonly #created = new Set<number>()
  /** By step and file node. */
  readonly #linkTargets = new Map<string, LinkTarget>()
  readonly #definitions = new DefinitionChanges()
  /** The changed tables whose rows cannot be recorded. */
  readonly #missed = new Set<string>()
  #hasLargeObjects = false

  constructor(originals: OriginalTables, { into, spoolDir }: { into: string; spoolDir: string }) {
    this.#originals = originals
    this.#into = into
    this.#spoolDir = spoolDir
  }

  /** Reads tables just before a step locks them. No other transaction can change them until its commit. */
  async readBeforeLock(client: Client, step: Step, oids: readonly number[]): Promise<void> {
    await this.#readBefore(client, step, (await describeTables(client, oids, new Map())).tables)
  }

  /** Reads the remaining tables of a step, just before its commit record. */
  async readBeforeCommit(client: Client, step: Step): Promise<void> {
    const { tables, catalogs } = await describeTables(client, listLocked(step), step.pages)
    const open = await this.#readBefore(client, step, tables)
    this.#hasLargeObjects ||= catalogs.some((oid) => LARGE_OBJECT_CATALOGS.includes(oid))
    if (catalogs.length > 0 || step.transaction.removed.length > 0) open.definitions = await readDefinitions(client)
  }

  /**
   * Reads the tables of a step just after its commit record, and writes the differences.
   *
   * @param hidesUserCode - True if the session can query any table.
   * @returns False if a table needs such a session.
   */
  async readAfterCommit(client: Client, step: Step, hidesUserCode: boolean): Promise<boolean> {
    // A step that has changed no catalog has left the descriptions as they were.
    const { readings, definitions } = this.#open.get(step) as OpenStep
    const tables = definitions
      ? (await describeTables(client, [...readings.keys(), ...listLocked(step)], step.pages)).tables
      : [...readings.values()].map(({ table }) => table)
    // The step itself can make a query unsafe, with a new index.
    if (!hidesUserCode && tables.some(({ oid, isSafe }) => !isSafe && readings.get(oid)?.pages)) return false
    const current = new Map(tables.map((table) => [table.oid, table]))
    const newDefinitions = definitions && (await readDefinitions(client))

    // Dropped tables come first, because a new table can take the place of one.
    const changes: (TableChange | undefined)[] = []
    for (const reading of readings.values())
      if (!current.has(reading.table.oid)) changes.push(this.#describeDrop(reading, readings, current))
    for (const table of tables) changes.push(await this.#readChange(client, step, readings.get(table.oid), table))

    // All queries have succeeded, so nothing is written twice.
    for (const change of changes) if (change) await this.#write(step, change)
    if (definitions && newDefinitions) this.#definitions.add(definitions, newDefinitions)
    for (const { pages, whole } of readings.values()) for (const spool of [pages, whole]) await spool?.remove()
    this.#open.delete(step)
    return true
  }

  /** Counts the equal rows of the tables without a key, after the last step. Returns false like `readAfterCommit`. */
  async writeCounts(client: Client, hidesUserCode: boolean): Promise<boolean> {
    for (const { original } of this.#listEntries().filter(({ original }) => original.key.length === 0)) {
      const roots = [
        original.oid,
        ...[...this.#replaced].flatMap(([oid, old]) => (old.oid === original.oid ? oid : [])),
      ]
      const sql = `select r.oid from unnest($1::oid[]) r (oid) union select p.relid::oid from unnest($1::oid[]) r (oid), pg_partition_tree(r.oid) p`
      const { tables } = await describeTables(client, await queryColumn<number>(client, sql, roots), new Map())
      const parts = tables.filter(hasRows).map((table) => ({ table, columns: this.#matchColumns(original, table) }))
      if (!hidesUserCode && parts.some(({ table }) => !table.isSafe)) return false

      const counts = new LineWriter(this.#pathOf(original, 'counts'))
      for await (const lines of parts.length > 0 ? countEqualRows(client, parts) : []) {
        for (const line of lines) counts.add(line)
        await counts.flushIfFull()
      }
      await counts.flush()
    }
    return true
  }

  findLinkTarget(step: number, file: number): LinkTarget | undefined {
    return this.#linkTargets.get(`${step} ${file}`)
  }

  /** Completes the files of the versions, and creates empty files for the links. */
  async finish(): Promise<{ tables: CapturedTable[]; oids: number[]; definitions: string[]; warnings: Warning[] }> {
    const entries = this.#listEntries()
    const tables = await Array.fromAsync(entries, async ({ original, versions, ddl }): Promise<CapturedTable> => {
      const links = this.#pathOf(original, 'links')
      await versions.flush()
      await writeFile(links, '', { mode: 0o600 })
      return {
        name: unquoteKeywords(original.name),
        columns: original.columns.map(({ name }) => name),
        key: original.key,
        ddl,
        versions: basename(versions.path),
        links: basename(links),
        counts: original.key.length === 0 ? basename(this.#pathOf(original, 'counts')) : undefined,
      }
    })
    const missed = `The changes in ${formatShortList([...this.#missed])} are not undone. Such a table is excluded from the backups, is newer than the start of the mistake, or has become unlogged`
    return {
      tables,
      oids: entries.map(({ original }) => original.oid),
      definitions: this.#definitions.list(),
      warnings: toWarnings(
        'not-restored',
        this.#missed.size > 0 ? missed : undefined,
        this.#hasLargeObjects
          ? 'The mistake has also changed large objects. Only the missing objects that restored values refer to come back'
          : undefined,
      ),
    }
  }

  #listEntries(): Entry[] {
    const entries = [...this.#entries.values()].filter(({ hasRows, ddl }) => hasRows || ddl)
    return entries.sort((a, b) => a.original.name.localeCompare(b.original.name))
  }

  #pathOf({ oid }: OriginalTable, kind: 'versions' | 'links' | 'counts'): string {
    return join(this.#into, `${kind}-${oid}`)
  }

  /** Returns the dumped table that has or had this OID. */
  #findOriginal(oid: number): OriginalTable | undefined {
    const original = this.#originals.get(oid)
    return this.#replaced.get(oid) ?? (original?.isDumped ? original : undefined)
  }

  async #readBefore(client: Client, step: Step, tables: readonly ReadableTable[]): Promise<OpenStep> {
    const open = this.#open.get(step) ?? { readings: new Map() }
    this.#open.set(step, open)
    const locked = new Set(listLocked(step))
    const removed = new Set(step.transaction.removed.map(({ file }) => file))

    // Only the commit shows whether a column was dropped. Each such change updates `pg_attribute`.
    const columnsSql = `select pg_relation_filenode('pg_attribute')`
    const isLocking = tables.some(({ oid }) => locked.has(oid))
    const mayAlter = isLocking && step.pages.get(await queryValue<number>(client, columnsSql))?.hasUpdates

    for (const table of tables.filter(({ oid }) => !open.readings.has(oid))) {
      const original = this.#findOriginal(getRoot(table).oid)
      const reading: Reading = { table }
      if (original && hasRows(table)) {
        const columns = this.#matchColumns(original, table)
        const pages = step.pages.get(table.file)
        const losesFile = removed.has(table.file)
        if (pages && table.isSafe && !losesFile)
          reading.pages = await RowSpool.fill(this.#spoolDir, readPages(client, table, columns, pages))
        if (losesFile || (pages && !table.isSafe) || (mayAlter && locked.has(table.oid)))
          reading.whole = await RowSpool.fill(this.#spoolDir, readWholeTable(client, table, columns, !losesFile))
      }
      open.readings.set(table.oid, reading)
    }
    return open
  }

  /** The rows of a dropped partition belong to the highest table that was dropped with it. */
  #describeDrop(
    { table, whole }: Reading,
    readings: OpenStep['readings'],
    current: Map<number, ReadableTable>,
  ): TableChange | undefined {
    const top = table.ancestors.findLast(({ oid }) => readings.has(oid) && !current.has(oid)) ?? table
    const root = this.#findOriginal(getRoot(table).oid)
    const own = this.#findOriginal(top.oid)
    if (!root) return this.#miss(table)
    if (!own) return { original: root, oid: table.oid, compare: listBoth, before: whole }

    // The rows were read in the order of the root's columns, and a partition can have another order.
    const original = own === root ? root : { ...own, columns: root.columns }
    this.#dropped.set(top.name, original)
    return { original, oid: table.oid, ddl: 'dropped', compare: listBoth, before: whole }
  }

  async #readChange(
    client: Client,
    step: Step,
    before: Reading | undefined,
    table: ReadableTable,
  ): Promise<TableChange | undefined> {
    const { oid } = table
    if (!before) this.#created.add(oid)
    const hasChangedPages = step.pages.has(table.file) || step.pages.has(before?.table.file ?? 0)
    const known = before && this.#findOriginal(getRoot(before.table).oid)
    const original = known ?? this.#findReplaced(table) ?? this.#findOriginal(getRoot(table).oid)
    const hasNewFile = before !== undefined && before.table.file !== table.file
    if (!original) return hasChangedPages || (hasNewFile && table.isLogged) ? this.#miss(table) : undefined
    if (!table.isLogged) return hasChangedPages ? this.#miss(table) : undefined

    const columns = this.#matchColumns(original, table)
    const readWhole = async (withAddresses: boolean) =>
      hasRows(table) ? RowSpool.fill(this.#spoolDir, readWholeTable(client, table, columns, withAddresses)) : undefined

    // A new partition, or a table in the place of a dropped one, has only added rows.
    if (!before || !known) return { original, oid, compare: listBoth, after: await readWhole(false) }
    if (!before.table.isLogged) return undefined

    // A rewrite without changed pages, such as VACUUM FULL, keeps all values.
    const ddl = classifyDdl(step, this.#matchColumns(original, before.table), before.table, table)
    if (ddl || (hasNewFile && hasChangedPages))
      return { original, oid, ddl, compare: listBoth, before: before.whole, after: await readWhole(!hasNewFile) }

    const pages = step.pages.get(table.file)
    if (!pages) return undefined
    if (!before.pages)
      return { original, oid, compare: compareByValue, before: before.whole, after: await readWhole(false) }
    const after = await RowSpool.fill(this.#spoolDir, readPages(client, table, columns, pages))
    return { original, oid, compare: compareByAddress, before: before.pages, after }
  }

  /** Returns the dropped table whose name a table, or its root, has taken. */
  #findReplaced(table: ReplayedTable): OriginalTable | undefined {
    const root = getRoot(table)
    const original = this.#dropped.get(root.name)
    if (original && !this.#findOriginal(root.oid)) this.#replaced.set(root.oid, original)
    return this.#replaced.get(root.oid)
  }

  /** A table that a step has created is reported as a definition instead. */
  #miss(table: ReplayedTable): undefined {
    const root = getRoot(table)
    if (!this.#created.has(root.oid)) this.#missed.add(unquoteKeywords(root.name))
  }

  /** Finds each original column by its name or, if it was renamed, by the number that it had in this table. */
  #matchColumns(original: OriginalTable, { oid, columns }: ReplayedTable): ColumnSource[] {
    const names = new Set(columns.map(({ name }) => name))
    return original.columns.map(({ name }) => {
      if (names.has(name)) return name
      const number = this.#originals.get(oid)?.columns.find((column) => column.name === name)?.number
      return columns.find((column) => column.number === number)?.name
    })
  }

  #getEntry(original: OriginalTable): Entry {
    const entry = this.#entries.get(original.oid) ?? {
      original,
      versions: new LineWriter(this.#pathOf(original, 'versions')),
      hasRows: false,
    }
    this.#entries.set(original.oid, entry)
    return entry
  }

  async #write(step: Step, { original, oid, ddl, compare, before, after }: TableChange): Promise<void> {
    const entry = this.#getEntry(original)
    entry.ddl = DDL_ORDER.find((kind) => kind === ddl || kind === entry.ddl)
    if (entry.ddl === 'dropped' && ddl !== 'dropped' && this.#replaced.has(oid)) entry.ddl = 'truncated'

    await compare(before, after, {
      add(isAdded, line) {
        entry.versions.add(`${step.number}\t${isAdded ? 't' : 'f'}\t${oid}\t${line}`)
        entry.hasRows = true
      },
      flushIfFull: () => entry.versions.flushIfFull(),
    })
    await after?.remove()

    const file = this.#open.get(step)?.readings.get(oid)?.table.file ?? 0
    if (entry.hasRows && step.pages.has(file))
      this.#linkTargets.set(`${step.number} ${file}`, { oid, path: this.#pathOf(original, 'links') })
  }
}

const listLocked = ({ transaction }: Step): number[] => transaction.events.flatMap(({ locked }) => locked ?? [])

const getRoot = (table: ReplayedTable): { oid: number; name: string } => table.ancestors.at(-1) ?? table

/** A standby cannot read an unlogged table. */
const hasRows = ({ file, isLogged }: ReplayedTable): boolean => file !== 0 && isLogged

function classifyDdl(
  { transaction }: Step,
  needed: readonly ColumnSource[],
  before: ReplayedTable,
  after: ReplayedTable,
): CapturedTable['ddl'] {
  // A rewrite copies the rows into a new table, which it locks too, or into another tablespace.
  const isRewrite =
    before.tablespace !== after.tablespace || transaction.events.some(({ locked }) => locked === after.file)
  if (before.file !== after.file && !isRewrite) return 'truncated'

  const isKept = ({ number, type }: ReplayedTable['columns'][number]) =>
    after.columns.some((column) => column.number === number && column.type === type)
  return before.columns.every((column) => !needed.includes(column.name) || isKept(column)) ? undefined : 'altered'
}
