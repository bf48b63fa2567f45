/**
 * Imports existing pg_dump archives and SQL scripts as recovery points, after reading each file in full to validate it.
 */
import { createReadStream } from 'node:fs'
import { stat } from 'node:fs/promises'
import { basename, join } from 'node:path'
import type { Readable } from 'node:stream'
import { buffer } from 'node:stream/consumers'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors, hasErrorCode, type HoldfastError, messageOf } from '../../core/errors.ts'
import { IMPORTED_TAG } from '../../core/points/ids.ts'
import { toWarnings } from '../../core/warnings.ts'
import { parseConnection } from '../../postgres/connection/client.ts'
import { findBinDir } from '../../postgres/programs.ts'
import { startChain } from '../../util/process/pipeline.ts'
import type { Command } from '../../util/process/command.ts'
import { run } from '../../util/process/run.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import type { ImportableBackup, Importer, ImportScanResult } from '../../driver-kit/capabilities.ts'
import type { Job } from '../../driver-kit/job.ts'
import { digestOfFile } from '../../util/filesystem/digest.ts'
import { inferBackupTime, isSystemCallError, listImportFiles } from '../../driver-kit/import-files.ts'
import type { LogicalSourceConfig } from '../../postgres/dump-config.ts'
import {
  readDatabaseInfo,
  type RecordedDatabase,
  type RecordedSource,
  toRecordedDatabase,
} from '../../postgres/dump/database-info.ts'
import { type ScriptSummary, summarizeScript } from '../../postgres/dump/parse-sql-script.ts'
import { sqlPattern, unquoteLiteral } from '../../core/sql-lexer.ts'

/** Additional requirements and warnings for importing the dumps of an event store. */
interface DumpImportRules {
  /** Tables that a dump must contain to belong to this source. */
  tables: readonly string[]
  warnings: readonly string[]
}

/** Creates the importer for dump files. Archives are stored unchanged, and gzipped scripts are decompressed. */
export const createDumpImporter = (
  rules: DumpImportRules = { tables: [], warnings: [] },
): Importer<LogicalSourceConfig> => ({
  scan: (job, from, known) => scanDumps(job, rules, from, known),
  import: importDump,
})

type ImportJob = Job<LogicalSourceConfig>

async function scanDumps(job: ImportJob, rules: DumpImportRules, from: readonly string[], known: ReadonlySet<string>) {
  const found: ImportScanResult = { backups: [], alreadyImported: 0, skipped: [] }
  const seen = new Set(known)
  for (const file of await listImportFiles(from)) {
    job.onProgress({ phase: `check ${basename(file)}` })
    try {
      const dump = await inspectDumpFile(job, file, seen)
      if (dump === 'known') {
        found.alreadyImported += 1
        continue
      }
      seen.add(dump.origin)
      found.backups.push(await describeDump(job, rules, file, dump))
    } catch (error) {
      // A problem with one file skips that file. Any other error ends the scan.
      const isDamaged = isSystemCallError(error) || hasErrorCode(error, 'PROCESS_FAILED')
      if (job.signal.aborted || !(isDamaged || error instanceof NotImportableError)) throw error
      found.skipped.push({
        from: file,
        reason: messageOf(error),
        damaged: error instanceof NotImportableError ? error.damaged : true,
      })
    }
  }
  found.backups.sort((a, b) => Date.parse(a.createdAt) - Date.parse(b.createdAt))
  return found
}

async function describeDump(
  job: ImportJob,
  rules: DumpImportRules,
  file: string,
  dump: InspectedDump,
): Promise<ImportableBackup> {
  const { origin, script } = dump
  const { dbname, user } = parseConnection(job.connection)
  const sourceDatabase = dbname ?? user ?? 'postgres'
  if (dump.database !== undefined && dump.database !== sourceDatabase)
    throw new NotImportableError(`it is a dump of the database ${dump.database}, but this source is ${sourceDatabase}`)
  const missing = rules.tables.filter((table) => !script.tableNames.has(table))
  if (missing.length > 0)
    throw new NotImportableError(`it is not a dump of this source: it lacks ${missing.join(', ')}`)
  const { mtime } = await stat(file)
  const backupTime = inferBackupTime({ name: basename(file), recorded: dump.recorded, modified: mtime })
  if (!backupTime) throw new NotImportableError('its timestamp is in the future: correct it with touch -d')
  const createdAt = backupTime.at.toISOString()
  return {
    origin,
    from: file,
    kind: 'imported',
    createdAt,
    completedAt: createdAt,
    description: `imported from ${file}`,
    tags: [IMPORTED_TAG],
    sizeBytes: script.bytes,
    warnings: toWarnings(
      'import-uncertain',
      'the dump has no recorded row counts or digests, so a verification can check only that all data is readable',
      'the dump may lack tables and contains no roles; missing roles are created without privileges',
      ...rules.warnings,
      backupTime.warning,
      dump.database === undefined ? `the dump has no database name, so ${sourceDatabase} is assumed` : undefined,
    ),
  }
}

