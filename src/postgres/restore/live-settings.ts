/**
 * Compares a live server with the source of a recovery point, and applies the source's settings to the sessions of a
 * restore in place.
 */
import { errors, hasErrorCode, messageOf } from '../../core/errors.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { type Client, queryColumn, queryRows, queryValue } from '../connection/client.ts'
import { describeConnection, formatConnection, parseConnection } from '../connection/conninfo.ts'
import { EXTENSIONS } from '../extensions.ts'
import { isBehindPooler } from '../connection/poolers.ts'
import {
  listRequiredLibraries,
  type RecordedSettings,
  splitLibraryList,
  toLibraryName,
} from '../server/server-settings.ts'
import { quoteLiteral } from '../sql/quote.ts'
import type { RestoreJob } from '../../driver-kit/job.ts'
import { SKIP_HINT } from '../load/load-job.ts'
import { formatUnpackCommand } from '../load/load-problems.ts'

type LiveJob = Pick<RestoreJob<unknown>, 'connection' | 'manifest'>

/** Returns undefined if the role may not read the setting. */
const readSetting = (on: Client | string, name: string) =>
  queryValue<string | undefined>(on, 'select setting from pg_settings where name = $1', name)

/** Throws SOURCE_UNFIT if the server is known to lack a preloaded library that the extensions of the backup need. */
export async function requirePreloadedLibraries(client: Client, { connection, manifest }: LiveJob): Promise<void> {
  const omitted = Object.values(EXTENSIONS).flatMap(({ preload, omittedInPlace }) => (omittedInPlace ? [preload] : []))
  const list = await readSetting(client, 'shared_preload_libraries')
  if (list === undefined) return
  const loaded = splitLibraryList(list)
  const missing = listRequiredLibraries(manifest).filter(
    (name) => ![...loaded.map(toLibraryName), ...omitted].includes(name),
  )
  if (missing.length === 0) return
  const object = describeConnection(connection)
  const needed = [...loaded, ...missing].map(quoteLiteral).join(', ')
  throw errors.sourceUnfit(
    `Cannot restore to ${object}: the backup's database needs ${missing.join(', ')} in shared_preload_libraries, which is "${loaded.join(', ')}" on this server`,
    {
      object,
      next: `install the library if it is missing, run "alter system set shared_preload_libraries = ${needed}", and restart the server; or ${SKIP_HINT}`,
    },
  )
}

/**
 * PostgreSQL accepts a startup packet of 10,000 bytes. The rest is reserved for the connection's and Holdfast's own
 * options.
 */
const MAX_OPTIONS_BYTES = 8000

const formatOption = ([name, value]: [string, string]): string => `-c ${name}=${value.replace(/[\\\s]/g, '\\$&')}`

/** The settings of the source, for the sessions of one restore in place. */
interface SessionSettings {
  /** Returns a connection string whose sessions have the settings. It can contain secrets. */
  applyTo(connection: string): string
  /** The settings that the server rejects. */
  warnings: string[]
  /**
   * Returns a warning if the application's sessions on `connection` would lack a custom parameter or a library of the
   * source.
   */
  describeDifferences(connection: string): Promise<string[]>
}

/**
 * Selects the recorded settings that change whether a dump loads. They are sent as connection options, so the server
 * neither keeps nor logs them. The server's memory settings and the parameters of its libraries, such as audit rules,
 * stay in effect.
 */
export async function selectSessionSettings(job: LiveJob, recorded: RecordedSettings): Promise<SessionSettings> {
  const own = await queryColumn(job.connection, `select lower(name) from pg_settings where name like '%.%'`)
  // The backup role needs lo_compat_privileges to read large objects. A load does not, and only a superuser may set it.
  const settings = Object.entries(recorded.session).filter(
    ([name]) => !own.includes(name) && name !== 'lo_compat_privileges',
  )
  const custom = settings.flatMap(([name]) => (name.includes('.') ? [name] : []))
  const libraries = listSessionLibraries(job.manifest, recorded.libraries['session_preload_libraries'])
  if (libraries.length > 0) {
    const loaded = splitLibraryList(await readSetting(job.connection, 'session_preload_libraries'))
    settings.push([
      'session_preload_libraries',
      [...new Set([...loaded, ...libraries])].map((entry) => `"${entry}"`).join(),
    ])
  }
  const withOptions = (connection: string, chosen: [string, string][]) => {
    const params = parseConnection(connection)
    return formatConnection(params, {
      options: [params['options'] ?? '', ...chosen.map(formatOption)].join(' ').trim() || undefined,
    })
  }
  const findProblem = async (chosen: [string, string][]): Promise<string | undefined> => {
    if (isBehindPooler(job.connection)) return 'a connection pooler does not pass it on'
    if (Buffer.byteLength(chosen.map(formatOption).join(' ')) > MAX_OPTIONS_BYTES)
      return 'the value is too long for a connection option'
    return queryRows(withOptions(job.connection, chosen), 'select').then(
      () => undefined,
      (error: unknown) => {
        if (!hasErrorCode(error, 'SOURCE_UNREACHABLE') || !REJECTED_OPTION.test(String(error.details['sqlstate'])))
          throw error
        // The message ends with the value, which may be a secret.
        return messageOf(error.cause).replace(/: .*/s, '')
      },
    )
  }
  const warnings: string[] = []
  let accepted = settings
  if ((await findProblem(settings)) !== undefined) {
    accepted = []
    for (const setting of settings.toSorted(([, a], [, b]) => a.length - b.length)) {
      const problem = await findProblem([...accepted, setting])
      if (problem === undefined) accepted.push(setting)
      // Only a superuser may choose some settings, even if the value stays the same.
      else if ((await queryRows(job.connection, HAS_VALUE_SQL, ...setting)).length === 0)
        warnings.push(`the restore ran without the source's value of ${setting[0]}: ${problem}`)
    }
  }
  return {
    applyTo: (connection) => withOptions(connection, accepted),
    warnings,
    describeDifferences: (connection) => describeDifferences(connection, job.manifest, custom, libraries),
  }
}

const HAS_VALUE_SQL = 'select from pg_settings where lower(name) = $1 and $2 in (setting, current_setting(name))'

/**
 * Matches the SQLSTATEs for an invalid value, an invalid name, a setting that needs a restart, and a library that
 * cannot be loaded.
 */
const REJECTED_OPTION = /^(?:22|42|55P02|58|XX)/

/** Returns the entries of the source's `session_preload_libraries` that belong to an extension of the backup. */
const listSessionLibraries = ({ versions }: Manifest, list: string | undefined): string[] =>
  splitLibraryList(list).filter((entry) => `extension ${toLibraryName(entry)}` in versions)

async function describeDifferences(
  connection: string,
  manifest: Manifest,
  custom: string[],
  libraries: string[],
): Promise<string[]> {
  const unset = await queryColumn(
    connection,
    'select name from unnest($1::text[]) name where current_setting(name, true) is null',
    custom,
  )
  const lists = await queryValue(
    connection,
    `select string_agg(setting, ',') from pg_settings where name ~ '_preload_libraries$'`,
  )
  const loaded = splitLibraryList(lists).map(toLibraryName)
  const unloaded = libraries.map(toLibraryName).filter((name) => !loaded.includes(name))
  const missing = [...unset, ...unloaded.map((name) => `${name} in session_preload_libraries`)]
  if (missing.length === 0) return []
  return [
    `this server lacks settings of the source that the application may need: ${missing.join(', ')}. The restore set them only for its own sessions. To get their values, read the file "settings" after: ${formatUnpackCommand(manifest)}`,
  ]
}
