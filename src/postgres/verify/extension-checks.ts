/**
 * Verification checks that use each extension of a restored database, since equal rows do not show that an extension
 * works.
 */
import pg from 'pg'
import { messageOf } from '../../core/errors.ts'
import type { VerificationCheck } from '../../core/records/schemas.ts'
import { type Client, type ConnectOptions, queryColumn, queryValue, withClient } from '../connection/client.ts'
import {
  type ExtensionProbe,
  type InstalledExtension,
  listInstalledExtensions,
  withExtensionSchema,
} from '../extensions.ts'
import { listExtensionColumns } from '../backup/dump-losses.ts'
import { describeCheckError } from './verification-checks.ts'
import { formatFirstNames } from '../../core/format.ts'
import { IS_SAFE_DATABASE_SQL } from '../privileges/user-code.ts'

interface ProbeOptions extends Pick<ConnectOptions, 'database' | 'signal'> {
  /**
   * True if the backup's configuration excludes tables. An object whose table is missing is then reported as not
   * checked.
   */
  excludesTables?: boolean
  /** The extensions that must exist. */
  required?: readonly string[]
  /** True if the database was loaded from a dump, which has only the text form of each value. */
  isDump?: boolean
  /** If true, no probe runs, and only the extensions that have none are returned. */
  skipsProbes?: boolean
  /** True for a superuser's session on data that will become live. No probe then runs where it could run an owner's code. */
  isTrusted?: boolean
}

const EXPECTED = 'usable'
const MAX_NAMES_LISTED = 5
const UNDEFINED_TABLE = '42P01'

/**
 * Runs the probe of each extension in a read-only transaction, and returns its check. An extension without a probe that
 * has tables or sequences, or whose data types are not known to survive a dump, gets a passed check with `isSkipped`.
 *
 * @param connection - A connection to a restored database, which may be in recovery. Its role must be able to read all
 *   tables.
 * @param options - If `database` is set, that database is checked, and the names of the checks include it.
 */
export function probeExtensions(connection: string, options: ProbeOptions): Promise<VerificationCheck[]> {
  return withClient(connection, options, async (client) => {
    const installed = await listInstalledExtensions(client)
    const missing = (options.required ?? []).filter((name) => !installed.some((extension) => extension.name === name))
    const checks = missing.map(
      (object): VerificationCheck => ({
        id: 'extension',
        object,
        name: `extension ${object}`,
        ok: false,
        expected: EXPECTED,
        actual: 'missing',
        isMissing: true,
      }),
    )
    for (const extension of installed) {
      const { probe, state } = extension
      const name = `extension ${extension.name}${options.database === undefined ? '' : ` in ${options.database}`}`
      const check = { id: 'extension', object: extension.name, name, expected: EXPECTED }
      const notChecked = (actual: string) =>
        checks.push({ ...check, name: `${name} (not checked)`, ok: true, actual, isSkipped: true })
      if (!probe) {
        const types = options.isDump ? await listUnknownTypes(client, extension) : []
        const reasons = [
          state.length > 0 && `Holdfast has no probe for this extension, which keeps state in ${listNames(state)}`,
          types.length > 0 && `it is unknown whether a dump has the exact values of its types ${listNames(types)}`,
        ].filter((reason) => reason !== false)
        if (reasons.length > 0) notChecked(reasons.join('; '))
      }
      if (!probe || options.skipsProbes) continue
      if (options.isTrusted && !(await queryValue<boolean>(client, `select ${IS_SAFE_DATABASE_SQL}`))) {
        notChecked("its probe could run an owner's code as a superuser. A verification runs it")
        continue
      }
      const { used, failed, excluded } = await runProbe(client, extension, probe, options)
      const usage = used.length > 0 ? `used ${listNames(used)}` : 'no object uses it'
      const actual = failed.length > 0 ? listNames(failed) : usage
      checks.push({ ...check, ok: failed.length === 0, actual })
      if (excluded.length > 0) notChecked(`the backup excludes tables: ${listNames(excluded)}`)
    }
    return checks
  })
}

/** Like `probeExtensions`, for every database of a restored cluster that accepts connections. */
export async function probeClusterExtensions(
  connection: string,
  options: Pick<ProbeOptions, 'signal' | 'skipsProbes' | 'isTrusted'>,
): Promise<VerificationCheck[]> {
  const checks: VerificationCheck[] = []
  // A connection limit of -2 marks a database whose DROP was interrupted.
  const sql = 'select datname::text from pg_database where datallowconn and datconnlimit <> -2 order by 1'
  for (const database of await queryColumn(connection, sql))
    try {
      checks.push(...(await probeExtensions(connection, { ...options, database })))
    } catch (error) {
      options.signal?.throwIfAborted()
      checks.push({
        id: 'database-extensions',
        object: database,
        name: `extensions in ${database}`,
        ok: false,
        expected: EXPECTED,
        actual: messageOf(error),
      })
    }
  return checks
}

/**
 * Lists the extension's types that have their own output function and that a table uses. The comparison of rows sees
 * only that output, so it cannot notice if the output is rounded.
 */
async function listUnknownTypes(client: Client, { name, hasExactText }: InstalledExtension): Promise<string[]> {
  if (hasExactText) return []
  const columns = await listExtensionColumns(client, name)
  return [...new Set(columns.filter(({ isBaseType }) => isBaseType).map(({ type }) => type))].sort()
}

function listNames(names: readonly string[]): string {
  return formatFirstNames(names, MAX_NAMES_LISTED)
}

/** Returns the descriptions of the probe's objects, by outcome. Those in `failed` and `excluded` include the reason. */
async function runProbe(
  client: Client,
  extension: InstalledExtension,
  { setup = '', queries }: ExtensionProbe,
  options: ProbeOptions,
) {
  const outcomes = { used: [] as string[], failed: [] as string[], excluded: [] as string[] }
  // Each query has its own transaction, which releases its locks.
  const attempt = async (object: string, query: () => Promise<unknown>): Promise<void> => {
    try {
      await client.query(`begin read only; set local jit = off; ${setup}`)
      await query()
    } catch (error) {
      if (!(error instanceof pg.DatabaseError)) throw error
      const isExcluded = options.excludesTables && error.code === UNDEFINED_TABLE
      outcomes[isExcluded ? 'excluded' : 'failed'].push(`${object}: ${describeCheckError(error)}`)
    }
    await client.query('rollback')
  }
  let objects: [string, string][] = []
  await attempt('its catalog', async () => {
    objects = (
      await client.query<[string, string]>({ text: withExtensionSchema(queries, extension), rowMode: 'array' })
    ).rows
  })
  for (const [object, sql] of objects)
    await attempt(object, async () => {
      if ((await queryValue<unknown>(client, sql)) === false)
        outcomes.failed.push(`${object}: this query returns false: ${sql}`)
      else outcomes.used.push(object)
    })
  return outcomes
}
