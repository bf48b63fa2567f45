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
export const listTablesToCopyBack = (tables: readonly RestoredTable[] = []): string[] =>
  tables.filter((table) => hasPreview(table) && !table.isUnchanged).map(({ name }) => name)

/** Returns the headings, followed by the cells of each table. The numbers are rows. */
export function tabulatePreview(tables: readonly Omit<RestoredTable, 'copyBack'>[], isRevert: boolean): string[][] {
  const outcome = isRevert ? ['Changed', 'Change back', 'Stay changed'] : ['Lost', 'Come back', 'Stay lost']
  const cells = tables.map(({ name, rows, counts, lostWith }) => {
    const numbers = [rows, counts?.lost, counts?.restored, counts && counts.lost - counts.restored, counts?.edited]
    const label = lostWith === undefined ? name : `${name} (with ${lostWith})`
    return [printable(label), ...numbers.map((number) => number?.toLocaleString('en') ?? '-')]
  })
  return [['Table', 'In the backup', ...outcome, 'Edited since'], ...cells]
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
export const describeRevert = (before: string, { columns, after }: { columns: string[]; after?: string }): string =>
  `Every edit of ${printable(columns.join(', '))} between ${before} and ${after ?? 'the first preview'} is reverted, even if it was intended. Later edits stay.`
