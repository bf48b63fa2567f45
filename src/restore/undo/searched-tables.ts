/** Finds the files of the searched tables, and infers from a transaction's locks and files how it changed them. */
import type { UndoCandidate } from '../../contract/undo.ts'
import { matchTables } from '../../core/points/table-history.ts'
import type { TableFiles } from '../../core/records/table-activity.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'
import { readTableFiles } from '../../postgres/backup/table-files.ts'
import { type Client, queryRow } from '../../postgres/restore/session-queries.ts'
import type { TableFamily } from './propose-candidates.ts'
import type { WalTransaction } from './read-transactions.ts'

/** The catalog of the live database. */
export interface LiveCatalog {
  oid: number
  tables: TableFiles
  /** The file node of `pg_attribute`. */
  columnsFile: number
  /** `<table OID>/<transaction ID>` for each dropped column. */
  columnDrops: string[]
}

const LIVE_CATALOG_SQL = `select d.oid, pg_relation_filenode('pg_attribute') as "columnsFile",
    array(select concat(a.attrelid, '/', a.xmin) from pg_attribute a where a.attisdropped) as "columnDrops"
  from pg_database d where d.datname = current_database()`

/** Reads only catalogs, and locks no table. */
export const readLiveCatalog = async (live: Client): Promise<LiveCatalog> => ({
  ...(await queryRow<LiveCatalog>(live, LIVE_CATALOG_SQL)),
  tables: await readTableFiles(live),
})

/** The file node of `pg_attribute` until its first rewrite. */
const INITIAL_COLUMNS_FILE = 1249

/** A searched table, or one of its partitions or children. `root` is the name of the searched table. */
interface TablePart {
  oid: number
  name: string
  root: string
  /** The most rows that a dump has of it. */
  rows: number
}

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

/** The most serious comes first. */
const DDL_ORDER: UndoCandidate['ddl'][] = ['dropped', 'truncated', 'column-dropped', 'altered', 'rewritten']

/** The searched tables in all known catalogs of one database. */
export class SearchedTables {
  /** By OID. */
  readonly parts = new Map<number, TablePart>()
  /** By file node. */
  readonly files = new Map<number, TablePart>()
  /** One for each typed name. */
  readonly families: TableFamily[]
  readonly #knownOids = new Set<number>()
  readonly #liveOids: Set<number> | undefined
  readonly #typedNames: readonly string[]
  readonly #live: LiveCatalog | undefined

  constructor(typedNames: readonly string[], live: LiveCatalog | undefined) {
    this.#typedNames = typedNames
    this.families = typedNames.map((name) => ({ name, ancestors: [], descendants: [] }))
    this.#live = live
    this.#liveOids = live && new Set(Object.values(live.tables).map(([oid]) => oid))
    if (live) this.addCatalog(live.tables)
  }

  /** Adds the catalog of a dump, and its numbers of rows. */
  addCatalog(tables: TableFiles, counts: Record<string, { rows: number }> = {}): void {
    for (const [oid] of Object.values(tables)) this.#knownOids.add(oid)
    for (const { oid, file, name, root } of listTableParts(tables, this.#typedNames)) {
      const part = this.parts.get(oid) ?? { oid, name: unquoteKeywords(name), root: unquoteKeywords(root), rows: 0 }
      part.rows = Math.max(part.rows, counts[name]?.rows ?? 0)
      this.parts.set(oid, part)
      // The first file of a table is named after its OID.
      if (file !== 0) this.files.set(oid, part).set(file, part)
    }
    for (const family of this.families) {
      const parts = listTableParts(tables, [family.name])
      const ancestors = parts.flatMap(({ name, root }) => (name === root ? listAncestors(tables, name) : []))
      family.ancestors = [...new Set([...family.ancestors, ...ancestors])]
      family.descendants = [...new Set([...family.descendants, ...parts.map(({ name }) => name)])]
    }
  }

  /** Returns the change of the searched tables. It has no `table` if the transaction has not touched them. */
  describe(transaction: WalTransaction): UndoCandidate {
    const { xid, lsn, at: time, files, events, isPartial } = transaction
    const candidate: UndoCandidate = {
      xid,
      lsn,
      time,
      table: undefined,
      deleted: 0,
      updated: 0,
      inserted: 0,
      transactions: 1,
      undo: [String(xid)],
      tables: [],
      isPartial,
    }
    for (const [file, { deleted, updated }] of files) {
      const root = this.files.get(file)?.root
      if (root === undefined) continue
      candidate.table = (candidate.table ?? root) === root ? root : this.#typedNames.join(', ')
      candidate.deleted += deleted
      candidate.updated += updated
    }
    if (events.length === 0) return candidate

    const byChange = Map.groupBy(this.#listLocked(transaction), (part) => this.#classify(transaction, part))
    const ddl = DDL_ORDER.find((kind) => byChange.has(kind))
    const [part, ...others] = (ddl && byChange.get(ddl)) ?? []
    if (!part) return candidate
    const dumpedRows = others.reduce((sum, { rows }) => sum + rows, part.rows) || undefined
    const isWhole = others.length > 0 || candidate.table !== undefined
    const table = isWhole ? part.root : part.name
    return {
      ...candidate,
      table,
      ddl,
      isPartition: table !== part.root || undefined,
      dumpedRows,
    }
  }

  /** Returns true if a transaction has dropped a table that was created after the last dump before it. */
  dropsUnknownTable({ events, removed }: WalTransaction): boolean {
    const isUnknown = ({ locked }: (typeof events)[number]) => locked !== undefined && !this.#knownOids.has(locked)
    return removed.length > 0 && events.slice(0, 1).some(isUnknown) && events.every(({ file }) => file === undefined)
  }

  /** Returns true if a transaction has locked a searched table, and has replaced files. */
  mayReplaceFile(transaction: WalTransaction): boolean {
    return transaction.removed.length > 0 && this.#listLocked(transaction).length > 0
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
        if (Boolean(old) === Boolean(created) || created?.file === part.oid) return []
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
    return [...new Set(events.flatMap(({ locked = 0 }) => this.parts.get(locked) ?? []))]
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
    const isReplaced = this.#knownOids.has(file?.file ?? 0) && !created
    if (old && (!file || isReplaced) && !this.#liveOids?.has(part.oid)) return 'dropped'
    const isMoved = old !== undefined && old.tablespace !== file?.tablespace
    if ((old || created) && !isNewTable && !isMoved) return 'truncated'

    if ([xid, ...subxids].some((id) => this.#live?.columnDrops.includes(`${part.oid}/${id}`))) return 'column-dropped'
    if ([INITIAL_COLUMNS_FILE, this.#live?.columnsFile ?? 0].some((node) => files.get(node)?.updated)) return 'altered'
    return old || created ? 'rewritten' : undefined
  }
}
