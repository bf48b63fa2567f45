/** Creates lost large objects in the open transaction of a copy-back, with their OIDs, owners and privileges. */
import { errors } from '../../core/errors.ts'
import { plural } from '../../core/format.ts'
import type { Warning } from '../../core/warnings.ts'
import { queryColumn, queryRow, queryRows, queryValue } from '../../postgres/restore/session-queries.ts'
import type { TableRestoreSessions } from '../../postgres/restore/restore-sessions.ts'
import { quoteIdentifier } from '../../postgres/sql/quote.ts'
import { formatObjectIds, type LargeObjectPlan, listAbsentObjects, toBatches } from './find-large-objects.ts'
import { applyGrants, GRANT_TARGET_SQL, GRANTEE_SQL } from './privileges.ts'

/** Objects that have the same owner and privileges. */
interface ObjectGroup {
  ids: number[]
  owner: string
  hasDefaultPrivileges: boolean
  grants: { privilege: string; target: string }[]
}

const GROUPS_SQL = `select to_json(ids) as ids, pg_get_userbyid(lomowner) as owner, acl is null as "hasDefaultPrivileges",
    array(select json_build_object('privilege', privilege_type, 'target', ${GRANT_TARGET_SQL})
      from aclexplode(coalesce(acl::aclitem[], acldefault('L', lomowner))) a) as grants
  from (select lomowner, lomacl::text as acl, array_agg(oid::int8 order by oid) as ids from pg_largeobject_metadata
    where oid = any($1::oid[]) group by 1, 2) groups`

const COMMENTS_SQL = `select format('comment on large object %s is %L', objoid, description) from pg_description
  where classoid = 'pg_largeobject'::regclass and objoid = any($1::oid[])`

/** Query that is true if the session may become the role `$1`, and has no row if that role is missing. */
const CAN_SET_ROLE_SQL = `select pg_has_role(session_user, oid, case when current_setting('server_version_num')::int < 160000 then 'member' else 'set' end)
  from pg_roles where rolname = $1`

/**
 * Creates the objects `ids` of the restored instance in the live database. Call it before the transaction locks a table,
 * because it waits for the content.
 *
 * @param fallbackOwner - Owns the objects whose owner is missing, or is a role that the session cannot become.
 * @returns A warning for each owner or privilege that differs from the backup.
 * @throws SOURCE_UNFIT if the transaction would need too many locks.
 */
export async function createLargeObjects(
  sessions: TableRestoreSessions,
  ids: readonly number[],
  fallbackOwner: string,
): Promise<Warning[]> {
  if (ids.length === 0) return []
  const { restored, live } = sessions
  const groups = await queryRows<ObjectGroup>(restored, GROUPS_SQL, ids)
  await requireEnoughLocks(sessions, groups)

  // The owner creates its objects, because ALTER … OWNER would hold a lock for each one. No user-defined code runs.
  const setRole = (role: string) => live.query(`select set_config('role', $1, true)`, [role])
  const sessionRole = await queryValue(live, 'show role')
  const warnings: Warning[] = []
  for (const group of groups) {
    const owner = (await queryValue<boolean>(live, CAN_SET_ROLE_SQL, group.owner)) ? group.owner : fallbackOwner
    await setRole(owner)
    await copyContents(sessions, group.ids)
    for (const sql of await queryColumn(restored, COMMENTS_SQL, group.ids)) await live.query(sql)
    warnings.push(...(await restorePrivileges(sessions, group, owner)))
    if (owner !== group.owner)
      warnings.push({
        id: 'privileges',
        message: `${owner} owns ${plural(group.ids.length, 'large object')} instead of ${group.owner}, because the copy-back cannot act as that role: ${formatObjectIds(group.ids)}. As a superuser, run for each: alter large object OID owner to ${quoteIdentifier(group.owner)};`,
      })
  }
  await setRole(sessionRole)
  return warnings
}

/**
 * COMMENT, and GRANT since PostgreSQL 18, lock each object until the commit. A full lock table would make the
 * transactions of applications fail, so the copy-back uses at most half of it.
 */
