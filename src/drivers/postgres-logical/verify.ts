/** Verifies a restored logical backup against the content statistics in its manifest. */
import { join } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { VerificationCheck, DatabaseContent, Manifest } from '../../core/records.ts'
import type { RestoredInstance, UserDefinedCheck } from '../job.ts'
import type { DriverContext } from '../../core/progress.ts'
import { compareContent, runAmcheck, runUserChecks } from '../../postgres/checks.ts'
import { withClient } from '../../postgres/client.ts'
import { measureContent } from '../../postgres/content.ts'
import { readProgramVersion } from '../../postgres/programs.ts'
import { withReaders } from '../../postgres/snapshot-readers.ts'
import { findRunningInstance } from '../../postgres/instance.ts'
import { archiveCommand, copyRowsCommand } from './dump/pg-dump.ts'
import { readDatabaseInfo, readRecordedSource } from './database-info.ts'
import { measureDump, measureRows } from './dump-stats.ts'
import type { ResolvedLogicalConfig } from './programs.ts'
import { startScratchInstance } from './restore.ts'
import { runAllOrStop } from '../../process/concurrency.ts'

/**
 * `restore` compares row counts. `full` also compares digests and definitions, and runs pg_amcheck. `checks` are the user's SQL checks.
 */
export interface LogicalVerifyOptions {
  depth: 'restore' | 'full'
  checks: readonly UserDefinedCheck[]
}

/**
 * Runs all checks on a restored instance, restarting it if necessary. If the server is unavailable or has the wrong encoding, returns only
 * that failed check.
 */
export async function verifyDatabase(
  config: ResolvedLogicalConfig,
  context: DriverContext,
  manifest: Manifest,
  target: RestoredInstance,
  options: LogicalVerifyOptions,
): Promise<VerificationCheck[]> {
  const started = await checkServerStarts(config, context, manifest, target)
  if (!started.ok) return [started]
  const compare = (within: DriverContext, snapshot?: string) => checkContent(config, within, manifest, target, options.depth, snapshot)
  const [compared, damage] =
    options.depth === 'full'
      ? await compareWithAmcheck(config, context, target, compare)
      : [await compare(context).catch(reportAsUnreadable(context.signal)), undefined]
  const own = await runUserChecks(target.connection, options.checks, context.signal)
  return [started, ...compared, ...own, ...(damage ? [damage] : [])]
}

/**
 * Turns an error into a failed check, because corruption can make a query fail or crash the server. A `HoldfastError` may have other
 * causes, so it is rethrown unless `isDamaged` confirms corruption.
 */
const reportAsUnreadable =
  (signal: AbortSignal, isDamaged = async () => false) =>
  async (error: unknown): Promise<VerificationCheck[]> => {
    if (signal.aborted || (error instanceof HoldfastError && !(await isDamaged()))) throw error
    return [{ name: 'content', ok: false, expected: 'readable', actual: messageOf(error) }]
  }

/** Runs the comparison and pg_amcheck concurrently. The snapshot is taken first, so the comparison does not see the amcheck extension. */
async function compareWithAmcheck(
  { binDir }: ResolvedLogicalConfig,
  context: DriverContext,
  { connection }: RestoredInstance,
  compare: (within: DriverContext, snapshot: string) => Promise<VerificationCheck[]>,
): Promise<readonly [VerificationCheck[], VerificationCheck]> {
  const failed = new AbortController()
  const signal = AbortSignal.any([context.signal, failed.signal])
  return withReaders(connection, { signal }, ({ snapshot }) => {
    const damage = runAmcheck({ connection, binDir, signal })
    const compared = () => compare({ ...context, signal }, snapshot).catch(reportAsUnreadable(signal, async () => !(await damage).ok))
    return runAllOrStop([compared, () => damage], async () => failed.abort())
  })
}

async function checkServerStarts(
  config: ResolvedLogicalConfig,
  context: DriverContext,
  manifest: Manifest,
  target: RestoredInstance,
): Promise<VerificationCheck> {
  const expected = `accepts connections, encoding ${manifest.versions['encoding'] ?? 'as it was'}`
  try {
    if (target.kind === 'scratch' && !(await findRunningInstance(join(target.dir, 'data'))))
      await startScratchInstance(config, target.dir, context.signal)
    const encoding = await withClient(
      target.connection,
      {},
      async (client) => (await client.query<{ server_encoding: string }>('show server_encoding')).rows[0]?.server_encoding,
    )
    const ok = manifest.versions['encoding'] === undefined || manifest.versions['encoding'] === encoding
    return { name: 'engine', ok, expected, actual: `accepts connections, encoding ${encoding}` }
  } catch (error) {
    if (context.signal.aborted) throw error
    return { name: 'engine', ok: false, expected, actual: messageOf(error) }
  }
}

