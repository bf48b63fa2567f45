/**
 * Records the owner, privileges and settings of a database, and applies them to another database. The statements are built from quoted
 * values, so the superuser runs no text of a dump.
 */
import pg from 'pg'
import { type Client, queryRow } from '../../postgres/client.ts'
import type { RoleMap } from '../../postgres/role-mapping.ts'
import { type DatabaseProperties, splitLibraryList } from '../../postgres/server-settings.ts'
import { quoteIdentifier, quoteLiteral } from '../../postgres/sql.ts'
import { type LoadJob, type LoadTarget, withLoadSession } from './load/load-job.ts'

/** Reads the properties of the current database. Needs only the CONNECT privilege. */
export const readDatabaseProperties = (on: Client | string): Promise<DatabaseProperties> =>
  queryRow(
    on,
    `select pg_get_userbyid(datdba) as owner, datconnlimit as "connectionLimit", datistemplate as "isTemplate", shobj_description(d.oid, 'pg_database') as comment,
       case when datacl is not null then array(select json_build_object('role', pg_get_userbyid(nullif(grantee, 0)), 'privilege', privilege_type, 'isGrantable', is_grantable)
         from unnest(datacl) item, aclexplode(array[item])) end as grants,
       array(select json_build_object('role', pg_get_userbyid(nullif(setrole, 0)), 'name', split_part(item, '=', 1), 'value', substr(item, strpos(item, '=') + 1))
         from pg_db_role_setting, unnest(setconfig) item where setdatabase = d.oid) as settings
     from pg_database d where datname = current_database()`,
  )

/**
 * Returns the properties with other roles. A role that can only stand for the database's owner is replaced with `login` as that owner, and
 * gets no settings.
 */
export function mapDatabaseRoles(properties: DatabaseProperties, roles: RoleMap, login: string): DatabaseProperties {
  const map = <T extends { role: string | null }>(item: T): T => ({ ...item, role: item.role && (roles.get(item.role) ?? item.role) })
  const isBuiltIn = ({ role }: { role: string | null }) => role === 'pg_database_owner'
  const mapped = roles.get(properties.owner) ?? properties.owner
  const owner = isBuiltIn({ role: mapped }) ? login : mapped
  // The settings of a role can restrict it, as with a read-only default, so they do not pass to a role that replaces several.
  const isShared = (role: string | null) => role !== null && [...roles].some(([from, to]) => from !== role && to === roles.get(role))
  return {
    ...properties,
    owner,
    grants: properties.grants?.map(map).map((grant) => (isBuiltIn(grant) ? { ...grant, role: owner } : grant)) ?? null,
    settings: properties.settings
      .filter(({ role }) => !isShared(role))
      .map(map)
      .filter((setting) => !isBuiltIn(setting)),
  }
}

/** Matches the list settings, whose elements are stored with quotes. */
const LIST_SETTING = /^(?:search_path|temp_tablespaces|\w+_preload_libraries)$/

/** Applies the settings to the database of `target`. Returns a warning for each setting that the server rejects, without its value. */
export function applyDatabaseSettings(target: LoadTarget, settings: DatabaseProperties['settings']): Promise<string[]> {
  const database = `database ${quoteIdentifier(target.database)}`
  return withLoadSession({ ...target, login: undefined }, async (client) => {
    const warnings: string[] = []
    for (const { role, name, value } of settings) {
      const values = (LIST_SETTING.test(name) ? splitLibraryList(value) : [value]).map(quoteLiteral).join(', ') || `''`
      const scope = role === null ? database : `role ${quoteIdentifier(role)} in ${database}`
      await client.query(`alter ${scope} set ${quoteIdentifier(name)} to ${values}`).catch((error: unknown) => {
        if (!(error instanceof pg.DatabaseError)) throw error
        warnings.push(
          `the restored database lacks the setting ${name}${role === null ? '' : ` of the role ${role}`}, because ${error.code === '42501' ? `the login may not ${role === null ? 'set it' : 'alter that role'}` : `this server rejects it (SQLSTATE ${error.code})`}. To get its value, read the file "settings" after: holdfast restore --offline`,
        )
      })
    }
    return warnings
  })
}

/** Applies all properties to a database that PUBLIC cannot connect to yet. Returns the warnings about its settings. */
export async function applyDatabaseProperties(target: LoadJob, properties: DatabaseProperties): Promise<string[]> {
  const { connectionLimit, isTemplate, comment, grants } = properties
  const [database, owner] = [`database ${quoteIdentifier(target.database)}`, quoteIdentifier(properties.owner)]
  const statements = [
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
  return applyDatabaseSettings(target, properties.settings)
}
