/** Verifies a restored logical backup against the content statistics in its manifest. */
import { createReadStream } from 'node:fs'
import { join } from 'node:path'
import { HoldfastError, ignoreErrno, messageOf } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { DatabaseContent, VerificationCheck } from '../../core/records/schemas.ts'
import { compareContent, runAmcheck, runUserChecks } from './verification-checks.ts'
import { queryValue, withDatabase } from '../connection/client.ts'
import { measureContent } from './content-digests.ts'
import { describeEntry, parseContents, readLeadingContents, type TocEntry } from '../backup/dump-toc.ts'
import { probeExtensions } from './extension-checks.ts'
import { listRecordedExtensions } from '../extensions.ts'
import { findRunningInstance } from '../instance/isolated-instance.ts'
import { parseMajorVersion } from '../programs.ts'
import { withReaders } from '../backup/snapshot-readers.ts'
import { listUsedSettings } from '../backup/table-selection.ts'
import { runAllOrStop } from '../../util/concurrency/parallel.ts'
import type { VerifyJob } from '../../driver-kit/job.ts'
import { equalCheck, runCheck } from '../../driver-kit/checks.ts'
import { compareColumns, readColumns } from '../dump/columns.ts'
import type { LogicalSourceConfig } from '../dump-config.ts'
import { findRestoreBinDir, readDatabaseInfo, readRecordedSource } from '../dump/database-info.ts'
import {
  diffDefinitions,
  hashDefinitions,
  listDefinitions,
  toDefinitionsCheck,
} from '../definitions/list-definitions.ts'
import { removePrintingDifferences } from '../definitions/reprint.ts'
import { explainRowDifferences } from '../dump/explain-differences.ts'
import { matchNames, measureRestored } from '../dump/measure-restored.ts'
import type { LoadJob } from '../load/load-job.ts'
import { CONTENTS_FILE, startScratchInstance } from '../restore/restore-dump.ts'
import { selectDigestMethod } from '../../core/points/digest-methods.ts'
import { unquoteKeywords } from '../../core/sql-lexer.ts'
import { listWorkEntries, omitWorkTables } from '../backup/work-objects.ts'

/** A restored database to compare with its manifest. */
interface ContentCheck
  extends Pick<VerifyJob<LogicalSourceConfig>, 'config' | 'connection' | 'manifest' | 'depth' | 'artifacts'>,
    Partial<Pick<LoadJob, 'jobs' | 'isIsolated' | 'matchedTables'>>,
    DriverContext {
  binDir: string
  /**
   * The connection for queries that can run restored code. Required on a live server, where it must have the login of
   * the load.
   */
  loginConnection?: string
  snapshot?: string
}

type ScratchDatabase = Pick<VerifyJob<LogicalSourceConfig>, 'instance'>

/**
 * Verifies a restored database, after restarting its server if necessary. At depth `restore`, compares row counts with
 * the manifest. At depth `full`, also compares digests and definitions, and runs pg_amcheck.
 *
 * @returns The result of each check. If the initial check of the server's availability and encoding fails, the other
 *   checks are skipped.
 */
export async function verifyDatabase(job: VerifyJob<LogicalSourceConfig>): Promise<VerificationCheck[]> {
  const binDir = await findRestoreBinDir(job)
  const started = await checkServerStarts(job, binDir)
  if (!started.ok) return [started]
  const { connection, matchedTables } = job.instance
  const check = { ...job, binDir, connection, matchedTables, isIsolated: true }
  const [compared, amcheck] =
    job.depth === 'full'
      ? await compareWithAmcheck(check)
      : [await checkScratchContent(check).catch(reportAsUnreadable(job.signal)), undefined]
  const extensions = await checkExtensionsWork(check).catch(
    reportAsUnreadable(job.signal, async () => amcheck?.ok === false),
  )
  const userChecks = await runUserChecks(check.connection, job.checks, job.signal)
  return [started, ...compared, ...extensions, ...userChecks, ...(amcheck ? [amcheck] : [])]
}

/**
 * Returns a `catch` handler that converts a query error to a failed verification check, because corrupt data can make a
 * query fail. The handler rethrows a `HoldfastError`, such as a lost connection, unless `isDamaged` confirms that the
 * database is corrupt.
 */
