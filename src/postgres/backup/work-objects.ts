/**
 * Recognizes the objects that a tool such as pg_repack creates while it runs, and leaves behind if it is interrupted. A
 * backup has them like any other object. A restore of a dump leaves them out, and their rows never count as lost.
 */
import { formatShortList } from '../../core/format.ts'
import type { DatabaseContent, Manifest } from '../../core/records/schemas.ts'
import { parseQualifiedName } from '../../core/sql-lexer.ts'
import { listRecordedExtensions } from '../extensions.ts'
import { describeEntry, type TocEntry } from './dump-toc.ts'

type Versions = Pick<Manifest, 'versions'>

const listRules = (point: Versions) =>
  listRecordedExtensions(point).flatMap(({ name, workObjects }) => (workObjects ? { tool: name, ...workObjects } : []))

/** Returns true if an extension of the recovery point is known to have work objects. */
export const canHaveWorkObjects = (point: Versions): boolean => listRules(point).length > 0

/** Returns a test for work tables and their sequences. It takes a qualified SQL name, such as `repack.log_16384`. */
export function createWorkTableTest(point: Versions): (name: string) => boolean {
  const rules = listRules(point)
  return (qualified) =>
    rules.some(({ schema, names }) => {
      const [own, name = ''] = parseQualifiedName(qualified)
      return own === schema && names.test(name)
    })
}

/** Returns the statistics of a recovery point without its work tables and their sequences. */
export function omitWorkTables(content: DatabaseContent, point: Versions): DatabaseContent {
  if (!canHaveWorkObjects(point)) return content
  const isWorkTable = createWorkTableTest(point)
  const omit = <T>(byName: Record<string, T>) =>
    Object.fromEntries(Object.entries(byName).filter(([name]) => !isWorkTable(name)))
  return { ...content, tables: omit(content.tables), sequences: omit(content.sequences) }
}

/** Lists the entries of a dump that are work objects, or their rows, privileges and statistics. */
export function listWorkEntries(point: Versions, entries: readonly TocEntry[]): TocEntry[] {
  return listRules(point).flatMap(({ schema, names, triggerFunction, indexCopy }) => {
    // The original is in the same table. An index that belongs to a constraint gets its OID just before the constraint.
    const isIndexCopy = ({ name, needs }: TocEntry) => {
      const original = Number(indexCopy.exec(name)?.[1])
      return (
        original > 0 &&
        entries.some(
          (other) =>
            (other.kind === 'INDEX'
              ? other.oid === original
              : other.kind === 'CONSTRAINT' && other.oid === original + 1) &&
            other.needs.some((id) => needs.includes(id)),
        )
      )
    }
    // An entry is named like `log_16384`, `log_16384 id` or `TABLE log_16384`.
    const own = entries.filter((entry) => {
      if (entry.schema === schema) return names.test(entry.name.replace(/^(?:[A-Z]+ )*(\w+).*/s, '$1'))
      if (entry.kind === 'TRIGGER') return entry.sql.includes(` EXECUTE FUNCTION ${triggerFunction}(`)
      return entry.kind === 'INDEX' && isIndexCopy(entry)
    })
    const ids = new Set(own.map(({ id }) => id))
    const isMetadata = ({ kind, needs }: TocEntry) =>
      /^(?:COMMENT|STATISTICS DATA)$/.test(kind) && needs.some((id) => ids.has(id))
    return [...new Set([...own, ...entries.filter(isMetadata)])]
  })
}

/**
 * Returns the note about the work objects that a restore leaves out. Empty if there are none.
 *
 * @param names - The objects, like `table repack.log_16384`.
 */
export const describeWorkObjects = (point: Versions, names: readonly string[]): string[] =>
  names.length === 0
    ? []
    : [
        `the backup has work objects of a running or interrupted ${listRules(point).map(({ tool }) => tool)}. They are left out, because they would not work in a restored database: ${formatShortList(names)}`,
      ]

/** Like {@link describeWorkObjects}, for the result of {@link listWorkEntries}. */
export function describeWorkEntries(point: Versions, entries: readonly TocEntry[]): string[] {
  const named = ['TRIGGER', 'TABLE', 'TYPE', 'INDEX'].flatMap((kind) => entries.filter((entry) => entry.kind === kind))
  return describeWorkObjects(point, named.map(describeEntry))
}

/**
 * Returns queries for a database that was loaded with its work objects. Each row has the `name` of an object and the
 * `statement` that drops it.
 */
export const listWorkObjectQueries = (point: Versions): string[] =>
  listRules(point).map(
    ({ schema, names, triggerFunction }) =>
      `select kind || ' ' || name as name, format('drop %s if exists %s cascade', kind, name) as statement from (
         select 'trigger', format('%I on %s', tgname, tgrelid::regclass) from pg_trigger where tgfoid = to_regproc('${triggerFunction}')
         union all select case relkind when 'r' then 'table' else 'type' end, oid::regclass::text from pg_class
           where relnamespace = to_regnamespace('${schema}') and relkind in ('r', 'c') and relname ~ '${names.source}') work (kind, name)`,
  )
