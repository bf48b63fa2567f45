/**
 * Records the owner, privileges and settings of a database, and applies them to another database. The statements are
 * built from quoted values, so the superuser runs no text of a dump.
 */
import pg from 'pg'
import { type Client, queryRow } from '../connection/client.ts'
import { type DatabaseProperties, type DatabaseSetting, splitLibraryList } from '../server/server-settings.ts'
import { quoteIdentifier, quoteLiteral } from '../sql/quote.ts'
import { type PointName, formatUnpackCommand } from '../load/load-problems.ts'
import { type LoadJob, type LoadTarget, withLoadSession } from '../load/load-job.ts'

const selectSettingsSql = (
  condition: string,
): string => `array(select json_build_object('role', pg_get_userbyid(nullif(setrole, 0)),
  'name', split_part(item, '=', 1), 'value', substr(item, strpos(item, '=') + 1)) from pg_db_role_setting, unnest(setconfig) item where ${condition})`

/** Reads the properties of the current database. Needs only the CONNECT privilege. */
export const readDatabaseProperties = (on: Client | string): Promise<DatabaseProperties> =>
  queryRow(
    on,
    `select pg_get_userbyid(datdba) as owner, datconnlimit as "connectionLimit", datistemplate as "isTemplate", shobj_description(d.oid, 'pg_database') as comment,
       case when datacl is not null then array(select json_build_object('role', pg_get_userbyid(nullif(grantee, 0)), 'privilege', privilege_type, 'isGrantable', is_grantable)
         from unnest(datacl) item, aclexplode(array[item])) end as grants,
       ${selectSettingsSql('setdatabase = d.oid')} as settings, ${selectSettingsSql('setdatabase = 0 and setrole <> 0')} as "roleSettings"
     from pg_database d where datname = current_database()`,
  )

/** Matches the list settings, whose elements are stored with quotes. */
const LIST_SETTING = /^(?:search_path|temp_tablespaces|\w+_preload_libraries)$/

/**
 * Returns the statement that makes a setting the default in a database, or without `database` in all of them. `values`
 * is SQL.
 */
function formatSettingSql({ role, name }: DatabaseSetting, database: string | undefined, values: string): string {
  const scopes = [
    role !== null && `role ${quoteIdentifier(role)}`,
    database !== undefined && `database ${quoteIdentifier(database)}`,
  ]
  return `alter ${scopes.filter(Boolean).join(' in ')} set ${quoteIdentifier(name)} to ${values}`
}

const formatValues = ({ name, value }: DatabaseSetting): string =>
  (LIST_SETTING.test(name) ? splitLibraryList(value) : [value]).map(quoteLiteral).join(', ') || `''`

/**
 * Returns the statement that makes a setting the default in `database`, or of its role in all databases. It can contain
 * a secret.
 */
export const formatSettingStatement = (setting: DatabaseSetting, database?: string): string =>
  formatSettingSql(setting, database, formatValues(setting))

/**
 * Like {@link formatSettingStatement}, for a message. The value of a custom parameter is withheld, because it can be a
 * secret.
 */
export const formatVisibleSetting = (point: PointName, setting: DatabaseSetting, database?: string): string =>
  setting.name.includes('.')
    ? `${formatSettingSql(setting, database, "'…'")}. To get the value, read the file "settings" after: ${formatUnpackCommand(point)}`
    : formatSettingStatement(setting, database)

/** Makes a setting the default in a database, and throws the server's error if that fails. Needs a transaction. */
export const applySetting = (client: Client, database: string, setting: DatabaseSetting): Promise<void> =>
  runSettingStatement(client, setting, formatSettingStatement(setting, database))

/** Removes the default of a setting in a database, and throws the server's error if that fails. Needs a transaction. */
export const resetSetting = (client: Client, database: string, setting: DatabaseSetting): Promise<void> =>
  runSettingStatement(client, setting, formatSettingSql(setting, database, 'default'))

