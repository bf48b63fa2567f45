/**
 * Decides which owner, privileges and settings a restored database gets on a live server, and tests beforehand which
 * ones the login may set.
 */
import pg from 'pg'
import { type Client, queryColumn, queryValue, withClient } from '../connection/client.ts'
import { type DatabaseProperties, type DatabaseSetting, splitLibraryList } from '../server/server-settings.ts'
import { quoteIdentifier } from '../sql/quote.ts'
import { applySetting, describeRejectedSetting } from '../restore/database-properties.ts'
import type { LoadPlan, PlanRequest } from './load-plan.ts'
import { DATABASE_OWNER } from './plan-roles.ts'

/**
 * Returns the properties of the database with the roles of the server, and adds a risk to the plan for each setting
 * that the login may not set.
 */
export async function planProperties(request: PlanRequest, plan: LoadPlan): Promise<DatabaseProperties> {
  const { properties, rights, target } = request
  const { roles, dropped } = plan.mapping

  // The built-in role cannot own a database, so the login takes its place.
  const mappedOwner = roles.get(properties.owner) ?? properties.owner
  const owner = mappedOwner === DATABASE_OWNER ? rights.user : mappedOwner
  const mapRole = (role: string) => {
    const mapped = roles.get(role) ?? role
    return mapped === DATABASE_OWNER ? owner : mapped
  }
  const grants = properties.grants
    ?.filter(({ role }) => role === null || !dropped.has(role))
    .map((grant) => ({ ...grant, role: grant.role && mapRole(grant.role) }))

  const ofRoles = await planRoleSettings(request, plan, mapRole)
  const settings = [...properties.settings.filter(({ role }) => role === null), ...ofRoles]
  if (!rights.isSuperuser) {
    // The login administers the roles that it creates.
    const tried = settings.map((setting) => ({
      ...setting,
      role: plan.newRoles.includes(setting.role ?? '') ? null : setting.role,
    }))
    const allowed = await trySettings(target.server, tried)
    plan.rejectedSettings = settings.filter((_, index) => !allowed[index])
    plan.risks.push(
      ...plan.rejectedSettings.map((setting) =>
        describeRejectedSetting(request.job.manifest, setting, target.live, 'will lack'),
      ),
    )
  }
  return { ...properties, owner, grants: grants ?? null, settings }
}

/**
 * Returns the settings that the roles of the server need in the restored database, to behave like the roles that they
 * replace.
 */
async function planRoleSettings(
  request: PlanRequest,
  plan: LoadPlan,
  mapRole: (role: string) => string,
): Promise<DatabaseSetting[]> {
  const { job, properties, rights, target } = request
  const { roles, dropped } = plan.mapping
  const isExplicit = (role: string) => Object.hasOwn(job.options.roles ?? {}, role)
  const own = properties.settings.filter(({ role }) => role !== null)
  const wide = properties.roleSettings ?? []
  const existing = await queryColumn(
    target.server,
    `select rolname || ' ' || split_part(item, '=', 1) from pg_roles, unnest(rolconfig) item`,
  )

  const settings: DatabaseSetting[] = []
  const sources = new Set(
    [...roles.keys(), ...[...own, ...wide].flatMap(({ role }) => role ?? [])].filter((role) => !dropped.has(role)),
  )
  for (const [to, group] of Map.groupBy(sources, mapRole)) {
    // If several roles have the same replacement, the application most likely uses the role that keeps its name or was
    // named by the user.
    const chosen = group.find((role) => role === to) ?? group.find(isExplicit)
    const from = chosen ?? group.find((role) => role === properties.owner) ?? (group[0] as string)
    if (!rights.roles.includes(to) && !plan.newRoles.includes(to)) continue

    // A new role gets its settings for all databases with its attributes. On its own server, a role still has them.
    const isKept = from === to && (plan.newRoles.includes(to) || !plan.isOtherServer || !plan.usedRoles.has(to))
    const inherited = isKept
      ? []
      : wide.filter(({ role, name }) => role === from && !existing.includes(`${to} ${name}`))
    const all = new Map(
      [...inherited, ...own.filter(({ role }) => role === from)].map((setting) => [setting.name, setting]),
    )
    const path = from === to ? undefined : resolveUserSchema(from, [...own, ...wide], properties, plan)
    if (path !== undefined) all.set('search_path', { role: from, name: 'search_path', value: path })

    // The other settings can restrict a role, as with a read-only default, so they do not pass to a fallback for
    // several roles.
    const passesAll = chosen !== undefined || group.length === 1
    for (const setting of all.values())
      if (passesAll || setting.name === 'search_path') settings.push({ ...setting, role: to })
  }
  return settings
}

/**
 * Returns the search path of a replaced role with its schema in place of `$user`, or undefined if `$user` named no
 * schema.
 */
function resolveUserSchema(
  role: string,
  ofRoles: DatabaseSetting[],
  { settings }: DatabaseProperties,
  { entries }: LoadPlan,
) {
  // An imported SQL script has no entries. A missing schema in a search path does no harm.
  if (entries.length > 0 && !entries.some(({ kind, name }) => kind === 'SCHEMA' && name === role)) return undefined
  const paths = [...ofRoles, ...settings].filter(({ name }) => name === 'search_path')
  const found = paths.find((setting) => setting.role === role) ?? paths.find((setting) => setting.role === null)
  const schemas = splitLibraryList(found?.value ?? '"$user", public')
  return schemas.includes('$user')
    ? schemas.map((schema) => quoteIdentifier(schema === '$user' ? role : schema)).join(', ')
    : undefined
}

/**
 * Tests each setting in a transaction that is rolled back, and returns for each whether the login may set it. A setting
 * of the database or of a function is tested as a setting of the login, for which the server requires the same
 * privilege.
 */
export function trySettings(server: string, settings: readonly DatabaseSetting[]): Promise<boolean[]> {
  if (settings.length === 0) return Promise.resolve([])
  return withClient(server, {}, async (client) => {
    const [user, database] = await queryValue<string[]>(
      client,
      'select array[session_user, current_database()]::text[]',
    )
    const results: boolean[] = []
    for (const { role, name, value } of settings) {
      // The server logs a rejected statement, and the value of a custom parameter can be a secret.
      const setting = { role: role ?? user ?? null, name, value: name.includes('.') ? '' : value }
      results.push(await isAllowed(client, database ?? '', setting))
    }
    return results
  })
}

async function isAllowed(client: Client, database: string, setting: DatabaseSetting): Promise<boolean> {
  await client.query(`begin read write; set local lock_timeout = '2s'`)
  try {
    await applySetting(client, database, setting)
    return true
  } catch (error) {
    if (!(error instanceof pg.DatabaseError)) throw error
    return error.code !== '42501'
  } finally {
    await client.query('rollback')
  }
}
