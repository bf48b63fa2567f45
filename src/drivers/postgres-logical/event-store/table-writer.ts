/**
 * Selects the role that changes the tables of an event store on a live server, so that their code gains no privileges.
 */
import { errors } from '../../../core/errors.ts'
import { queryRow, queryRows } from '../../../postgres/connection/client.ts'
import { quoteIdentifier } from '../../../postgres/sql/quote.ts'
import { createLogin, requireLoginAllowed } from '../../../postgres/privileges/temporary-login.ts'
import { isSafeToWriteSql, SUPERUSERS_SQL } from '../../../postgres/privileges/user-code.ts'

/** The tables to change, as quoted names, and the name for a temporary login. */
interface TableWrite {
  connection: string
  tables: readonly string[]
  role: string
}

const OWNER_SQL = `select ${isSafeToWriteSql('$1::regclass[]')} as "isSafe", current_user as user, current_setting('is_superuser') = 'on' as "isSuperuser",
  (select min(pg_get_userbyid(relowner)::text) from pg_class where oid = any($1::regclass[]) having count(distinct relowner) = 1
    and not exists (select from ${SUPERUSERS_SQL} s where pg_has_role(min(relowner), s.oid, 'member'))) as owner`

/**
 * Returns the owner whose privileges a temporary login needs to change the tables, or undefined if the role of
 * `connection` can do it.
 *
 * @throws SOURCE_UNFIT if the tables may run user-defined code, and no login is possible.
 */
export async function findOwnerForLogin({ connection, tables, role }: TableWrite): Promise<string | undefined> {
  const { isSafe, user, isSuperuser, owner } = await queryRow<Record<string, string | boolean | null>>(
    connection,
    OWNER_SQL,
    tables,
  )
  if (isSafe || owner === user) return undefined
  if (typeof owner !== 'string' || !isSuperuser)
    throw errors.sourceUnfit(
      `Cannot change ${tables.join(', ')}: their definitions may run user-defined code as the role ${user}`,
      {
        object: tables.join(', '),
        details: { hasNoSafeWriter: true },
        next: 'give these tables one owner without superuser rights, and restore as that role or a superuser. Or restore the whole recovery point without a target event',
      },
    )
  await requireLoginAllowed(connection, role)
  return owner
}

/**
 * Runs `write` with a connection string that is safe for changing the tables. Throws the errors of `findOwnerForLogin`.
 */
export async function withTableWriter<T>(request: TableWrite, write: (connection: string) => Promise<T>): Promise<T> {
  const owner = await findOwnerForLogin(request)
  if (owner === undefined) return write(request.connection)
  const login = await createLogin(request.connection, request.role)
  try {
    const name = quoteIdentifier(owner)
    const role = quoteIdentifier(login.role)
    await queryRows(request.connection, `grant ${name} to ${role}`)
    return await write(login.connection)
  } finally {
    await login.drop()
  }
}