/** Compares row counts with the manifest, and at depth `full` also digests and definitions. */
export async function checkContent(
  config: ResolvedLogicalConfig,
  context: DriverContext,
  manifest: Manifest,
  target: RestoredInstance,
  depth: LogicalVerifyOptions['depth'],
  snapshot?: string,
): Promise<VerificationCheck[]> {
  const expected = manifest.content
  if (!expected && manifest.imported) return [await checkReadable(context, target, depth)]
  if (!expected) return [{ name: 'content', ok: false, expected: 'recorded in the manifest', actual: 'not recorded' }]
  context.onProgress({ phase: 'compare' })
  if (depth === 'full') return compareDumps(config, context, { manifest, expected, connection: target.connection, snapshot })
  const { selection } = readRecordedSource(manifest)
  const actual = await withReaders(target.connection, { count: 2, signal: context.signal, snapshot }, ({ clients }) =>
    measureContent(clients, {
      carried: 'logical',
      depth: 'counts',
      signal: context.signal,
      selection,
      // Skip relations that the backup did not measure, such as materialized views or the unlogged tables of a standby.
      tables: ({ name, kind, unlogged, ofExtension }) =>
        expected.tables[name] !== undefined || (kind === 'table' && !unlogged && !ofExtension),
      onTable: () => context.onProgress({ phase: 'compare' }),
    }),
  )
  return compareContent(expected, omitUnlistedEmptyTables(expected, actual), { sequences: 'equal', depth: 'counts' })
}

/** Dumps the restored database in the same way as the source and compares the statistics. */
async function compareDumps(
  config: ResolvedLogicalConfig,
  { signal }: DriverContext,
  {
    manifest,
    expected,
    connection,
    snapshot,
  }: { manifest: Manifest; expected: DatabaseContent; connection: string; snapshot: string | undefined },
): Promise<VerificationCheck[]> {
  const facts = await withClient(connection, {}, readDatabaseInfo)
  const { schemas, tables, excludeTables } = readRecordedSource(manifest).selection
  const selected = { ...config, schemas: schemas?.slice(), tables: tables?.slice(), excludeTables: excludeTables?.slice() }
  const options = {
    config: selected,
    connection,
    facts,
    applicationName: 'holdfast verify',
    lockWaitMs: 60_000,
    snapshot,
  }
  const actual = await measureDump(archiveCommand('database', options), expected, signal)
  for (const [name, { columns }] of Object.entries(expected.tables)) {
    const table = actual.tables[name]
    if (columns === undefined || table?.columns === undefined || table.columns === columns) continue
    actual.tables[name] = await measureRows(copyRowsCommand(name, columns, options), signal)
  }
  const printed = { postgresql: facts.version, pg_dump: await readProgramVersion(join(config.binDir, 'pg_dump'), signal) }
  const other = Object.entries(printed).find(([name, version]) => !isSameMajorVersion(manifest.versions[name], version))
  const checks = compareContent(
    expected,
    { ...omitUnlistedEmptyTables(expected, actual), ...(other && { schema: '' }) },
    { sequences: 'equal' },
  )
  if (!other) return checks
  // Major versions print some definitions differently, so their schema hashes are not comparable.
  const [name, version] = other
  const taken = `printed by ${name} ${manifest.versions[name]}`
  return [...checks, { name: 'definitions (not compared)', ok: true, expected: taken, actual: `printed by ${name} ${version}` }]
}

const isSameMajorVersion = (one: string | undefined, other: string): boolean =>
  one === undefined || Number.parseInt(one, 10) === Number.parseInt(other, 10)

/** Ignores empty tables that the manifest does not list. Only their definitions were dumped, as for unlogged tables on a standby. */
function omitUnlistedEmptyTables(expected: DatabaseContent, actual: DatabaseContent): DatabaseContent {
  const tables = Object.entries(actual.tables).filter(([name, { rows }]) => rows > 0 || expected.tables[name] !== undefined)
  return { ...actual, tables: Object.fromEntries(tables) }
}

/** An imported dump has no recorded statistics, so this only checks that all content is readable. */
async function checkReadable(
  { signal, onProgress }: DriverContext,
  { connection }: RestoredInstance,
  depth: LogicalVerifyOptions['depth'],
): Promise<VerificationCheck> {
  const { tables, largeObjects } = await withReaders(connection, { count: 2, signal }, ({ clients }) =>
    measureContent(clients, {
      carried: 'logical',
      depth: depth === 'full' ? 'digests' : 'counts',
      signal,
      onTable: () => onProgress({ phase: 'read' }),
    }),
  )
  const rows = Object.values(tables).reduce((sum, table) => sum + table.rows, 0)
  return {
    name: 'content (not compared: not recorded when it was taken)',
    ok: true,
    expected: 'everything can be read',
    actual: `${Object.keys(tables).length} tables with ${rows} rows, ${largeObjects.count} large objects`,
  }
}
