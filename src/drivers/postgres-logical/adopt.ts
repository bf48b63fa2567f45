/** Imports existing pg_dump archives and SQL scripts as recovery points, after reading each file in full to validate it. */
import { stat } from 'node:fs/promises'
import { basename } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import { filesBelow, isOfFile } from '../common/files-below.ts'
import { takenAt } from '../common/taken-at.ts'
import type { Adoption, ArtifactSink, Captured, DriverContext, FoundBackup, FoundBackups } from '../driver.ts'
import { parseConnection, withClient } from '../postgres-common/connect.ts'
import type { LogicalSourceConfig } from './config.ts'
import { type Dump, inspect, type Inspected, NoDump, plainBytes } from './dump-file.ts'
import { readyToRead } from './programs.ts'
import { factsOf, recorded, type RecordedDatabase, type RecordedSource } from './facts.ts'

/** Additional rules from a driver that builds on this driver. */
interface Wanted {
  /** Tables that a dump must contain to belong to this source. */
  tables: readonly string[]
  warnings: readonly string[]
}
interface Adopting extends Wanted {
  config: LogicalSourceConfig
  connection: string
}

/** Creates the importer for dump files. Archives are stored unchanged, and gzipped scripts are decompressed. */
export function createAdoption(config: LogicalSourceConfig, connection: string, wanted: Wanted = { tables: [], warnings: [] }): Adoption {
  const on = { config, connection, ...wanted }
  return {
    find: (context, from, known) => find(on, context, from, known),
    take: (context, backup, _, sink) => take(on, context, backup, sink),
  }
}

async function find(on: Adopting, context: DriverContext, from: readonly string[], known: ReadonlySet<string>): Promise<FoundBackups> {
  const found: FoundBackups = { backups: [], already: 0, left: [] }
  const seen = new Set(known)
  const reading = await readyToRead(on.config)
  for (const file of await filesBelow(from)) {
    context.onProgress({ phase: `check ${basename(file)}` })
    try {
      const dump = await inspect(reading, file, context, seen)
      if (dump === 'known') {
        found.already += 1
        continue
      }
      seen.add(dump.origin)
      found.backups.push(await describe(on, file, dump))
    } catch (error) {
      found.left.push(leftFor(error, file, context))
    }
  }
  found.backups.sort((a, b) => Date.parse(a.createdAt) - Date.parse(b.createdAt))
  return found
}

/** Reports a problem with one file as a skipped file. Rethrows any other error, which ends the scan. */
function leftFor(error: unknown, file: string, { signal }: DriverContext): FoundBackups['left'][number] {
  if (signal.aborted) throw error
  if (error instanceof NoDump) return { from: file, why: error.message, broken: error.broken }
  if (isOfFile(error) || (error instanceof HoldfastError && error.code === 'PROCESS_FAILED'))
    return { from: file, why: messageOf(error), broken: true }
  throw error
}

async function describe(on: Adopting, file: string, { origin, dump, script }: Inspected): Promise<FoundBackup> {
  const { connection, tables, warnings } = on
  const { dbname, user } = parseConnection(connection)
  const own = dbname ?? user ?? 'postgres'
  if (dump.database !== undefined && dump.database !== own)
    throw new NoDump(`it is a dump of the database ${dump.database}, but this source is ${own}`)
  const missing = tables.filter((table) => !script.made.has(table))
  if (missing.length > 0) throw new NoDump(`it is not a dump of this source: it lacks ${missing.join(', ')}`)
  const { mtime } = await stat(file)
  const taken = takenAt({ name: basename(file), recorded: dump.recorded, modified: mtime })
  if (!taken) throw new NoDump('its time is in the future: set the right one with touch -d')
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

async function take(
  on: Adopting,
  context: DriverContext,
  backup: FoundBackup,
  sink: ArtifactSink,
): Promise<Captured & { versions: Record<string, string> }> {
  const { from } = backup
  const found = await inspect(await readyToRead(on.config), from, context, new Set())
  if (found === 'known' || found.origin !== backup.origin) throw changed(from)
  const { dump, script } = found
  const opened = plainBytes(from, dump, context.signal)
  const artifact = await sink
    .storeStream({ part: dump.role, role: dump.role, required: true, stream: opened.stream })
    .finally(() => opened.stop())
  if (artifact.contentBlake3 !== backup.origin) throw changed(from)
  const database = await databaseOf(on, found)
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

function changed(file: string): HoldfastError {
  return new HoldfastError('INTEGRITY', `Cannot import ${file}: it changed while it was read`, {
    object: file,
    next: 'wait until nobody writes to it, then start the import again',
  })
}

/** An archive records how its database was created. A script does not, so the current properties of the source database are used. */
async function databaseOf({ connection }: Adopting, { dump, script }: Inspected): Promise<RecordedDatabase> {
  const { bytes, roles, owner } = script
  const named = dump.database === undefined ? undefined : madeAs(dump, script.createDatabase ?? '')
  const known = named ?? recorded(await withClient(connection, {}, factsOf))
  const everyRole = new Set([...roles, owner ?? known.owner])
  return { ...known, owner: owner ?? known.owner, bytes, roles: [...everyRole].filter((role) => role !== '').sort() }
}

function madeAs({ database = '' }: Dump, statement: string): RecordedDatabase {
  const word = (name: string) =>
    new RegExp(` ${name} = (?:'((?:[^']|'')*)'|(\\w+))`).exec(statement)?.slice(1).find(Boolean)?.replaceAll("''", "'")
  const locale = word('LOCALE') ?? 'C'
  return {
    name: database,
    owner: '',
    encoding: word('ENCODING') ?? 'UTF8',
    collate: word('LC_COLLATE') ?? locale,
    ctype: word('LC_CTYPE') ?? locale,
    provider: { icu: 'i', builtin: 'b' }[word('LOCALE_PROVIDER') ?? ''] ?? 'c',
    icuLocale: word('ICU_LOCALE') ?? word('BUILTIN_LOCALE') ?? null,
    icuRules: word('ICU_RULES') ?? null,
    bytes: 0,
    bootstrapRole: 'postgres',
    roles: [],
  }
}