async function runSettingStatement(client: Client, setting: DatabaseSetting, sql: string): Promise<void> {
  await client.query(`savepoint setting; ${sql}`).catch(async (error: { code?: string }) => {
    if (error.code !== '42501' || setting.role === null) throw error
    // A member without the admin option may not alter a role, but may act as it, and every role may change its own
    // settings.
    await client.query(`rollback to setting; set local role ${quoteIdentifier(setting.role)}; ${sql}`)
  })
}

/**
 * Describes a setting that the login may not set, with the statement that sets it. The value is withheld, because it
 * can be a secret.
 */
export function describeRejectedSetting(
  point: PointName,
  setting: DatabaseSetting,
  database: string,
  verb: 'lacks' | 'will lack',
  reason?: string,
): string {
  const { role, name } = setting
  const repair = formatSettingSql(setting, database, "'…'")
  const cause = reason ?? `the login may not ${role === null ? 'set it' : 'set it for that role'}`
  const when = reason === undefined ? 'After the restore' : 'If the server comes to accept it'
  return `the restored database ${verb} the setting ${name}${role === null ? '' : ` of the role ${role}`}, because ${cause}. ${when}, a superuser can run: ${repair}. To get the value, read the file "settings" after: ${formatUnpackCommand(point)}`
}

/**
 * Applies the settings to the database of `target`. Returns a warning for each setting that the server rejects.
 *
 * @param finalName - The name of the database in the warnings.
 */
export function applyDatabaseSettings(
  target: LoadTarget & { manifest: PointName },
  settings: readonly DatabaseSetting[],
  finalName: string,
): Promise<string[]> {
  return withLoadSession({ ...target, login: undefined }, async (client) => {
    const warnings: string[] = []
    for (const setting of settings) {
      await client.query('begin')
      await applySetting(client, target.database, setting).catch((error: unknown) => {
        if (!(error instanceof pg.DatabaseError)) throw error
        const reason = error.code === '42501' ? undefined : `this server rejects it (SQLSTATE ${error.code})`
        warnings.push(describeRejectedSetting(target.manifest, setting, finalName, 'lacks', reason))
      })
      // After an error, this rolls the transaction back.
      await client.query('commit')
    }
    return warnings
  })
}

/**
 * Applies all properties to a database that PUBLIC cannot connect to yet. Returns the warnings about its settings.
 *
 * @param firstSql - A statement that runs in the transaction that grants the privileges.
 */
export async function applyDatabaseProperties(
  target: LoadTarget & { manifest: PointName } & Pick<LoadJob, 'isSuperuser'>,
  properties: DatabaseProperties,
  finalName: string,
  firstSql = '',
): Promise<string[]> {
  const { connectionLimit, isTemplate, comment, grants } = properties
  const database = `database ${quoteIdentifier(target.database)}`
  const owner = quoteIdentifier(properties.owner)
  const statements = [
    firstSql,
    // Only a superuser can return to the implicit privileges. The explicit ones are equivalent.
    target.isSuperuser
      ? 'update pg_database set datacl = null where datname = current_database()'
      : `grant connect, temporary on ${database} to public`,
    `alter ${database} owner to ${owner}`,
    `alter ${database} connection limit ${Number(connectionLimit)} is_template ${Boolean(isTemplate)}`,
    `comment on ${database} is ${quoteLiteral(comment ?? '')}`,
    ...(grants ? [`revoke all on ${database} from public, ${owner}`] : []),
    ...(grants ?? []).map(
      ({ role, privilege, isGrantable }) =>
        `grant ${quoteIdentifier(privilege.toLowerCase())} on ${database} to ${quoteIdentifier(role ?? 'public')}${isGrantable ? ' with grant option' : ''}`,
    ),
  ]
  await withLoadSession({ ...target, login: undefined }, (client) => client.query(statements.join(';')))
  return applyDatabaseSettings(target, properties.settings, finalName)
}
