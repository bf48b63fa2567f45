/** Finds the files of the tables, and infers from a transaction's locks and files how it changed them. */
import type { ChangeCounts, TouchedTable, UndoCandidate } from '../../contract/undo.ts'
import { matchTables } from '../../core/points/table-history.ts'
import type { TableFiles } from '../../core/records/table-activity.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'
import { readTableFiles } from '../../postgres/backup/table-files.ts'
import { type Client, queryRow } from '../../postgres/restore/session-queries.ts'
import type { TableFamily } from './propose-candidates.ts'
import type { WalTransaction } from './read-transactions.ts'
import { DDL_ORDER, type SearchedChanges, type TransactionChanges } from './transaction-groups.ts'

/** The catalog of the live database. */
export interface LiveCatalog {
  oid: number
  tables: TableFiles
  /** The file node of `pg_attribute`. */
  columnsFile: number
  /** `<table OID>/<transaction ID>` for each dropped column. */
  columnDrops: string[]
  /** The OIDs of the referring and the referenced table of each foreign key. */
  foreignKeys: [number, number][]
}

const LIVE_CATALOG_SQL = `select d.oid, pg_relation_filenode('pg_attribute') as "columnsFile",
    array(select concat(a.attrelid, '/', a.xmin) from pg_attribute a where a.attisdropped) as "columnDrops",
    (select coalesce(json_agg(array[k.conrelid, k.confrelid]::int8[]), '[]') from pg_constraint k where k.contype = 'f') as "foreignKeys"
  from pg_database d where d.datname = current_database()`

/** Reads only catalogs, and locks no table. */
export const readLiveCatalog = async (live: Client): Promise<LiveCatalog> => ({
  ...(await queryRow<LiveCatalog>(live, LIVE_CATALOG_SQL)),
  tables: await readTableFiles(live),
})

/** The file node of `pg_attribute` until its first rewrite. */
const INITIAL_COLUMNS_FILE = 1249

/** A table, partition or child. */
interface TablePart {
  oid: number
  name: string
  /** Its topmost ancestor, if it has one. */
  top?: TablePart
  /** The searched table that it is, or belongs to. */
  root?: TablePart
  /** The most rows that a dump has of it. */
  rows: number
}

/** An import may also update a few rows, such as counters. It has this many times as many inserts. */
export const IMPORT_FACTOR = 10

const createCounts = (): ChangeCounts => ({ deleted: 0, updated: 0, inserted: 0 })

/** Lists the tables that the typed names mean in a catalog, with their descendants. */
export function listTableParts(tables: TableFiles, typedNames: readonly string[]) {
  const children = Map.groupBy(Object.keys(tables), (name) => tables[name]?.[2])
  const list = (name: string, root: string): { oid: number; file: number; name: string; root: string }[] => {
    const [oid = -1, file = 0] = tables[name] ?? []
    return [{ oid, file, name, root }, ...(children.get(oid) ?? []).flatMap((child) => list(child, root))]
  }
  return typedNames.flatMap((typed) => matchTables(typed, Object.keys(tables))).flatMap((name) => list(name, name))
}

function listAncestors(tables: TableFiles, name: string): string[] {
  const parent = Object.keys(tables).find((other) => tables[other]?.[0] === tables[name]?.[2])
  return parent === undefined ? [] : [parent, ...listAncestors(tables, parent)]
}

/** The tables in all known catalogs of one database. Without typed names, all of them are searched. */
export class SearchedTables {
  /** By file node. */
  readonly files = new Map<number, TablePart>()
  /** One for each typed name. */
  readonly families: TableFamily[]
  /** False if no catalog has a searched table. */
  isKnown = false
  /** By OID. */
  readonly #parts = new Map<number, TablePart>()
  /** The names of the tables that refer to a table: directly, and also through other tables. */
  readonly #children = new Map<string, string[]>()
  readonly #dependents = new Map<string, Set<string>>()
  /** The OIDs of the live searched tables that no dump has. */
  readonly #undumped = new Set<number>()
  readonly #liveOids: Set<number> | undefined
  readonly #typedNames: readonly string[]
  readonly #live: LiveCatalog | undefined

