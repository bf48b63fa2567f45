import type { DatabaseContent } from '../../core/records.ts'
import type { Client } from './connect.ts'
import { selectionCondition, type TableSelection } from './relations.ts'

export interface SequenceDefinition {
  name: string
  increment: string
}

/** Lists the selected sequences. As in pg_dump, a sequence that a column owns is selected with its table. */
export async function listSequences(client: Client, selection: TableSelection = {}): Promise<SequenceDefinition[]> {
  const values: string[] = []
  const { rows } = await client.query<SequenceDefinition>(
    `select format('%I.%I', qn.nspname, q.relname) as name, s.seqincrement::text as increment
     from pg_catalog.pg_sequence s
       join pg_catalog.pg_class q on q.oid = s.seqrelid
       join pg_catalog.pg_namespace qn on qn.oid = q.relnamespace
       left join pg_catalog.pg_depend owned on owned.classid = 'pg_catalog.pg_class'::regclass and owned.objid = q.oid and owned.objsubid = 0
         and owned.refclassid = 'pg_catalog.pg_class'::regclass and owned.refobjsubid > 0 and owned.deptype in ('a', 'i')
       join pg_catalog.pg_class c on c.oid = coalesce(owned.refobjid, q.oid)
       join pg_catalog.pg_namespace n on n.oid = c.relnamespace
     where q.relpersistence <> 't' and qn.nspname !~ '^pg_' and qn.nspname <> 'information_schema'
       and not exists (select from pg_catalog.pg_depend d where d.classid = 'pg_catalog.pg_class'::regclass and d.objid in (q.oid, c.oid) and d.deptype = 'e')
       and ${selectionCondition(selection, values)}
     order by 1`,
    values,
  )
  return rows
}

/**
 * Returns the next value and increment of each selected sequence, by qualified name. Sequences are not transactional, so these are the
 * current values even inside a snapshot.
 */
export async function readSequences(client: Client, selection: TableSelection = {}): Promise<DatabaseContent['sequences']> {
  return readSequenceValues(client, await listSequences(client, selection))
}

const SEQUENCES_PER_QUERY = 200

/** Returns for each sequence the value that the next `nextval` call would return. */
export async function readSequenceValues(client: Client, sequences: readonly SequenceDefinition[]): Promise<DatabaseContent['sequences']> {
  const found: DatabaseContent['sequences'] = {}
  for (let at = 0; at < sequences.length; at += SEQUENCES_PER_QUERY) {
    const some = sequences.slice(at, at + SEQUENCES_PER_QUERY)
    const { rows } = await client.query<{ index: number; next: string }>(
      some
        .map(
          ({ name, increment }, index) =>
            `select ${index} as index, (last_value::numeric + case when is_called then ${increment} else 0 end)::text as next from ${name}`,
        )
        .join(' union all '),
    )
    for (const { index, next } of rows) {
      const sequence = some[index]
      if (sequence) found[sequence.name] = { value: next, increment: sequence.increment }
    }
  }
  return found
}

/**
 * Combines two readings of the sequences into ranges. Returns `before`, with `until` set to the later value for each sequence that changed.
 */
export function mergeSequenceReadings(
  before: DatabaseContent['sequences'],
  after: DatabaseContent['sequences'],
): DatabaseContent['sequences'] {
  return Object.fromEntries(
    Object.entries(before).map(([name, sequence]) => {
      const until = after[name]?.value
      return [name, until === undefined || until === sequence.value ? sequence : { ...sequence, until }]
    }),
  )
}
