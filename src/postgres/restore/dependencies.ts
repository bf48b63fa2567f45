/**
 * Reads the dependencies between the user-defined objects of a database.
 *
 * @see https://www.postgresql.org/docs/current/catalog-pg-depend.html
 */
import { type Client, queryRows } from '../connection/client.ts'

/** The lowest OID of an object that initdb did not create. */
export const FIRST_USER_OID = 16384

/** The fixed OIDs of the system catalogs `pg_class`, `pg_namespace` and `pg_extension`. */
export const CATALOGS = { relation: 1259, schema: 2615, extension: 3079 } as const

/** Identifies an object by the OID of its system catalog and its own OID, like `1259/16390`. */
export type ObjectKey = `${number}/${number}`
export const toObjectKey = (catalog: number, oid: number): ObjectKey => `${catalog}/${oid}`
export const isInCatalog = (key: ObjectKey, catalog: number): boolean => key.startsWith(`${catalog}/`)

/**
 * The dependencies of each object that is created by a statement of its own. An object that is created with another,
 * such as a row type, a column default or a member of an extension, is merged into that object.
 */
export interface DependencyGraph {
  /** Returns the object that `key` was merged into, or `key` itself. */
  findWhole(key: ObjectKey): ObjectKey
  /**
   * The objects that each object needs. `isAttached` is true for the table of an index, a trigger, a key or a
   * partition.
   */
  needs: ReadonlyMap<ObjectKey, readonly { key: ObjectKey; isAttached: boolean }[]>
}

/**
 * Leaves out the link from a sequence to the column that owns it, because the sequence can be created without that
 * column.
 */
const DEPENDENCIES_SQL = `select distinct d.classid || '/' || d.objid as object, d.refclassid || '/' || d.refobjid as key, d.deptype = 'a' as "isAttached",
    d.deptype in ('i', 'e') or d.deptype = 'a' and (d.classid = 'pg_attrdef'::regclass or k.contype is not distinct from 'c') as "isPart"
  from pg_depend d left join pg_constraint k on (d.classid, d.objid) = ('pg_constraint'::regclass, k.oid)
  where d.objid >= ${FIRST_USER_OID} and (d.refobjid >= ${FIRST_USER_OID} or d.refclassid = 'pg_namespace'::regclass)
    and (d.classid, d.objid) <> (d.refclassid, d.refobjid)
    and not (d.deptype = 'a' and d.classid = 'pg_class'::regclass and exists (select from pg_sequence where seqrelid = d.objid))`

/** Reads the dependency graph of the current database. Locks no user table. */
export async function readDependencyGraph(client: Client): Promise<DependencyGraph> {
  const rows = await queryRows<{ object: ObjectKey; key: ObjectKey; isAttached: boolean; isPart: boolean }>(
    client,
    DEPENDENCIES_SQL,
  )
  const wholes = new Map(rows.filter(({ isPart }) => isPart).map(({ object, key }) => [object, key]))
  const findWhole = (key: ObjectKey): ObjectKey => {
    const whole = wholes.get(key)
    return whole === undefined ? key : findWhole(whole)
  }
  const merged = rows.map(({ object, key, isAttached }) => ({
    object: findWhole(object),
    key: findWhole(key),
    isAttached,
  }))
  const external = merged.filter(({ object, key }) => object !== key)
  return { findWhole, needs: Map.groupBy(external, ({ object }) => object) }
}

/** Returns `start` and every item that can be reached from it through `listNext`. */
export function collectReachable<T>(start: Iterable<T>, listNext: (item: T) => Iterable<T>): Set<T> {
  const reached = new Set(start)
  for (const item of reached) for (const next of listNext(item)) reached.add(next)
  return reached
}
