/** Imports existing pg_dump archives and SQL scripts as recovery points, after reading each file in full to validate it. */
import { stat } from 'node:fs/promises'
import { basename } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { listImportFiles, isSystemCallError } from '../common/files-below.ts'
import { inferBackupTime } from '../common/taken-at.ts'
import type { BackupImporter, ArtifactSink, BackupOutput, DriverContext, ImportableBackup, ImportScanResult } from '../driver.ts'
import { parseConnection, withClient } from '../postgres-common/connect.ts'
import type { LogicalSourceConfig } from './config.ts'
import { type DumpFile, inspectDumpFile, type InspectedDump, NotImportableError, openDumpStream } from './dump-file.ts'
import { resolveNewestPrograms } from './programs.ts'
import { readDatabaseInfo, toRecordedDatabase, type RecordedDatabase, type RecordedSource } from './facts.ts'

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
    find: (context, from, known) => scanDumps(importer, context, from, known),
    take: (context, backup, _, sink) => importDump(importer, context, backup, sink),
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
    kind: 'adopted',
    createdAt,
    completedAt: createdAt,
    description: `imported from ${file}`,
    tags: ['adopted'],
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
  return new HoldfastError('INTEGRITY', `Cannot import ${file}: it changed while it was read`, {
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
