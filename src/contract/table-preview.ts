/** Arranges the preview of a copy-back as a table, which the terminal and the page share. */
import { printable } from '../core/format.ts'
import type { RestoredTable } from './results.ts'

/** Some rows of a table, with each value shortened and printable. */
export interface SampleRows {
  table: string
  columns: string[]
  rows: string[][]
  /** Absent for rows or values that come back. */
  kind?: 'removed' | 'conflicts'
  /** The path of a CSV file on the worker that has all conflicts, if `rows` has only the first. */
  file?: string
}

/** Returns the heading of some rows, like `conflicts in public.orders`. */
export const nameSample = ({ table, kind }: SampleRows): string =>
  `${{ removed: 'sample of the rows to remove from', conflicts: 'conflicts in', other: 'sample of' }[kind ?? 'other']} ${printable(table)}`

/** Returns true if the table was compared with the live database, or if that was tried. */
export const hasPreview = ({ counts, rowChanges, changes }: Omit<RestoredTable, 'copyBack'>): boolean =>
  (counts ?? rowChanges) !== undefined || Boolean(changes?.length)

/** Returns the names of the restored tables that a copy-back may change. */
export const listTablesToCopyBack = (tables: readonly Omit<RestoredTable, 'copyBack'>[] = []): string[] =>
  tables.filter((table) => hasPreview(table) && !table.isUnchanged && !table.isLeftOut).map(({ name }) => name)

/** Returns the headings, followed by the cells of each table. The numbers are rows. */
export function tabulatePreview(
  tables: readonly Omit<RestoredTable, 'copyBack'>[],
  { revert, undo }: { revert?: object; undo?: object },
): string[][] {
  const format = (rows: number | undefined) => rows?.toLocaleString('en') ?? '-'
  if (revert || undo) {
    const cells = tables.map(({ name, counts, rowChanges, isLeftOut, isUnconnected }) => {
      const created = counts && { returned: counts.restored, reverted: 0, removed: 0, conflicts: 0 }
      const { returned, reverted, removed, conflicts } = rowChanges ?? created ?? {}
      const mark = isLeftOut ? ' (left out)' : isUnconnected ? ' (no foreign key)' : ''
      return [printable(name) + mark, ...[returned, reverted, removed, conflicts].map(format)]
    })
    return [['Table', 'Come back', 'Change back', 'Removed', 'Conflicts'], ...cells]
  }

  // The mistake may also have hit rows that are newer than the restored state.
  const formatRest = (rows: number) => (rows > 0 ? `${format(rows)} + unknown` : 'unknown')
  const cells = tables.map(({ name, rows, counts, lostWith }) => {
    const label = lostWith === undefined ? name : `${name} (with ${lostWith})`
    const rest = counts ? formatRest(counts.lost - counts.restored) : '-'
    return [printable(label), ...[rows, counts?.lost, counts?.restored].map(format), rest, format(counts?.edited)]
  })
  return [['Table', 'In the backup', 'Lost', 'Come back', 'Stay lost', 'Edited since'], ...cells]
}

/** Says what a repair from a state of the time `unknownAfter` cannot know. Empty without that time. */
export function describeUnknownRows({ unknownAfter }: { unknownAfter?: string }, hasNothing = false): string[] {
  if (unknownAfter === undefined) return []
  return [
    `Rows that were written after ${unknownAfter} are not in the restored data. How many of them the mistake has hit is unknown.`,
    ...(hasNothing
      ? ['If older data is lost, the restored data is from after the loss: choose an earlier time or recovery point.']
      : []),
  ]
}

/** Returns the sentences about single tables that the numbers do not show. */
export function listPreviewRemarks(tables: readonly Omit<RestoredTable, 'copyBack'>[]): string[] {
  const unconnected = tables.flatMap(({ name, isUnconnected, isUnchanged }) =>
    isUnconnected && !isUnchanged ? printable(name) : [],
  )
  const advice = `No foreign key connects ${unconnected.join(', ')} to the other tables. Leave out a table whose rows must not return: a job may run again, for example`
  return [
    ...tables.flatMap(({ name, changes = [] }) => changes.map((change) => `${printable(name)}: ${change}`)),
    ...(unconnected.length > 0 ? [advice] : []),
  ]
}

/** Returns the triggers that a copy-back would fire, like `audit on public.orders`. */
export const listPreviewTriggers = (tables: readonly Omit<RestoredTable, 'copyBack'>[]): string[] =>
  tables
    .filter(({ isUnchanged }) => !isUnchanged)
    .flatMap(({ name, triggers = [] }) => (triggers.length > 0 ? printable(`${triggers.join(', ')} on ${name}`) : []))

/** Says which edits a revert undoes. `after` is the second recovery point, or undefined for the live table. */
export const describeRevert = (before: string, { columns, after }: { columns: string[]; after?: string }): string =>
  `Every edit of ${printable(columns.join(', '))} between ${before} and ${after ?? 'the first preview'} is reverted, even if it was intended. Later edits stay.`
