/**
 * Compares the roles of a live server with the backup. A restore changes no existing role, so a role from an earlier
 * attempt would otherwise hide what the server refused when that role was created.
 */
import { type Client, queryValue, withClient } from '../connection/client.ts'
import type { LoginRights } from '../privileges/login-rights.ts'
import { quoteIdentifier } from '../sql/quote.ts'
import type { LoadJob } from './load-job.ts'
import type { LoadPlan } from './load-plan.ts'
import { listRelatedRoles, listReservedRoles } from './plan-roles.ts'
import { readMemberships, readParameterGrants, readRoleAttributes } from './roles-and-database.ts'

/** The columns of `pg_roles` for the attributes that an application may depend on. */
const ATTRIBUTE_COLUMNS: Readonly<Record<string, string>> = {
  LOGIN: 'rolcanlogin',
  CREATEDB: 'rolcreatedb',
  CREATEROLE: 'rolcreaterole',
  BYPASSRLS: 'rolbypassrls',
}

/**
 * Returns a sentence with the statements that would give the roles their rights of the source, if they lack any.
 * Changes nothing. Call it after `loadRoles`.
 *
 * @param comparesExisting - If false, only the parameter privileges of the new roles are compared.
 */
export async function describeMissingRoleRights(
  load: LoadJob,
  { plan, rights }: { plan: LoadPlan; rights: LoginRights },
  comparesExisting: boolean,
): Promise<string | undefined> {
  if (!comparesExisting && plan.newRoles.length === 0) return undefined

  // The administrators and the replaced roles differ between the servers on purpose.
  const memberships = (await readMemberships(load)) ?? []
  const excluded = [
    rights.user,
    ...rights.superusers,
    ...listReservedRoles(load.manifest),
    ...plan.mapping.roles.keys(),
  ]
  const existing = [...(comparesExisting ? listRelatedRoles(plan.usedRoles, memberships) : [])].filter(
    (role) => rights.roles.includes(role) && !excluded.includes(role) && !role.startsWith('pg_'),
  )

  const statements = await withClient(load.connection, { signal: load.signal }, async (client) => {
    const missing: string[] = []
    for (const [role, { flags }] of await readRoleAttributes(load))
      for (const flag of existing.includes(role) ? flags : [])
        if (await lacksAttribute(client, role, flag))
          missing.push(`alter role ${quoteIdentifier(role)} ${flag.toLowerCase()}`)

    // `loadRoles` has reported the refused memberships of new roles.
    const isMember = `select pg_has_role($1::name, $2::name, 'member')`
    for (const { group, member } of memberships) {
      const isCompared = existing.includes(member) && rights.roles.includes(group) && !excluded.includes(group)
      if (isCompared && !(await queryValue<boolean>(client, isMember, member, group)))
        missing.push(`grant ${quoteIdentifier(group)} to ${quoteIdentifier(member)}`)
    }

    // The server answers some refused grants with only a warning, so the privileges of new roles are read back too.
    const grantees = [...existing, ...plan.newRoles, ...(comparesExisting ? ['public'] : [])]
    const isGranted = 'select has_parameter_privilege($1::name, $2::text, $3::text)'
    for (const { role, parameter, privilege } of await readParameterGrants(load)) {
      if (!grantees.includes(role)) continue
      if (rights.versionNumber >= 150_000 && (await queryValue<boolean>(client, isGranted, role, parameter, privilege)))
        continue
      const grantee = role === 'public' ? role : quoteIdentifier(role)
      missing.push(`grant ${privilege.toLowerCase()} on parameter ${quoteIdentifier(parameter)} to ${grantee}`)
    }
    return missing
  })

  if (statements.length === 0) return undefined
  return `some roles lack rights that they had on the source. If they need them, run as a superuser: ${statements.join('; ')}`
}

async function lacksAttribute(client: Client, role: string, flag: string): Promise<boolean> {
  const column = ATTRIBUTE_COLUMNS[flag]
  const sql = `select exists (select from pg_roles r where r.rolname = $1 and not r.${column})`
  return column !== undefined && (await queryValue<boolean>(client, sql, role))
}