  constructor(typedNames: readonly string[], live: LiveCatalog | undefined) {
    this.#typedNames = typedNames
    this.families = typedNames.map((name) => ({ name, ancestors: [], descendants: [] }))
    this.#live = live
    this.#liveOids = live && new Set(Object.values(live.tables).map(([oid]) => oid))
    if (live) this.addCatalog(live.tables)
    for (const { oid, name, root } of listTableParts(live?.tables ?? {}, typedNames))
      if (name === root) this.#undumped.add(oid)
    for (const oids of live?.foreignKeys ?? []) {
      const [child, parent] = oids.map((oid) => this.#parts.get(oid)).map((part) => (part?.top ?? part)?.name)
      if (child && parent) this.#children.set(parent, [...(this.#children.get(parent) ?? []), child])
    }
  }

  /** Adds the catalog of a dump, and its numbers of rows. */
  addCatalog(tables: TableFiles, counts: Record<string, { rows: number }> = {}): void {
    const added: TablePart[] = []
    for (const [name, [oid, file]] of Object.entries(tables)) {
      const part = this.#parts.get(oid) ?? { oid, name: unquoteKeywords(name), rows: 0 }
      if (!this.#parts.has(oid)) added.push(part)
      part.rows = Math.max(part.rows, counts[name]?.rows ?? 0)
      this.#parts.set(oid, part)
      this.#undumped.delete(oid)
      // The first file of a table is named after its OID.
      if (file !== 0) this.files.set(oid, part).set(file, part)
    }

    const parents = new Map(Object.values(tables).map(([oid, , parent]) => [oid, parent]))
    for (const part of added) {
      for (let oid = parents.get(part.oid); oid; oid = parents.get(oid)) part.top = this.#parts.get(oid)
      if (this.#typedNames.length === 0) part.root = part.top ?? part
    }
    const searched = listTableParts(tables, this.#typedNames)
    for (const { oid, root } of searched)
      (this.#parts.get(oid) as TablePart).root ??= this.#parts.get(tables[root]?.[0] ?? 0)
    this.isKnown ||= searched.length > 0 || this.#typedNames.length === 0

    for (const family of this.families) {
      const parts = listTableParts(tables, [family.name])
      const ancestors = parts.flatMap(({ name, root }) => (name === root ? listAncestors(tables, name) : []))
      family.ancestors = [...new Set([...family.ancestors, ...ancestors])]
      family.descendants = [...new Set([...family.descendants, ...parts.map(({ name }) => name)])]
    }
  }

  /** Sums up the changes of a transaction by table. Ignores catalogs and unknown files. */
  describe(transaction: WalTransaction): TransactionChanges {
    const tables = new Map<string, ChangeCounts>()
    const getCounts = ({ name }: TablePart) =>
      tables.get(name) ?? (tables.set(name, createCounts()).get(name) as ChangeCounts)
    const searched: SearchedChanges = createCounts()

    // The rows that a rewrite copies into a new file do not count as inserts.
    const locked = transaction.events.length > 0 ? this.#listLocked(transaction) : []
    const copies = locked
      .filter((part) => (this.#classify(transaction, part) ?? 'truncated') !== 'truncated')
      .map((part) => this.#findFiles(transaction, part).created?.file)
    for (const [file, { deleted, updated, inserted }] of transaction.files) {
      const part = this.files.get(file)
      if (!part) continue
      for (const counts of part.root ? [getCounts(part.top ?? part), searched] : [getCounts(part.top ?? part)]) {
        counts.deleted += deleted
        counts.updated += updated
        if (!copies.includes(file)) counts.inserted += inserted
      }
      if (part.root) searched.table ??= part.root.name
    }
    searched.inserted = Math.max(0, searched.inserted)

    if (locked.length > 0) {
      for (const [top, parts] of Map.groupBy(locked, (part) => part.top ?? part)) {
        const { ddl, partitions } = this.#describeDdl(transaction, parts, () => top) ?? {}
        if (ddl) Object.assign(getCounts(top), { ddl, partitions })
      }
      const parts = locked.filter(({ root }) => root)
      Object.assign(
        searched,
        this.#describeDdl(transaction, parts, (part) => part.root ?? part),
      )
    }
    const { shape, rows } = this.#findShape(tables)
    return { shape: transaction.isReplicated ? `replicated ${shape}` : shape, rows, tables, searched }
  }

  /** Lists the tables of some transactions: cascades last, and otherwise the searched and the most changed first. */
  listTouched({ tables, searched }: TransactionChanges): TouchedTable[] {
    const parents = [...tables].flatMap(([name, { deleted, ddl }]) => (deleted > 0 || ddl === 'truncated' ? name : []))
    const touched = [...tables].map(([table, counts]): TouchedTable => {
      const follows = (parent: string) =>
        this.#getDependents(parent).has(table) && !this.#getDependents(table).has(parent)
      const isCascade = (counts.deleted + counts.updated > 0 || counts.ddl === 'truncated') && parents.some(follows)
      return { table, ...counts, ...(isCascade && { isCascade }) }
    })
    const getRank = ({ isCascade, table }: TouchedTable) =>
      (isCascade ? 2 : 0) + (this.families.length > 0 && table === searched.table ? 0 : 1)
    const getSize = ({ ddl, deleted, updated, inserted }: TouchedTable) =>
      ddl ? Number.MAX_SAFE_INTEGER : deleted + updated + inserted
    return touched.sort((a, b) => getRank(a) - getRank(b) || getSize(b) - getSize(a))
  }

  #getDependents(table: string): Set<string> {
    let dependents = this.#dependents.get(table)
    if (dependents) return dependents
    dependents = new Set(this.#children.get(table))
    for (const child of dependents) for (const next of this.#children.get(child) ?? []) dependents.add(next)
    this.#dependents.set(table, dependents)
    return dependents
  }

  /**
   * Selects the most serious kind of change, and among its tables the one with the most dependents. The order of the
   * changes would not do: PostgreSQL deletes a parent before its children, and an ORM after them.
   */
  #findShape(tables: TransactionChanges['tables']): Pick<TransactionChanges, 'shape' | 'rows'> {
    const sum = createCounts()
    for (const { deleted, updated, inserted, ddl } of tables.values()) {
      sum.deleted += deleted
      sum.updated += updated
      sum.inserted += inserted
      sum.ddl ??= ddl
    }
    const verb = sum.deleted > 0 ? 'deleted' : sum.updated * IMPORT_FACTOR > sum.inserted ? 'updated' : 'inserted'
    let main: string | undefined
    for (const [name, counts] of tables) {
      if (!(sum.ddl ? counts.ddl : counts[verb] > 0)) continue
      const lead = main === undefined ? 1 : this.#getDependents(name).size - this.#getDependents(main).size
      if (lead > 0 || (lead === 0 && name < (main ?? ''))) main = name
    }
    const counts = tables.get(main ?? '')
    return { shape: `${counts?.ddl ?? verb} ${main}`, rows: Math.max(1, counts?.[verb] ?? 0) }
  }

  /** Returns the most serious DDL among some locked parts. `getTable` returns the table that a part counts for. */
  #describeDdl(transaction: WalTransaction, locked: TablePart[], getTable: (part: TablePart) => TablePart) {
    const byChange = Map.groupBy(locked, (part) => this.#classify(transaction, part))
    const ddl = DDL_ORDER.find((kind) => byChange.has(kind))
    const parts = (ddl && byChange.get(ddl)) ?? []
    if (!parts[0]) return undefined

    // A command for the whole table locks it. But so does the drop of a partition, which the table outlives.
    const table = getTable(parts[0])
    const isWhole =
      parts.includes(table) ||
      (ddl === 'dropped' ? parts.length > 1 && !this.#liveOids?.has(table.oid) : locked.includes(table))
    return {
      table: isWhole || parts.length > 1 ? table.name : parts[0].name,
      ddl,
      partitions: isWhole ? undefined : parts.length,
      isPartition: !isWhole || undefined,
      dumpedRows: parts.reduce((sum, { rows }) => sum + rows, 0) || undefined,
    }
  }

  /** Returns true if a transaction has dropped a table that was created after the last dump before it. */
  dropsUnknownTable({ events, removed }: WalTransaction): boolean {
    const isUnknown = ({ locked }: (typeof events)[number]) => locked !== undefined && !this.#parts.has(locked)
    return removed.length > 0 && events.slice(0, 1).some(isUnknown) && events.every(({ file }) => file === undefined)
  }

  /** Returns true if such a drop may have hit a searched table: one that no catalog has, or one that was created again. */
  mayDropSearchedTable({ events }: WalTransaction): boolean {
    return !this.isKnown || [...this.#undumped].some((oid) => events.every(({ locked = 0 }) => locked < oid))
  }

  /** Returns true if a transaction has locked a searched table, and has replaced files. */
  mayReplaceFile(transaction: WalTransaction): boolean {
    return transaction.removed.length > 0 && this.#listLocked(transaction).some(({ root }) => root)
  }

  /**
   * Adds the files that a table had between two rewrites, which no catalog shows.
   *
   * @param rewrites - Transactions for which `mayReplaceFile` is true, oldest first.
   * @returns The tables that had a further file next to such a transaction, which remains unknown.
   */
  learnFiles(rewrites: readonly WalTransaction[]): { name: string; at: string; side: 'before' | 'after' }[] {
    return rewrites.flatMap((transaction) =>
      this.#listLocked(transaction).flatMap((part) => {
        const { old, created, next } = this.#findFiles(transaction, part)
        if (!part.root || Boolean(old) === Boolean(created) || created?.file === part.oid) return []
        if (this.#classify(transaction, part) === 'dropped') return []

        // A command for one table creates its file first. With several tables, the order is ambiguous.
        const earlier = next ? transaction.events.filter(({ lsn }) => lsn < next.lsn) : []
        if (!old || !next?.file || earlier.some(({ locked }) => locked !== part.oid && locked !== next.file))
          return { name: part.name, at: transaction.at, side: old ? 'after' : 'before' }
        this.files.set(next.file, part)
        return []
      }),
    )
  }

  #listLocked({ events }: WalTransaction): TablePart[] {
    events.sort((a, b) => Number(a.lsn - b.lsn))
    return [...new Set(events.flatMap(({ locked = 0 }) => this.#parts.get(locked) ?? []))]
  }

  /** Returns the known files of a part that were removed and created, and the first new file after its lock. */
  #findFiles({ events, removed }: WalTransaction, part: TablePart) {
    const isOfPart = ({ file = 0 }) => this.files.get(file) === part
    const later = events.slice(events.findIndex(({ locked }) => locked === part.oid))
    return { old: removed.find(isOfPart), created: events.findLast(isOfPart), next: later.find(({ file }) => file) }
  }

  /** The result is a hint for the ranking. Only the two states of the table show the actual loss. */
  #classify(transaction: WalTransaction, part: TablePart): UndoCandidate['ddl'] {
    const { xid, subxids, events, files } = transaction
    const { old, created, next } = this.#findFiles(transaction, part)
    if (created?.file === part.oid) return undefined

    // A rewrite copies the rows into a new table, which it locks too, or into another tablespace.
    const file = created ?? next
    const isNewTable = events.some(({ locked }) => file && locked === file.file)
    const isReplaced = this.#parts.has(file?.file ?? 0) && !created
    if (old && (!file || isReplaced) && !this.#liveOids?.has(part.oid)) return 'dropped'
    const isMoved = old !== undefined && old.tablespace !== file?.tablespace
    if ((old || created) && !isNewTable && !isMoved) return 'truncated'

    if ([xid, ...subxids].some((id) => this.#live?.columnDrops.includes(`${part.oid}/${id}`))) return 'column-dropped'
    if ([INITIAL_COLUMNS_FILE, this.#live?.columnsFile ?? 0].some((node) => files.get(node)?.updated)) return 'altered'
    return old || created ? 'rewritten' : undefined
  }
}
