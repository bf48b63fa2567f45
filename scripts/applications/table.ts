/** Formats the results of `npm run applications`, and writes them into the manual. */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { Application } from './application.ts'
import { type ApplicationResult, type CheckedRestore, type CheckedStandby, TARGET_VERSION } from './run-application.ts'

const PAGE = join(import.meta.dirname, '../../docs/applications.md')
const TABLE = /(?<=<!-- written by npm run applications -->\n)[\s\S]*?(?=<!-- end -->)/
const COLUMNS = [
  'application',
  'tables',
  'backup and delta',
  'restore in place',
  `restore on ${TARGET_VERSION}`,
  `warm standby on ${TARGET_VERSION}`,
  "the application's check",
]

/** Returns a Markdown table with one row for each application that passed. */
export function formatTable(results: ReadonlyMap<Application, ApplicationResult>): string {
  const rows = [...results].map(([{ title, check }, { tables, inPlace, moved, standby }]) => [
    title,
    tables.toLocaleString('en-US'),
    'verified',
    describeRestore(inPlace),
    describeRestore(moved),
    describeStandby(standby),
    check?.description ?? 'none',
  ])
  return [COLUMNS, COLUMNS.map(() => '---'), ...rows].map((cells) => `| ${cells.join(' | ')} |\n`).join('')
}

function describeRestore({ leftOut, hasSkipOption }: CheckedRestore): string {
  const outcome = leftOut === 0 ? 'complete' : `${leftOut} ${leftOut === 1 ? 'object' : 'objects'} left out`
  return hasSkipOption ? `${outcome}, with \`--skip-unrestorable\`` : outcome
}

function describeStandby({ leftOut, rebuildReason }: CheckedStandby): string {
  const outcome = describeRestore({ leftOut, hasSkipOption: false })
  return rebuildReason ? `${outcome}, rebuilt because ${rebuildReason}` : outcome
}

/** Replaces the table in docs/applications.md. */
export async function writeTable(table: string): Promise<void> {
  const page = await readFile(PAGE, 'utf8')
  if (!TABLE.test(page)) throw new Error(`${PAGE} lacks the comments that mark the table`)
  await writeFile(
    PAGE,
    page.replace(TABLE, () => table),
  )
}
