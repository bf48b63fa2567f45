import type { DatabaseContent } from '../../core/records.ts'
import type { Client } from './connect.ts'

/** Bytes of a large object to read at a time. */
const LARGE_OBJECT_CHUNK_BYTES = 1_048_576
const LARGE_OBJECTS_PER_QUERY = 10_000

const CHUNK_DIGEST_SQL =
  "pg_catalog.hashtextextended(oid::text || ':' || at::text || ':' || pg_catalog.encode(chunk, 'hex') collate \"C\", 0)"

/**
 * Returns the count and a combined digest of all large objects.
 *
 * Uses the large-object functions instead of `pg_largeobject`: only a superuser may read that catalog, and its pages can differ between
 * equal objects (a hole is restored as zeros). Only objects that fill their first chunk are opened to get their length, because each open
 * object makes opening the next one slower.
 */
export async function measureLargeObjects(
  client: Client,
  depth: 'counts' | 'digests' = 'digests',
): Promise<DatabaseContent['largeObjects']> {
  const {
    rows: [counted],
  } = await client.query<{ count: string }>('select count(*)::text as count from pg_catalog.pg_largeobject_metadata')
  const count = Number(counted?.count)
  if (count === 0 || depth === 'counts') return { count, digest: '' }
  let sum = 0n
  for (let after = '0'; ; ) {
    const {
      rows: [found],
    } = await client.query<{ digest: string | null; last: string | null; long: string[] }>(
      `with next as materialized (select oid from pg_catalog.pg_largeobject_metadata where oid > $1::oid order by oid limit ${LARGE_OBJECTS_PER_QUERY})
       select sum(${CHUNK_DIGEST_SQL})::text as digest, max(oid::int8)::text as last,
         coalesce(pg_catalog.array_agg(oid::text) filter (where pg_catalog.length(chunk) = ${LARGE_OBJECT_CHUNK_BYTES}), '{}') as long
       from (select oid, 0 as at, pg_catalog.lo_get(oid, 0, ${LARGE_OBJECT_CHUNK_BYTES}) as chunk from next offset 0) as first`,
      [after],
    )
    if (!found?.last) return { count, digest: String(sum) }
    sum += BigInt(found.digest ?? 0)
    for (const oid of found.long) sum += await digestRemainingChunks(client, oid)
    after = found.last
  }
}

async function digestRemainingChunks(client: Client, oid: string): Promise<bigint> {
  const { rows } = await client.query<{ digest: string }>(
    `with opened as materialized (select pg_catalog.lo_open($1::oid, 262144) as handle),
       sized as materialized (select pg_catalog.lo_lseek64(handle, 0, 2) as bytes, handle from opened),
       closed as materialized (select bytes, pg_catalog.lo_close(handle) from sized),
       chunks as (select $1::oid as oid, at, pg_catalog.lo_get($1::oid, at, ${LARGE_OBJECT_CHUNK_BYTES}) as chunk
                  from closed, pg_catalog.generate_series(${LARGE_OBJECT_CHUNK_BYTES}::int8, bytes - 1, ${LARGE_OBJECT_CHUNK_BYTES}) as at)
     select coalesce(sum(${CHUNK_DIGEST_SQL}), 0)::text as digest from chunks`,
    [oid],
  )
  return BigInt(rows[0]?.digest ?? 0)
}
