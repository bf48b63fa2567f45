/** Imports existing pg_dump archives and SQL scripts as recovery points, after reading each file in full to validate it. */
import { createReadStream } from 'node:fs'
import { open, stat } from 'node:fs/promises'
import { basename, join } from 'node:path'
import type { Readable } from 'node:stream'
import { Blake3Hasher } from '@napi-rs/blake-hash'
import { errors, HoldfastError, messageOf } from '../../core/errors.ts'
import { startChain } from '../../process/chain.ts'
import type { Command } from '../../process/command.ts'
import { run } from '../../process/run.ts'
import { digestOfFile } from '../kit/digest.ts'
import { inferBackupTime, isSystemCallError, listImportFiles } from '../kit/import-files.ts'
import type { BackupImporter } from '../legacy.ts'
import type { ImportableBackup, ImportScanResult } from '../capabilities.ts'
import type { BackupOutput } from '../job.ts'
import type { ArtifactSink } from '../../repository/stream/artifact-sink.ts'
import type { DriverContext } from '../../core/progress.ts'
import { parseConnection, withClient } from '../../postgres/client.ts'
import type { LogicalSourceConfig } from './config.ts'
import { readDatabaseInfo, toRecordedDatabase, type RecordedDatabase, type RecordedSource } from './database-info.ts'
import { type ResolvedLogicalConfig, resolveNewestPrograms } from './programs.ts'
import { summarizeScript, type ScriptSummary } from './dump/sql-script.ts'

/** Additional rules from a driver that builds on this driver. */
interface DumpImportRules {
  /** Tables that a dump must contain to belong to this source. */
  tables: readonly string[]
  warnings: readonly string[]
}
interface ImportContext extends DumpImportRules {
  config: LogicalSourceConfig
  connection: string
}

/** Creates the importer for dump files. Archives are stored unchanged, and gzipped scripts are decompressed. */
export function createDumpImporter(
  config: LogicalSourceConfig,
  connection: string,
  rules: DumpImportRules = { tables: [], warnings: [] },
): BackupImporter {
  const importer = { config, connection, ...rules }
  return {
    scan: (context, from, known) => scanDumps(importer, context, from, known),
    import: (context, backup, _, sink) => importDump(importer, context, backup, sink),
  }
}

async function scanDumps(
  importer: ImportContext,
  context: DriverContext,
  from: readonly string[],
  known: ReadonlySet<string>,
): Promise<ImportScanResult> {
  const found: ImportScanResult = { backups: [], already: 0, left: [] }
  const seen = new Set(known)
  const reading = await resolveNewestPrograms(importer.config)
  for (const file of await listImportFiles(from)) {
    context.onProgress({ phase: `check ${basename(file)}` })
    try {
      const dump = await inspectDumpFile(reading, file, context, seen)
      if (dump === 'known') {
        found.already += 1
        continue
      }
      seen.add(dump.origin)
      found.backups.push(await describeDump(importer, file, dump))
    } catch (error) {
      found.left.push(toSkippedFile(error, file, context))
    }
  }
  found.backups.sort((a, b) => Date.parse(a.createdAt) - Date.parse(b.createdAt))
  return found
}

/** Reports a problem with one file as a skipped file. Rethrows any other error, which ends the scan. */
function toSkippedFile(error: unknown, file: string, { signal }: DriverContext): ImportScanResult['left'][number] {
  if (signal.aborted) throw error
  if (error instanceof NotImportableError) return { from: file, why: error.message, broken: error.broken }
  if (isSystemCallError(error) || (error instanceof HoldfastError && error.code === 'PROCESS_FAILED'))
    return { from: file, why: messageOf(error), broken: true }
  throw error
}

async function describeDump(importer: ImportContext, file: string, { origin, dump, script }: InspectedDump): Promise<ImportableBackup> {
  const { connection, tables, warnings } = importer
  const { dbname, user } = parseConnection(connection)
  const own = dbname ?? user ?? 'postgres'
  if (dump.database !== undefined && dump.database !== own)
    throw new NotImportableError(`it is a dump of the database ${dump.database}, but this source is ${own}`)
  const missing = tables.filter((table) => !script.made.has(table))
  if (missing.length > 0) throw new NotImportableError(`it is not a dump of this source: it lacks ${missing.join(', ')}`)
  const { mtime } = await stat(file)
  const taken = inferBackupTime({ name: basename(file), recorded: dump.recorded, modified: mtime })
  if (!taken) throw new NotImportableError('its time is in the future: set the right one with touch -d')
  const createdAt = taken.at.toISOString()
  return {
    origin,
    from: file,
    kind: 'imported',
    createdAt,
    completedAt: createdAt,
    description: `imported from ${file}`,
    tags: ['imported'],
    sizeBytes: script.bytes,
    warnings: [
      'nobody measured the contents of the source at that time, so a verification reads everything, but cannot compare it',
      'it may lack tables, and has no roles: missing ones are created without permissions',
      ...warnings,
      ...(taken.warning ? [taken.warning] : []),
      ...(dump.database === undefined ? [`it does not name its database, and was imported as one of ${own}`] : []),
    ],
  }
}