const reportAsUnreadable =
  (signal: AbortSignal, isDamaged = async () => false) =>
  async (error: unknown): Promise<VerificationCheck[]> => {
    if (signal.aborted || (error instanceof HoldfastError && !(await isDamaged()))) throw error
    return [{ id: 'content', name: 'content', ok: false, expected: 'readable', actual: messageOf(error) }]
  }

/** Compares the restored database with the backup's manifest, while pg_amcheck checks the database for corruption. */
async function compareWithAmcheck(
  check: ContentCheck & ScratchDatabase,
): Promise<readonly [VerificationCheck[], VerificationCheck]> {
  const failed = new AbortController()
  const signal = AbortSignal.any([check.signal, failed.signal])
  // Take the snapshot before pg_amcheck installs the amcheck extension, or the comparison would report the extension as
  // a difference.
  return withReaders(check.connection, { signal }, ({ snapshot }) => {
    const amcheck = runAmcheck({ ...check, signal })
    const compare = () =>
      checkScratchContent({ ...check, signal, snapshot }).catch(
        reportAsUnreadable(signal, async () => !(await amcheck).ok),
      )
    return runAllOrStop([compare, () => amcheck], async () => failed.abort())
  })
}

async function checkServerStarts(job: VerifyJob<LogicalSourceConfig>, binDir: string): Promise<VerificationCheck> {
  const { instance, manifest } = job
  const recorded = manifest.versions['encoding']
  const describe = (encoding: string) => `accepts connections, encoding ${encoding}`
  return runCheck(job, 'engine', 'engine', describe(recorded ?? 'not recorded'), async () => {
    if (instance.kind === 'scratch' && !(await findRunningInstance(join(instance.dir, 'data'))))
      await startScratchInstance(job, binDir, job.config.jobs)
    const encoding = await queryValue(instance.connection, 'show server_encoding')
    return describe(recorded === undefined ? 'not recorded' : encoding)
  })
}

/** Uses each extension of the restored database. */
export const checkExtensionsWork = ({
  connection,
  manifest,
  signal,
}: Pick<ContentCheck, 'connection' | 'manifest' | 'signal'>) =>
  probeExtensions(connection, {
    signal,
    isDump: true,
    excludesTables: listUsedSettings(readRecordedSource(manifest).selection).length > 0,
    // An imported dump has no hash of its definitions that would show a missing extension.
    required: manifest.imported ? listRecordedExtensions(manifest).map(({ name }) => name) : [],
  })

/** Compares row counts with the manifest, and at depth `full` also digests, columns and definitions. */
async function checkScratchContent(check: ContentCheck & ScratchDatabase): Promise<VerificationCheck[]> {
  const { checks, entries } = await checkContent(check)
  return entries ? [...checks, await checkDefinitions(check, entries)] : checks
}

/**
 * Compares row counts with the manifest. At depth `full`, also compares digests and columns, and returns the `entries`
 * of a new dump.
 */
export async function checkContent(
  check: ContentCheck,
): Promise<{ checks: VerificationCheck[]; entries?: readonly TocEntry[] }> {
  const { manifest } = check
  const expected = manifest.content && omitWorkTables(manifest.content, manifest)
  if (!expected && manifest.imported) return { checks: [await checkReadable(check)] }
  if (!expected)
    return {
      checks: [
        { id: 'content', name: 'content', ok: false, expected: 'recorded in the manifest', actual: 'not recorded' },
      ],
    }
  check.onProgress({ phase: 'compare' })
  if (check.depth !== 'full') return { checks: await compareCounts(check, expected) }
  return selectDigestMethod(manifest, { 'copy-1': compareDumps })(check, expected)
}

async function compareCounts({ connection, signal, snapshot, onProgress }: ContentCheck, expected: DatabaseContent) {
  const measured = new Set(Object.keys(expected.tables).map(unquoteKeywords))
  const actual = await withReaders(connection, { count: 2, signal, snapshot }, ({ clients }) =>
    measureContent(clients, {
      backupKind: 'logical',
      depth: 'counts',
      signal,
      // Skip relations that the backup did not measure, such as materialized views or the unlogged tables of a standby.
      tables: ({ name, kind, unlogged, isExtensionMember }) =>
        measured.has(unquoteKeywords(name)) || (kind === 'table' && !unlogged && !isExtensionMember),
      onTable: () => onProgress({ phase: 'compare' }),
    }),
  )
  return compareContent(expected, omitUnlistedEmptyTables(expected, matchNames(actual, expected)), {
    sequences: 'equal',
    depth: 'counts',
  })
}

