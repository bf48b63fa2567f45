/** Matches changed rows with the changed rows that they refer to. Both are arrays of text, so no operator can compare them. */
import type { LiveForeignKey } from '../tables/related-tables.ts'
import { pickColumns, type TableInfo } from '../tables/table-info.ts'
import { buildFieldsDigestSql } from './captured-changes.ts'
import { listPositions, type TableChanges } from './change-set.ts'

/** A table, and the names of the values in its arrays. */
export interface KeySide {
  table: TableInfo
  changes: Pick<TableChanges, 'columns'>
}

/** Equal values of these types can differ as text, like 'A' and 'a' in citext, or 1 and 1.00. */
const NORMALIZERS: [RegExp, (value: string) => string][] = [
  [/\bcitext\b/, (value) => `lower(${value} collate "default") collate "C"`],
  [/^numeric(?:\(.*\))?$/, (value) => `trim_scale(${value}::numeric)::text`],
  [/^(?:character\(\d+\)|bpchar)$/, (value) => `rtrim(${value})`],
]

/** Returns, for each side of a foreign key, a function from an array to an SQL hash. The hashes of related rows are equal. */
export function describeReference(key: LiveForeignKey, child: KeySide, parent: KeySide) {
  const normalizers = key.columns.map((name, index) => {
    const columns = [
      ...pickColumns(child.table, [name]),
      ...pickColumns(parent.table, key.referencedColumns.slice(index, index + 1)),
    ]
    const types = columns.map(({ type, domain }) => domain?.baseType ?? type)
    return NORMALIZERS.find(([pattern]) => types.some((type) => pattern.test(type)))?.[1]
  })
  const digest =
    ({ changes }: KeySide, names: readonly string[]) =>
    (row: string) => {
      const values = listPositions(changes, names).map(
        (at, index) => normalizers[index]?.(`${row}[${at}]`) ?? `${row}[${at}]`,
      )
      return buildFieldsDigestSql(`array[${values.join(', ')}]`)
    }
  return { ofChild: digest(child, key.columns), ofParent: digest(parent, key.referencedColumns) }
}
