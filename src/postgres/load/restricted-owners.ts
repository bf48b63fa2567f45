/**
 * Restores the owners that stock PostgreSQL refuses. Only a superuser may become the owner of an event trigger or a
 * foreign-data wrapper, but providers exempt their administrator, and an owner can lose the attribute later.
 */
import type { TocEntry } from '../backup/dump-toc.ts'
import type { RoleMap } from '../sql/role-mapping.ts'
import { quoteIdentifier } from '../sql/quote.ts'
import { sqlPattern } from '../../core/sql-lexer.ts'

/**
 * Returns the warning for an object on a live server that the login still owns, with the statements that transfer it to
 * its owner.
 */
export function describeRefusedOwner({ kind, name, owner }: TocEntry, roles: RoleMap): string {
  const role = roles.get(owner) ?? owner
  const repair = withSuperuserOwner(
    `alter ${kind.toLowerCase()} ${quoteIdentifier(name)} OWNER TO ${quoteIdentifier(role)};`,
  )
  return `the ${kind.toLowerCase()} ${name} belongs to the login of the restore instead of ${role}, because only a superuser can become its owner. A superuser can change that: begin; ${repair}; commit`
}

/**
 * Returns the statement that assigns the owner of the event trigger or foreign-data wrapper, if `rejected` is
 * pg_restore's version of it.
 *
 * @param rejected - A statement from an error message, which is not safe to run.
 */
export function rebuildOwnerStatement({ kind, name, owner }: TocEntry, rejected: string): string | undefined {
  if (kind !== 'EVENT TRIGGER' && kind !== 'FOREIGN DATA WRAPPER') return undefined
  const statement = `ALTER ${kind} ${quoteIdentifier(name)} OWNER TO ${quoteIdentifier(owner)};`
  return statement.replaceAll('"', '') === rejected.replaceAll('"', '') ? statement : undefined
}

/**
 * Wraps SQL that ends with OWNER TO, so that the new owner is a superuser until its transaction ends. Use it only in a
 * scratch instance. Returns undefined for other SQL.
 */
export function withSuperuserOwner(sql: string): string | undefined {
  const owner = sqlPattern(/ OWNER TO (<name>);$/).exec(sql)?.[1]
  return owner && `alter role ${owner} superuser; ${sql} alter role ${owner} nosuperuser`
}