async function importDump(
  importer: ImportContext,
  context: DriverContext,
  backup: ImportableBackup,
  sink: ArtifactSink,
): Promise<BackupOutput & { versions: Record<string, string> }> {
  const { from } = backup
  const found = await inspectDumpFile(await resolveNewestPrograms(importer.config), from, context, new Set())
  if (found === 'known' || found.origin !== backup.origin) throw fileChangedError(from)
  const { dump, script } = found
  const opened = openDumpStream(from, dump, context.signal)
  const artifact = await sink
    .storeStream({ part: dump.role, role: dump.role, required: true, stream: opened.stream })
    .finally(() => opened.stop())
  if (artifact.contentBlake3 !== backup.origin) throw fileChangedError(from)
  const database = await resolveDatabaseProperties(importer, found)
  const source: RecordedSource = { database, selection: {} }
  return {
    artifacts: [artifact],
    consistency: { time: backup.createdAt, ...source },
    sizeBytes: artifact.plainBytes ?? 0,
    fileCount: 1,
    warnings: backup.warnings,
    versions: {
      ...(script.server && { postgresql: script.server }),
      ...(script.dumper && { pg_dump: script.dumper }),
      encoding: database.encoding,
    },
  }
}

function fileChangedError(file: string): HoldfastError {
  return errors.integrity(`Cannot import ${file}: it changed while it was read`, {
    object: file,
    next: 'wait until nobody writes to it, then start the import again',
  })
}

/** An archive records how its database was created. A script does not, so the current properties of the source database are used. */
async function resolveDatabaseProperties({ connection }: ImportContext, { dump, script }: InspectedDump): Promise<RecordedDatabase> {
  const { bytes, roles, owner } = script
  const named = dump.database === undefined ? undefined : parseCreateDatabase(dump, script.createDatabase ?? '')
  const known = named ?? toRecordedDatabase(await withClient(connection, {}, readDatabaseInfo))
  const everyRole = new Set([...roles, owner ?? known.owner])
  return { ...known, owner: owner ?? known.owner, bytes, roles: [...everyRole].filter((role) => role !== '').sort() }
}

