/** Verifies a restored logical backup against the content statistics in its manifest. */
import { join } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { DatabaseContent, VerificationCheck } from '../../core/records.ts'
import { compareContent, runAmcheck, runUserChecks } from '../../postgres/verification-checks.ts'
import { queryValue } from '../../postgres/client.ts'
import { measureContent } from '../../postgres/content-digests.ts'
import { probeExtensions } from '../../postgres/extension-checks.ts'
import { listRecordedExtensions } from '../../postgres/extensions.ts'
import { findRunningInstance } from '../../postgres/isolated-instance.ts'
import { parseMajorVersion, readProgramVersion } from '../../postgres/programs.ts'
import { withReaders } from '../../postgres/snapshot-readers.ts'
import { listUsedSettings } from '../../postgres/table-selection.ts'
import { runAllOrStop } from '../../concurrency/parallel.ts'
import type { VerifyJob } from '../../driver-kit/job.ts'
import { equalCheck, runCheck } from '../../driver-kit/checks.ts'
import { compareColumns, readColumns } from './columns.ts'
import type { LogicalSourceConfig } from './config.ts'
import { findRestoreBinDir, readDatabaseInfo, readRecordedSource } from './database-info.ts'
import { measureDump } from './dump-stats.ts'
import { restoredArchiveCommand } from './dump/pg-dump.ts'
import { measureRestored } from './dump/measure-restored.ts'
import { acceptRepairedRows } from './load/extension-steps.ts'
import { startScratchInstance } from './restore.ts'

/** A restored database to compare with its manifest. */
interface ContentCheck extends Pick<VerifyJob<LogicalSourceConfig>, 'config' | 'connection' | 'manifest' | 'depth'>, DriverContext {
  binDir: string
  snapshot?: string
}

/**
 * Verifies a restored database, after restarting its server if necessary. At depth `restore`, compares row counts with the manifest. At
 * depth `full`, also compares digests and definitions, and runs pg_amcheck.
 *
 * @returns The result of each check. If the initial check of the server's availability and encoding fails, the other checks are skipped.
 */
export async function verifyDatabase(job: VerifyJob<LogicalSourceConfig>): Promise<VerificationCheck[]> {
  const binDir = await findRestoreBinDir(job)
  const started = await checkServerStarts(job, binDir)
  if (!started.ok) return [started]
  const check = { ...job, binDir, connection: job.instance.connection }
  const [compared, amcheck] =
    job.depth === 'full' ? await compareWithAmcheck(check) : [await checkContent(check).catch(reportAsUnreadable(job.signal)), undefined]
  const extensions = await checkExtensionsWork(check).catch(reportAsUnreadable(job.signal, async () => amcheck?.ok === false))
  const userChecks = await runUserChecks(check.connection, job.checks, job.signal)
  return [started, ...compared, ...extensions, ...userChecks, ...(amcheck ? [amcheck] : [])]
}

/**
 * Returns a `catch` handler that converts a query error to a failed verification check, because corrupt data can make a query fail. The
 * handler rethrows a `HoldfastError`, such as a lost connection, unless `isDamaged` confirms that the database is corrupt.
 */
const reportAsUnreadable =
  (signal: AbortSignal, isDamaged = async () => false) =>
  async (error: unknown): Promise<VerificationCheck[]> => {
    if (signal.aborted || (error instanceof HoldfastError && !(await isDamaged()))) throw error
    return [{ name: 'content', ok: false, expected: 'readable', actual: messageOf(error) }]
  }

/** Compares the restored database with the backup's manifest, while pg_amcheck checks the database for corruption. */
async function compareWithAmcheck(check: ContentCheck): Promise<readonly [VerificationCheck[], VerificationCheck]> {
  const failed = new AbortController()
  const signal = AbortSignal.any([check.signal, failed.signal])
  // Take the snapshot before pg_amcheck installs the amcheck extension, or the comparison would report the extension as a difference.
  return withReaders(check.connection, { signal }, ({ snapshot }) => {
    const amcheck = runAmcheck({ ...check, signal })
    const compare = () => checkContent({ ...check, signal, snapshot }).catch(reportAsUnreadable(signal, async () => !(await amcheck).ok))
    return runAllOrStop([compare, () => amcheck], async () => failed.abort())
  })
}

async function checkServerStarts(job: VerifyJob<LogicalSourceConfig>, binDir: string): Promise<VerificationCheck> {
  const { instance, manifest } = job
  const recorded = manifest.versions['encoding']
  const describe = (encoding: string) => `accepts connections, encoding ${encoding}`
  return runCheck(job, 'engine', describe(recorded ?? 'not recorded'), async () => {
    if (instance.kind === 'scratch' && !(await findRunningInstance(join(instance.dir, 'data')))) await startScratchInstance(job, binDir)
    const encoding = await queryValue(instance.connection, 'show server_encoding')
    return describe(recorded === undefined ? 'not recorded' : encoding)
  })
}

/** Uses each extension of the restored database. */
export const checkExtensionsWork = ({ connection, manifest, signal }: Pick<ContentCheck, 'connection' | 'manifest' | 'signal'>) =>
  probeExtensions(connection, {
    signal,
    excludesTables: listUsedSettings(readRecordedSource(manifest).selection).length > 0,
    // An imported dump has no hash of its definitions that would show a missing extension.
    required: manifest.imported ? listRecordedExtensions(manifest).map(({ name }) => name) : [],
  })