async function requireEnoughLocks({ restored, live }: TableRestoreSessions, groups: readonly ObjectGroup[]) {
  const { limit, locksGrants, hasDefaults } = await queryRow<{ limit: number } & Record<string, unknown>>(
    live,
    `select current_setting('max_locks_per_transaction')::int * current_setting('max_connections')::int / 2 as limit,
       current_setting('server_version_num')::int >= 180000 as "locksGrants", exists (select from pg_default_acl where defaclobjtype = 'L') as "hasDefaults"`,
  )
  let count = 0
  for (const { ids, hasDefaultPrivileges } of groups)
    count +=
      locksGrants && (hasDefaults || !hasDefaultPrivileges)
        ? ids.length
        : (await queryColumn(restored, COMMENTS_SQL, ids)).length
  if (count > limit)
    throw errors.sourceUnfit(
      `Cannot copy back, and no row was written: the privileges and comments of ${plural(count, 'large object')} need too many locks for one transaction`,
      {
        next: `restore the rows in parts of at most ${limit} objects with --where, or raise max_locks_per_transaction`,
      },
    )
}

/** Small objects are copied in batches. The rest of a larger object follows in chunks. */
const BATCH = { objects: 100, bytes: 65_536 }
const CHUNK_BYTES = 4_194_304

async function copyContents({ restored, live }: TableRestoreSessions, ids: readonly number[]): Promise<void> {
  for (const batch of toBatches(ids, BATCH.objects)) {
    const readSql = `select lo_get(id, 0, ${BATCH.bytes}) from unnest($1::oid[]) with ordinality o (id, position) order by position`
    const heads = await queryColumn<Buffer>(restored, readSql, batch)
    await live.query('select lo_from_bytea(id, data) from unnest($1::oid[], $2::bytea[]) o (id, data)', [batch, heads])

    for (const id of batch.filter((_, index) => heads[index]?.length === BATCH.bytes))
      for (let start = BATCH.bytes; ; start += CHUNK_BYTES) {
        const data = await queryValue<Buffer>(restored, `select lo_get($1, $2, ${CHUNK_BYTES})`, id, start)
        if (data.length === 0) break
        await live.query('select lo_put($1, $2, $3)', [id, start, data])
      }
  }
}

async function restorePrivileges({ live }: TableRestoreSessions, group: ObjectGroup, owner: string) {
  // Default privileges may grant access that the original did not have.
  const grantees = await queryColumn(
    live,
    `select distinct ${GRANTEE_SQL} from pg_largeobject_metadata, aclexplode(lomacl) a where oid = $1`,
    group.ids[0],
  )
  if (group.hasDefaultPrivileges && grantees.length === 0 && owner === group.owner) return []
  const objects = `large object ${group.ids.join(', ')}`
  if (owner === group.owner) grantees.push(quoteIdentifier(owner))
  const revoked = grantees.filter((role) => owner === group.owner || role !== owner)
  if (revoked.length > 0) await live.query(`revoke all on ${objects} from ${revoked.join(', ')}`)

  const grants = group.grants.map(({ privilege, target }) => `grant ${privilege} on ${objects} to ${target}`)
  return (await applyGrants(live, { relations: [], grants })).map(({ id, message }) => ({
    id,
    message: message.replace(objects, `large object ${formatObjectIds(group.ids)}`),
  }))
}

/**
 * Checks that all objects still exist after the rows were written.
 *
 * @throws SOURCE_UNFIT if a trigger such as `lo_manage`, or another session, has removed one.
 */
export async function requireLargeObjects({ live }: TableRestoreSessions, { missing, existing }: LargeObjectPlan) {
  const removed = await listAbsentObjects(live, [...missing, ...existing])
  if (removed.length > 0)
    throw errors.sourceUnfit(
      `Cannot copy back, and no row was written: a trigger or another session has removed large objects that the rows refer to: ${formatObjectIds(removed)}`,
      { next: 'copy back again. If the table has a trigger such as lo_manage, add --no-triggers' },
    )
}
