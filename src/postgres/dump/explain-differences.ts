/**
 * Examines the tables whose digests differ after a load: passes XML that is stored as dumped, and names the columns
 * that differ.
 */
import pg from 'pg'
import { to as copyTo } from 'pg-copy-streams'
import { hasErrorCode } from '../../core/errors.ts'
import { formatShortList } from '../../core/format.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { DatabaseContent, Manifest, VerificationCheck } from '../../core/records/schemas.ts'
import { type Client, withClient } from '../connection/client.ts'
import { mergeDumpSettings } from '../extensions.ts'
import { RowDigest } from '../verify/row-digest.ts'
import { quoteLiteral } from '../sql/quote.ts'
import { quoteWords } from '../sql/sql-text.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'
import type { DatabaseInfo } from './database-info.ts'
import { readRowBatches } from './row-batches.ts'
import { readEntries } from '../load/plan-load.ts'
import { openStoredRows, type StoredRows } from './stored-rows.ts'
import { DUMP_TEXT_SETTINGS } from './pg-dump.ts'
import { buildStoredTextQuery } from './stored-text.ts'

/** A database that was loaded from a dump. */
interface LoadedDump extends DriverContext {
  /** Queries on this connection can run restored code. */
  connection: string
  info: DatabaseInfo
  manifest: Manifest
  /** Without the artifacts, no columns are named. */
  artifacts?: ArtifactSource
}

/** The number of tables whose columns are compared. Each is read once more from the server and from the repository. */
const MAX_TABLES_EXPLAINED = 10

/**
 * Returns `checks`, after examining each table that has the expected number of rows but another digest. Its check
 * passes if the rows have the backup's digest with their XML as stored. Otherwise it gets `hasOtherValues`, and names
 * the differing columns if they are known. No value is part of a check.
 *
 * @throws A store error if the repository cannot be reached.
 */
export async function explainRowDifferences(
  loaded: LoadedDump,
  checks: readonly VerificationCheck[],
  { expected, actual }: Record<'expected' | 'actual', DatabaseContent>,
): Promise<VerificationCheck[]> {
  const hasOtherDigest = ({ id, ok, object = '' }: VerificationCheck) =>
    id === 'table' && !ok && expected.tables[object]?.rows === actual.tables[object]?.rows
  if (!checks.some(hasOtherDigest)) return [...checks]

  return withClient(loaded.connection, { signal: loaded.signal }, async (client) => {
    const settings = { ...DUMP_TEXT_SETTINGS, ...mergeDumpSettings(Object.keys(loaded.info.extensions)) }
    await client.query('select set_config(key, value, false) from json_each_text($1)', [settings])
    let dump: Promise<StoredRows | undefined> | undefined
    let explained = 0

    const examine = async (check: VerificationCheck): Promise<VerificationCheck> => {
      const table = check.object ?? ''
      const recorded = expected.tables[table]
      // The backup's version may not have quoted a name that is a keyword on this server.
      const query = await buildStoredTextQuery(
        client,
        quoteWords(table, () => true),
        recorded?.columns,
      )
      const readRows = () => copyRows(client, loaded, query.sql)
      if (query.hasXml) {
        const stored = new RowDigest()
        for await (const chunk of readRows()) stored.updateFrom(chunk)
        if (stored.rows === recorded?.rows && stored.digest() === recorded.digest)
          return { ...check, ok: true, actual: check.expected }
      }

      dump ??= openDump(loaded)
      const stored = await dump
      if (!stored || explained >= MAX_TABLES_EXPLAINED) return markOtherValues(check, [])
      explained += 1
      const before = await digestColumnValues(readDumpedRows(loaded, stored, table))
      const after = await digestColumnValues(readRows())
      // The columns cannot be matched if the table has lost one.
      return markOtherValues(
        check,
        before.length === after.length ? query.columns.filter((_, at) => before[at] !== after[at]) : [],
      )
    }

    // The table still differs if it cannot be examined, such as an extension's table that the login may not read.
    const keepFailure = (check: VerificationCheck) => (error: unknown) =>
      isUnreadable(error) ? markOtherValues(check, []) : Promise.reject(error)
    const results: VerificationCheck[] = []
    for (const check of checks)
      results.push(hasOtherDigest(check) ? await examine(check).catch(keepFailure(check)) : check)
    return results
  })
}

/**
 * Returns true for a rejected query or a damaged object, and false for a lost connection, a lack of resources or a
 * cancellation.
 */
const isUnreadable = (error: unknown): boolean =>
  error instanceof pg.DatabaseError
    ? !/^(?:08|53|57)/.test(error.code ?? '')
    : hasErrorCode(error, 'INTEGRITY', 'NOT_FOUND')

function markOtherValues(check: VerificationCheck, columns: readonly string[]): VerificationCheck {
  const detail =
    columns.length > 0
      ? `, with other values in ${columns.length > 1 ? 'columns' : 'column'} ${formatShortList(columns)}`
      : ''
  return { ...check, actual: `${check.actual}${detail}`, hasOtherValues: true }
}

/** Returns the rows of the dump. Returns undefined if it is not available, or is an SQL script. */
async function openDump({ manifest, artifacts }: LoadedDump): Promise<StoredRows | undefined> {
  if (!artifacts) return undefined
  const entries = await readEntries({ manifest, artifacts })
  return entries.length > 0 ? openStoredRows({ manifest, artifacts }, entries) : undefined
}

async function* readDumpedRows({ onProgress }: LoadedDump, dump: StoredRows, table: string): AsyncGenerator<Buffer> {
  for (const block of dump.blocks.filter((candidate) => candidate.table === table)) {
    onProgress({ phase: 'compare' })
    yield* readRowBatches(dump.read([block]))
  }
}

function copyRows(client: Client, { info, onProgress }: LoadedDump, query: string): AsyncIterable<Buffer> {
  onProgress({ phase: 'compare' })
  return client.query(copyTo(`copy (${query}) to stdout (encoding ${quoteLiteral(info.encoding)})`))
}

const TAB = 9
const NEWLINE = 10
const END_OF_VALUE = Buffer.from([NEWLINE])

/**
 * Returns an order-independent digest of each column of COPY text. Chunks may end at any byte. Values have no unescaped
 * tabs.
 */
async function digestColumnValues(text: AsyncIterable<Buffer>): Promise<string[]> {
  const digests: RowDigest[] = []
  const endOfValue = new DataView(END_OF_VALUE.buffer, END_OF_VALUE.byteOffset, 1)
  let column = 0
  for await (const chunk of text) {
    const view = new DataView(chunk.buffer, chunk.byteOffset, chunk.length)
    for (let from = 0; from < chunk.length; ) {
      let to = from
      while (to < chunk.length && chunk[to] !== TAB && chunk[to] !== NEWLINE) to += 1
      const digest = digests[column] ?? new RowDigest()
      digests[column] = digest
      digest.update(view, from, to)
      if (to < chunk.length) {
        digest.update(endOfValue, 0, 1)
        column = chunk[to] === TAB ? column + 1 : 0
      }
      from = to + 1
    }
  }
  return digests.map((digest) => digest.digest())
}