/** Compares row counts with the manifest, and at depth `full` also digests and definitions. */
export async function checkContent(check: ContentCheck): Promise<VerificationCheck[]> {
  const { manifest, connection, signal, snapshot } = check
  const expected = manifest.content
  if (!expected && manifest.imported) return [await checkReadable(check)]
  if (!expected) return [{ name: 'content', ok: false, expected: 'recorded in the manifest', actual: 'not recorded' }]
  check.onProgress({ phase: 'compare' })
  if (check.depth === 'full') return acceptRepairedRows(manifest, await compareDumps(check, expected))
  const actual = await withReaders(connection, { count: 2, signal, snapshot }, ({ clients }) =>
    measureContent(clients, {
      backupKind: 'logical',
      depth: 'counts',
      signal,
      // Skip relations that the backup did not measure, such as materialized views or the unlogged tables of a standby.
      tables: ({ name, kind, unlogged, isExtensionMember }) =>
        expected.tables[name] !== undefined || (kind === 'table' && !unlogged && !isExtensionMember),
      onTable: () => check.onProgress({ phase: 'compare' }),
    }),
  )
  return compareContent(expected, omitUnlistedEmptyTables(expected, actual), { sequences: 'equal', depth: 'counts' })
}

/** Dumps the restored database in the same way as the source and compares the statistics. */
async function compareDumps(check: ContentCheck, expected: DatabaseContent): Promise<VerificationCheck[]> {
  const { manifest, signal } = check
  const options = { ...check, info: await readDatabaseInfo(check.connection), applicationName: 'holdfast verify' }
  const actual = await measureRestored(options, readRecordedSource(manifest), expected)
  const other = await findOtherVersion(check, options.info.version)
  if (other) actual.schema = ''
  const checks = compareContent(expected, omitUnlistedEmptyTables(expected, actual), { sequences: 'equal' })
  const { columns } = readRecordedSource(manifest)
  if (columns) {
    const restored = await withReaders(check.connection, { signal }, ({ clients: [client] }) => readColumns(client))
    checks.push(compareColumns(columns, restored, !other))
  }
  if (!other) return checks
  // Major versions print some definitions differently, so their schema hashes are not comparable.
  const [name, version] = other
  const recordedVersion = `printed by ${name} ${manifest.versions[name]}`
  return [...checks, { name: 'definitions (not compared)', ok: true, expected: recordedVersion, actual: `printed by ${name} ${version}` }]
}

/** Compares the definitions with the manifest, without reading rows. Returns undefined if they are not comparable. */
export async function checkDefinitions(check: ContentCheck): Promise<VerificationCheck | undefined> {
  const { manifest, signal } = check
  const options = { ...check, info: await readDatabaseInfo(check.connection), applicationName: 'holdfast verify' }
  if (!manifest.content?.schema || (await findOtherVersion(check, options.info.version))) return undefined
  const { selection, unrestorable = [], providerOnly = [] } = readRecordedSource(manifest)
  const dump = restoredArchiveCommand(options, selection)
  const { schema } = await measureDump({ ...dump, args: [...dump.args, '--schema-only'] }, signal, [...unrestorable, ...providerOnly])
  return equalCheck('definitions', manifest.content.schema, schema)
}

/** Returns the name and version of the server or of pg_dump, if its major version differs from the backup's. */
async function findOtherVersion({ manifest, binDir, signal }: ContentCheck, postgresql: string) {
  const printed = { postgresql, pg_dump: await readProgramVersion(join(binDir, 'pg_dump'), signal) }
  return Object.entries(printed).find(([name, version]) => !isSameMajorVersion(manifest.versions[name], version))
}

const isSameMajorVersion = (recorded: string | undefined, current: string): boolean =>
  recorded === undefined || parseMajorVersion(recorded) === parseMajorVersion(current)

/**
 * Returns `actual` without the empty tables that the manifest does not list. Such tables were dumped without data, for example unlogged
 * tables on a standby, and must not fail the comparison.
 */
function omitUnlistedEmptyTables(expected: DatabaseContent, actual: DatabaseContent): DatabaseContent {
  const tables = Object.entries(actual.tables).filter(([name, { rows }]) => rows > 0 || expected.tables[name] !== undefined)
  return { ...actual, tables: Object.fromEntries(tables) }
}

/**
 * Checks that all tables and large objects can be read. This replaces the comparison for an imported dump, which has no recorded
 * statistics.
 */
async function checkReadable({ connection, depth, signal, onProgress }: ContentCheck): Promise<VerificationCheck> {
  const { tables, largeObjects } = await withReaders(connection, { count: 2, signal }, ({ clients }) =>
    measureContent(clients, {
      backupKind: 'logical',
      depth: depth === 'full' ? 'digests' : 'counts',
      signal,
      onTable: () => onProgress({ phase: 'read' }),
    }),
  )
  const rows = Object.values(tables).reduce((sum, table) => sum + table.rows, 0)
  return {
    name: 'content (not compared: imported without statistics)',
    ok: true,
    expected: 'everything can be read',
    actual: `${Object.keys(tables).length} tables with ${rows} rows, ${largeObjects.count} large objects`,
  }
}