async function importDump(job: ImportJob, backup: ImportableBackup, _id: string, sink: ArtifactSink) {
  const { from } = backup
  const dump = await inspectDumpFile(job, from, new Set())
  if (dump === 'known' || dump.origin !== backup.origin) throw fileChangedError(from)
  const { role, script } = dump
  const artifact = await withDumpStream(job, from, dump.isGzip, (stream) =>
    sink.storeStream({ part: role, role, required: true, stream }),
  )
  if (artifact.contentBlake3 !== backup.origin) throw fileChangedError(from)
  const source: RecordedSource = { database: await resolveDatabaseProperties(job, dump), selection: {} }
  return {
    artifacts: [artifact],
    consistency: { time: backup.createdAt, ...source },
    sizeBytes: artifact.plainBytes ?? 0,
    fileCount: 1,
    warnings: backup.warnings,
    versions: {
      ...(script.server && { postgresql: script.server }),
      ...(script.pgDumpVersion && { pg_dump: script.pgDumpVersion }),
      encoding: source.database.encoding,
      ...Object.fromEntries(script.extensions.map((name) => [`extension ${name}`, 'unknown'])),
    },
  }
}

function fileChangedError(file: string): HoldfastError {
  return errors.integrity(`Cannot import ${file}: it changed while it was read`, {
    object: file,
    next: 'wait until the file is completely written, then start the import again',
  })
}

/**
 * Returns the database properties, such as encoding and locale, to record for an imported dump. An archive contains
 * these properties. For an SQL script, the current properties of the source database are used.
 */
async function resolveDatabaseProperties(
  { connection }: ImportJob,
  { database, script }: InspectedDump,
): Promise<RecordedDatabase> {
  const { bytes, roles, owners, owner } = script
  const named = database === undefined ? undefined : parseCreateDatabase(database, script.createDatabase ?? '')
  const known = named ?? toRecordedDatabase(await readDatabaseInfo(connection))
  const allRoles = new Set([...roles, owner ?? known.owner])
  return {
    ...known,
    owner: owner ?? known.owner,
    bytes,
    owners,
    roles: [...allRoles].filter((role) => role !== '').sort(),
  }
}

function parseCreateDatabase(database: string, statement: string): RecordedDatabase {
  const options = [...statement.matchAll(sqlPattern(/<quoted>| (\w+) = (<string>|\w+)/g))]
  const option = (name: string) => unquoteLiteral(options.find(([, key]) => key === name)?.[2] ?? '') || undefined
  const locale = option('LOCALE') ?? 'C'
  return {
    name: database,
    owner: '',
    encoding: option('ENCODING') ?? 'UTF8',
    collate: option('LC_COLLATE') ?? locale,
    ctype: option('LC_CTYPE') ?? locale,
    provider: { icu: 'i', builtin: 'b' }[option('LOCALE_PROVIDER') ?? ''] ?? 'c',
    icuLocale: option('ICU_LOCALE') ?? option('BUILTIN_LOCALE') ?? null,
    icuRules: option('ICU_RULES') ?? null,
    bytes: 0,
    bootstrapRole: 'postgres',
    roles: [],
  }
}

/** The reason why a file cannot be imported. `damaged` is true if the file is a dump, but damaged. */
class NotImportableError extends Error {
  readonly damaged: boolean

  constructor(reason: string, damaged = false) {
    super(reason)
    this.damaged = damaged
  }
}

interface InspectedDump {
  /** The `role` of the stored artifact: `database` for a pg_dump archive, `plain` for an SQL script. */
  role: 'database' | 'plain'
  isGzip: boolean
  /** Database name and creation time from the archive header. Not set for a script. */
  database?: string
  recorded?: string
  script: ScriptSummary
  /** BLAKE3 of the file's uncompressed content, so that a dump has the same digest with and without gzip. */
  origin: string
}

/**
 * Detects the format of a dump file and validates the file. Returns `'known'` if the file was already imported.
 *
 * @param known - The digests of the imported dumps.
 * @throws `NotImportableError` if the file is not a usable dump. Errors of gzip and pg_restore are passed on.
 */