function parseCreateDatabase({ database = '' }: DumpFile, statement: string): RecordedDatabase {
  const option = (name: string) =>
    new RegExp(` ${name} = (?:'((?:[^']|'')*)'|(\\w+))`).exec(statement)?.slice(1).find(Boolean)?.replaceAll("''", "'")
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

/** The reason why a file cannot be imported. `broken` is true if the file is a dump, but damaged. */
class NotImportableError extends Error {
  readonly broken: boolean

  constructor(why: string, broken = false) {
    super(why)
    this.broken = broken
  }
}

export interface DumpFile {
  /** The artifact role that the file is stored under. */
  role: 'database' | 'plain'
  gzip: boolean
  /** Database name and creation time from the archive header. Not set for a script. */
  database?: string
  recorded?: string
}

export interface InspectedDump {
  dump: DumpFile
  script: ScriptSummary
  /** BLAKE3 of the file's content after gunzip, so that it is the same with and without compression. */
  origin: string
}

/**
 * Identifies and validates a dump file. Returns `known` without validating if its digest is in `known`. Throws `NotImportableError`, or the
 * error of gzip or pg_restore.
 */
async function inspectDumpFile(
  { binDir }: Pick<ResolvedLogicalConfig, 'binDir'>,
  file: string,
  context: DriverContext,
  known: ReadonlySet<string>,
): Promise<InspectedDump | 'known'> {
  const { signal } = context
  const beginning = await readFirstBytes(file)
  if (beginning.subarray(0, 5).toString('latin1') === 'PGDMP') {
    const origin = await digestOfFile(file, signal)
    return known.has(origin) ? 'known' : { origin, ...(await inspectArchiveFile(binDir, file, signal)) }
  }
  const dump: DumpFile = { role: 'plain', gzip: beginning[0] === 0x1f && beginning[1] === 0x8b }
  if (!dump.gzip && !/^(--|\\restrict |SET )/m.test(beginning.toString('utf8')))
    throw new NotImportableError('it is neither an archive of pg_dump nor a script')
  const { origin, script } = await inspectScriptFile(file, dump, context)
  if (known.has(origin)) return 'known'
  requireImportable(script)
  return { origin, dump, script }
}

async function readFirstBytes(file: string): Promise<Buffer> {
  const handle = await open(file, 'r')
  try {
    const { buffer, bytesRead } = await handle.read(Buffer.alloc(512), 0, 512, 0)
    return buffer.subarray(0, bytesRead)
  } finally {
    await handle.close()
  }
}

/** Opens the file's content as a stream, decompressing gzip. The caller must call `stop`. */
function openDumpStream(file: string, { gzip }: DumpFile, signal: AbortSignal): { stream: Readable; stop(): Promise<void> } {
  if (!gzip) {
    const stream = createReadStream(file, { highWaterMark: 1024 * 1024 })
    return { stream, stop: async () => void stream.destroy() }
  }
  const chain = startChain([{ program: 'gzip', args: ['-dc', '--', file] }], { signal })
  return { stream: chain.stdout, stop: () => chain.stop() }
}

async function inspectScriptFile(file: string, dump: DumpFile, context: DriverContext): Promise<{ origin: string; script: ScriptSummary }> {
  const opened = openDumpStream(file, dump, context.signal)
  const { stream, origin } = hashWhileReading(opened.stream, context)
  try {
    const script = await summarizeScript(stream)
    return { script, origin: origin() }
  } finally {
    await opened.stop()
  }
}

type Chunks = AsyncIterable<Buffer>

function hashWhileReading(stream: Readable, { onProgress, signal }: DriverContext): { stream: Chunks; origin(): string } {
  const hasher = new Blake3Hasher()
  async function* through(): AsyncGenerator<Buffer> {
    let bytes = 0
    for await (const chunk of stream as Chunks) {
      signal.throwIfAborted()
      hasher.update(chunk)
      bytes += chunk.length
      onProgress({ phase: 'look', bytes })
      yield chunk
    }
  }
  return { stream: through(), origin: () => hasher.digest('hex') }
}

/** Converts the entire archive to SQL with pg_restore, which fails on a truncated or malformed block. */
async function inspectArchiveFile(binDir: string, file: string, signal: AbortSignal): Promise<{ dump: DumpFile; script: ScriptSummary }> {
  const pgRestore = (...args: string[]): Command => ({
    program: join(binDir, 'pg_restore'),
    args: [...args, file],
    env: { TZ: 'UTC', LC_ALL: 'C' },
  })
  const { stdout } = await run(pgRestore('--list'), { signal })
  const headerField = (pattern: RegExp) => pattern.exec(stdout)?.[1]
  const chain = startChain([pgRestore('--create', '--file=-')], { signal })
  try {
    const script = await summarizeScript(chain.stdout as Chunks)
    await chain.done
    const { createDatabase: _, command: __, ...parts } = script
    requireImportable({ ...parts, begins: true, complete: true })
    const dump: DumpFile = { role: 'database', gzip: false, database: headerField(/^; {5}dbname: (.*)$/m) ?? '' }
    const recorded = headerField(/^; Archive created at (.*)$/m)
    return { dump: recorded === undefined ? dump : { ...dump, recorded }, script }
  } finally {
    await chain.stop()
  }
}

/** Accepts only a complete dump that fills one empty database. A script with `\connect` could write to another database. */
function requireImportable(script: ScriptSummary): void {
  const { begins, complete, cluster, createDatabase, command, drops, tables, filled, missingSchemas } = script
  if (cluster) throw new NotImportableError('it is a dump of a whole server (pg_dumpall): only dumps of a single database can be imported')
  if (!begins) throw new NotImportableError('it is not a script of pg_dump')
  if (!complete) throw new NotImportableError('it is cut off: the last line of pg_dump is missing', true)
  if (createDatabase !== undefined || command !== undefined)
    throw new NotImportableError(`it does more than fill a database: it has ${createDatabase ?? command}`)
  if (drops !== undefined) throw new NotImportableError(`it drops objects first (--clean): ${drops}`)
  if (missingSchemas.length > 0) throw new NotImportableError(`it has tables without their schemas: ${missingSchemas.join(', ')}`)
  if (tables > 0 && filled === 0) throw new NotImportableError('it has only definitions, and no rows')
  if (tables === 0 && filled > 0) throw new NotImportableError('it has only rows, and no definitions')
}
