/**
 * Adds the foreign keys of large tables as NOT VALID during a promotion, and validates them while the application runs.
 */
import { setTimeout as delay } from 'node:timers/promises'
import pg from 'pg'
import { LOCAL_IO_MS, allowSilence } from '../util/concurrency/watchdog.ts'
import { type PendingKey, describeUnfinishedKeys } from '../contract/warm-standby.ts'
import type { DriverContext } from '../core/progress.ts'
import type { Warning } from '../core/warnings.ts'
import { type Client, queryValue, queryRows } from '../postgres/connection/client.ts'
import type { TocEntry } from '../postgres/backup/dump-toc.ts'
import { NO_ROW_SECURITY, runAsOwner, withOwnerTransaction } from '../postgres/privileges/run-as-owner.ts'
import { type LoadTarget, withLoadSession } from '../postgres/load/load-job.ts'
import { queryByName } from '../postgres/load/retry-failed.ts'
import { sqlPattern } from '../core/sql-lexer.ts'

/** Captures the table, the name and the referenced table. */
const FOREIGN_KEY = sqlPattern(
  /^ALTER TABLE (?:ONLY )?(<qualified>)\n +ADD CONSTRAINT (<name>) FOREIGN KEY (?:<quoted>|[^"])*? REFERENCES (<qualified>)\(/,
)

/** Smaller tables are validated at once, which takes milliseconds. */
const MIN_DEFERRED_BYTES = 1024 ** 2

/**
 * Describes the tables `$1` and the tables `$2` that they refer to. The server before 18 has no NOT VALID key on a
 * partitioned table.
 */
const KEYS_SQL = `select own.relkind = 'p' and current_setting('server_version_num')::int < 180000 as "needsPartitions",
    other.relkind = 'p' as "refersToPartitions", tree.bytes, tree."isForced"
  from unnest($1::text[], $2::text[]) with ordinality key (own_name, other_name, place)
    left join pg_class own on own.oid = to_regclass(own_name) left join pg_class other on other.oid = to_regclass(other_name),
    lateral (select sum(pg_relation_size(oid))::float8 as bytes, bool_or(relforcerowsecurity) as "isForced" from pg_class where oid = any(array(
      values (own.oid), (other.oid) union select relid from pg_partition_tree(own.oid) union select relid from pg_partition_tree(other.oid)))) tree
  order by place`

/**
 * Selects the foreign keys that can be validated after the database has opened. Also returns the size of the tables
 * that the other keys make the promotion read, in bytes.
 */
export async function planForeignKeys(client: Client, entries: readonly TocEntry[]) {
  const keys = entries.flatMap((entry) => {
    const isValid = entry.kind === 'FK CONSTRAINT' && !entry.sql.trim().endsWith(' NOT VALID;')
    const [, table, name = '', referenced] = (isValid && FOREIGN_KEY.exec(entry.sql)) || []
    return table === undefined ? [] : { entry, table, name, referenced }
  })
  type Tables = { needsPartitions: boolean; refersToPartitions: boolean; bytes: number; isForced: boolean }
  const tables = await queryByName<Tables>(client, KEYS_SQL, [
    keys.map(({ table }) => table),
    keys.map(({ referenced }) => referenced),
  ])
  const commented = new Set(entries.flatMap(({ kind, needs }) => (kind === 'COMMENT' ? needs : [])))

  const deferred: typeof keys = []
  let readBytes = 0
  for (const [index, key] of keys.entries()) {
    const { needsPartitions, refersToPartitions, bytes = 0, isForced } = tables[index] ?? {}
    // Forced row security would hide rows from a later validation. A key that is still on the partitions cannot get its
    // comment.
    const isPossible = !isForced && !(needsPartitions && (refersToPartitions || commented.has(key.entry.id)))
    if (isPossible && bytes >= MIN_DEFERRED_BYTES) deferred.push(key)
    else readBytes += bytes
  }
  return { deferred, readBytes }
}

/**
 * Lists the constraints named `$2` on the table `$1` and its partitions, except for constraints that belong to a
 * parent's constraint.
 */
const CONSTRAINTS_SQL = `select conrelid::regclass::text as table, pg_get_userbyid(relowner)::text as owner, convalidated as "isValid",
    pg_get_constraintdef(k.oid) as definition, conrelid <> to_regclass($1) as "isPartition"
  from pg_constraint k join pg_class c on c.oid = conrelid where contype = 'f' and conname = (parse_ident($2))[1] and conparentid = 0
    and conrelid in (select to_regclass($1) union select relid from pg_partition_tree(to_regclass($1)))`

type Constraint = { table: string; owner: string; isValid: boolean; definition: string; isPartition: boolean }

export const listConstraints = (client: Client, { table, name }: PendingKey) =>
  queryRows<Constraint>(client, CONSTRAINTS_SQL, table, name)

/** A request for a lock makes the application's writes wait, so it times out early and is retried. */
const LOCK_TIMEOUT = '500ms'
const LOCK_ATTEMPTS = 60

/**
 * Validates foreign keys as the owners of their tables. The scan blocks neither reads nor writes. A key on the
 * partitions of a table then becomes the key of that table, which needs a short lock. Idempotent.
 *
 * @returns A warning for each key that is still NOT VALID. Such a key is still enforced for new rows.
 */
export function validateKeys(
  target: LoadTarget & Pick<DriverContext, 'onProgress'>,
  keys: readonly PendingKey[],
): Promise<Warning[]> {
  return withLoadSession(target, async (client) => {
    const alter = (table: string, owner: string, action: string) =>
      withOwnerTransaction(client, { owner, objects: [table], privileges: ['usage'] }, () =>
        allowSilence(runAsOwner(client, owner, [NO_ROW_SECURITY, `alter table ${table} ${action}`]), LOCAL_IO_MS),
      )

    const attach = async ({ table, name }: PendingKey, { definition }: Constraint) => {
      const owner = await queryValue(
        client,
        'select pg_get_userbyid(relowner)::text from pg_class where oid = $1::regclass',
        table,
      )
      await client.query(`set lock_timeout = '${LOCK_TIMEOUT}'`)
      for (let attempt = 1; ; attempt += 1) {
        const error = await alter(table, owner, `add constraint ${name} ${definition.replace(/ NOT VALID$/, '')}`).then(
          () => undefined,
          toDatabaseError,
        )
        if (!error) return
        if (!['55P03', '40P01'].includes(error.code ?? '') || attempt === LOCK_ATTEMPTS) throw error
        await delay(1_000, undefined, { signal: target.signal })
      }
    }

    const warnings: Warning[] = []
    for (const key of keys) {
      target.onProgress({ phase: `validate ${key.name}` })
      try {
        await client.query('reset lock_timeout')
        const constraints = await listConstraints(client, key)
        for (const { table, owner, isValid } of constraints)
          if (!isValid) await alter(table, owner, `validate constraint ${key.name}`)
        if (constraints[0]?.isPartition) await attach(key, constraints[0])
      } catch (error) {
        const { message } = toDatabaseError(error)
        warnings.push({ id: 'restored-differently', message: describeUnfinishedKeys([key], message) })
      }
    }
    return warnings
  })
}

function toDatabaseError(error: unknown): pg.DatabaseError {
  if (error instanceof pg.DatabaseError) return error
  throw error
}