async function inspectDumpFile(
  job: ImportJob,
  file: string,
  known: ReadonlySet<string>,
): Promise<InspectedDump | 'known'> {
  const beginning = await buffer(createReadStream(file, { end: 511 }))
  if (beginning.subarray(0, 5).toString('latin1') === 'PGDMP') {
    const origin = await digestOfFile(file, job.signal)
    return known.has(origin)
      ? 'known'
      : { origin, role: 'database', isGzip: false, ...(await inspectArchiveFile(job, file)) }
  }
  const isGzip = beginning[0] === 0x1f && beginning[1] === 0x8b
  if (!isGzip && !/^(--|\\restrict |SET )/m.test(beginning.toString('utf8')))
    throw new NotImportableError('it is neither a pg_dump archive nor an SQL script')
  const hasher = new Blake3Hasher()
  const script = await withDumpStream(job, file, isGzip, (stream) =>
    summarizeScript(hashWhileReading(job, stream, hasher)),
  )
  const origin = hasher.digest('hex')
  if (known.has(origin)) return 'known'
  requireImportable(script)
  return { origin, role: 'plain', isGzip, script }
}

/** Runs `use` with the file's content, decompressing gzip. */
async function withDumpStream<T>(
  { signal }: ImportJob,
  file: string,
  isGzip: boolean,
  use: (stream: Readable) => Promise<T>,
): Promise<T> {
  if (!isGzip) {
    const stream = createReadStream(file, { highWaterMark: 1024 * 1024 })
    return use(stream).finally(() => stream.destroy())
  }
  const chain = startChain([{ program: 'gzip', args: ['-dc', '--', file] }], { signal })
  return use(chain.stdout).finally(() => chain.stop())
}

async function* hashWhileReading(
  job: ImportJob,
  stream: AsyncIterable<Buffer>,
  hasher: Blake3Hasher,
): AsyncGenerator<Buffer> {
  let bytes = 0
  for await (const chunk of stream) {
    job.signal.throwIfAborted()
    hasher.update(chunk)
    bytes += chunk.length
    job.onProgress({ phase: 'inspect', bytes })
    yield chunk
  }
}

/**
 * Validates and summarizes a pg_dump archive by converting all of it to SQL with pg_restore. The conversion fails on a
 * truncated or malformed block.
 */
async function inspectArchiveFile({ config, signal }: ImportJob, file: string) {
  // The version of the dump is unknown, so use the newest programs.
  const program = join(config.binDir ?? (await findBinDir({})), 'pg_restore')
  const pgRestore = (...args: string[]): Command => ({
    program,
    args: [...args, file],
    env: { TZ: 'UTC', LC_ALL: 'C' },
  })
  const { stdout } = await run(pgRestore('--list'), { signal })
  const chain = startChain([pgRestore('--create', '--file=-')], { signal })
  const script = await summarizeScript(chain.stdout).finally(() => chain.stop())
  requireImportable({ ...script, createDatabase: undefined, command: undefined, begins: true, complete: true })
  return {
    script,
    database: /^; {5}dbname: (.*)$/m.exec(stdout)?.[1] ?? '',
    recorded: /^; Archive created at (.*)$/m.exec(stdout)?.[1],
  }
}

/**
 * Throws `NotImportableError` unless the script is a complete dump that fills one empty database. For example, a script
 * with `\connect` could write to another database.
 */
function requireImportable(script: ScriptSummary): void {
  const { begins, complete, cluster, createDatabase, command, drops, tables, dataStatements, missingSchemas } = script
  if (cluster)
    throw new NotImportableError(
      'it is a dump of a whole server (pg_dumpall): only dumps of a single database can be imported',
    )
  if (!begins) throw new NotImportableError('it is not a pg_dump script')
  if (!complete) throw new NotImportableError('it is truncated: the final line of pg_dump is missing', true)
  if (createDatabase !== undefined || command !== undefined)
    throw new NotImportableError(`it has a command that may affect other databases: ${createDatabase ?? command}`)
  if (drops !== undefined) throw new NotImportableError(`it drops objects first (--clean): ${drops}`)
  // An extension may create schemas. A dump of selected tables has no extensions.
  if (missingSchemas.length > 0 && script.extensions.length === 0)
    throw new NotImportableError(`it has tables without their schemas: ${missingSchemas.join(', ')}`)
  if (tables > 0 && dataStatements === 0) throw new NotImportableError('it has only definitions, and no rows')
  if (tables === 0 && dataStatements > 0) throw new NotImportableError('it has only rows, and no definitions')
}