/**
 * Dumps the restored database in the same way as the source and compares the statistics, apart from the definitions.
 */
async function compareDumps(check: ContentCheck, expected: DatabaseContent) {
  const { manifest, signal, jobs = check.config.jobs } = check
  const source = readRecordedSource(manifest)
  const options = { ...check, jobs, info: await readDatabaseInfo(check.connection), applicationName: 'holdfast verify' }
  const { content, entries } = await measureRestored(options, source, expected)
  const actual = omitUnlistedEmptyTables(expected, { ...content, schema: '' })
  const repairedTables = listRecordedExtensions(manifest).flatMap((extension) => extension.repairedTables ?? [])
  const compared = compareContent(expected, actual, { sequences: 'equal', repairedTables })
  const restoredDatabase = { ...options, connection: check.loginConnection ?? check.connection }
  const checks = await explainRowDifferences(restoredDatabase, compared, { expected, actual })
  if (source.columns) {
    const restored = await withReaders(check.connection, { signal }, ({ clients: [client] }) => readColumns(client))
    checks.push(
      compareColumns(
        source.columns,
        restored,
        isSameMajorVersion(manifest.versions['postgresql'], options.info.version),
      ),
    )
  }
  return { checks, entries }
}

/** Returns true if a version has the major version that a manifest records, or the manifest records none. */
export const isSameMajorVersion = (recorded: string | undefined, current: string): boolean =>
  recorded === undefined || parseMajorVersion(recorded) === parseMajorVersion(current)

/** Compares the entries of a restored instance with the backup's, object by object. */
async function checkDefinitions(
  check: ContentCheck & ScratchDatabase,
  found: readonly TocEntry[],
): Promise<VerificationCheck> {
  const { manifest, instance } = check
  const { unrestorable = [], providerOnly = [], database } = readRecordedSource(manifest)
  const skipped = new Set([...unrestorable, ...providerOnly])
  const select = (entries: readonly TocEntry[]) => entries.filter((entry) => !skipped.has(describeEntry(entry)))
  const recordedHash = manifest.content?.schema ?? ''
  const actual = listDefinitions(select(found))
  if (hashDefinitions(actual) === recordedHash) return toDefinitionsCheck([])

  // Restored code can write to the folder of its instance, so the file must match the manifest.
  const contents = await readLeadingContents(createReadStream(join(instance.dir, CONTENTS_FILE))).catch(
    ignoreErrno('ENOENT'),
  )
  const dumped = select(contents ? parseContents(contents) : [])
  if (!contents || hashDefinitions(listDefinitions(dumped)) !== recordedHash)
    return equalCheck('definitions', 'definitions', recordedHash, hashDefinitions(actual))

  // The recorded hash includes the work objects, which the restore has left out.
  const workEntries = new Set(listWorkEntries(manifest, dumped))
  const entries = dumped.filter((entry) => !workEntries.has(entry))
  const expected = listDefinitions(entries)

  const load: LoadJob = {
    ...check,
    artifacts: NO_ARTIFACTS,
    connection: withDatabase(check.connection, 'template1'),
    database: database.name,
    dir: instance.dir,
    jobs: 1,
    isSuperuser: true,
    isIsolated: true,
  }
  return toDefinitionsCheck(
    await removePrintingDifferences(load, { contents, entries }, diffDefinitions(expected, actual)),
  )
}

const refuseArtifact = () => Promise.reject(new Error('a load of definitions reads no artifact'))
const NO_ARTIFACTS = { feed: refuseArtifact, toFile: refuseArtifact, read: refuseArtifact, decodeInto: refuseArtifact }

/**
 * Returns `actual` without the empty tables that the manifest does not list. Such tables were dumped without data, for
 * example unlogged tables on a standby, and must not fail the comparison.
 */
function omitUnlistedEmptyTables(expected: DatabaseContent, actual: DatabaseContent): DatabaseContent {
  const tables = Object.entries(actual.tables).filter(
    ([name, { rows }]) => rows > 0 || expected.tables[name] !== undefined,
  )
  return { ...actual, tables: Object.fromEntries(tables) }
}

/**
 * Checks that all tables and large objects can be read. This replaces the comparison for an imported dump, which has no
 * recorded statistics.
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
    id: 'content',
    name: 'content (not compared: imported without statistics)',
    ok: true,
    expected: 'everything can be read',
    actual: `${Object.keys(tables).length} tables with ${rows} rows, ${largeObjects.count} large objects`,
  }
}
