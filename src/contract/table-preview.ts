/** Arranges the preview of a copy-back as a table, which the terminal and the page share. */
import { printable } from '../core/format.ts'
import type { RestoredTable } from './results.ts'

/** Some rows of a table, with each value shortened and printable. */
export interface SampleRows {
  table: string
  columns: string[]
  rows: string[][]
}

/** Returns true if the table was compared with the live database, or if that was tried. */
export const hasPreview = ({ counts, changes }: Omit<RestoredTable, 'copyBack'>): boolean =>
  counts !== undefined || Boolean(changes?.length)

/** Returns the names of the restored tables that a copy-back may change. */
export const listTablesToCopyBack = (tables: readonly Omit<RestoredTable, 'copyBack'>[] = []): string[] =>
  tables.filter((table) => hasPreview(table) && !table.isUnchanged).map(({ name }) => name)

/**
 * Returns the headings, followed by the cells of each table. The numbers are rows. Unless one transaction is undone, the
 * mistake may also have hit rows that are newer than the restored state.
 */
export function tabulatePreview(
  tables: readonly Omit<RestoredTable, 'copyBack'>[],
  { revert, undo }: { revert?: object; undo?: object },
): string[][] {
  const outcome = revert ? ['Changed', 'Change back', 'Stay changed'] : ['Lost', 'Come back', 'Stay lost']
  const format = (rows: number | undefined) => rows?.toLocaleString('en') ?? '-'
  const formatRest = (rows: number) => (undo ? format(rows) : rows > 0 ? `${format(rows)} + unknown` : 'unknown')
  const cells = tables.map(({ name, rows, counts, lostWith }) => {
    const label = lostWith === undefined ? name : `${name} (with ${lostWith})`
    const rest = counts ? formatRest(counts.lost - counts.restored) : '-'
    return [printable(label), ...[rows, counts?.lost, counts?.restored].map(format), rest, format(counts?.edited)]
  })
  return [['Table', undo ? 'Rows before' : 'In the backup', ...outcome, 'Edited since'], ...cells]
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
export const listPreviewRemarks = (tables: readonly Omit<RestoredTable, 'copyBack'>[]): string[] =>
  tables.flatMap(({ name, changes = [] }) => changes.map((change) => `${printable(name)}: ${change}`))

/** Returns the triggers that a copy-back would fire, like `audit on public.orders`. */
export const listPreviewTriggers = (tables: readonly Omit<RestoredTable, 'copyBack'>[]): string[] =>
  tables
    .filter(({ isUnchanged }) => !isUnchanged)
    .flatMap(({ name, triggers = [] }) => (triggers.length > 0 ? printable(`${triggers.join(', ')} on ${name}`) : []))

/** Says which edits a revert undoes. `after` is the second recovery point, or undefined for the live table. */
export const describeRevert = (
  before: string,
  { columns, after, xid }: { columns: string[]; after?: string; xid?: number },
): string =>
  xid
    ? `Only the values of ${printable(columns.join(', '))} that transaction ${xid} wrote are reverted. Earlier and later edits stay.`
    : `Every edit of ${printable(columns.join(', '))} between ${before} and ${after ?? 'the first preview'} is reverted, even if it was intended. Later edits stay.`
