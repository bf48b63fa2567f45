/** Finds the definitions that some transactions changed, by comparing the catalogs on both sides of their commits. */
import { unquoteKeywords } from '../../core/sql-lexer.ts'
import { FIRST_USER_OID } from '../../postgres/restore/dependencies.ts'
import { type Client, queryRows } from '../../postgres/restore/session-queries.ts'

/** A database object. `table` is set for a table or view, and for its parts. `digest` covers its definition. */
export interface Definition {
  kind: string
  name: string
  table: number | null
  digest: string
}

const withoutLocations = (tree: string) => `regexp_replace(${tree}::text, ':(location|stmt_\\w+) -?\\d+', '', 'g')`

/** Uses no function like `pg_get_indexdef`, which would wait for the locks of the transaction. */
const DEFINITIONS_SQL = `with relations as (
    select c.* from pg_class c where c.oid >= ${FIRST_USER_OID} and c.relpersistence <> 't' and c.relkind in ('r', 'p', 'v', 'm', 'f'))
  select d.kind, d.name, d.relation as table, encode(sha256(textsend(d.content)), 'base64') as digest from (
    select case c.relkind when 'v' then 'view' when 'm' then 'materialized view' when 'f' then 'foreign table' else 'table' end,
      c.oid::regclass::text, c.oid, row(c.relowner, c.relacl, c.relpersistence, c.relrowsecurity, c.relforcerowsecurity, c.reloptions, c.relreplident,
        array(select h.inhparent::regclass from pg_inherits h where h.inhrelid = c.oid order by h.inhseqno))::text from relations c
    union all select 'column', quote_ident(a.attname), c.oid, row(a.attnotnull, a.attidentity, a.attgenerated, a.attacl,
        (select case when f.adbin::text like '{FUNCEXPR%:funcid 1574 %' then 'nextval' else ${withoutLocations('f.adbin')} end
         from pg_attrdef f where (f.adrelid, f.adnum) = (a.attrelid, a.attnum)))::text
      from relations c join pg_attribute a on a.attrelid = c.oid where a.attnum > 0 and not a.attisdropped
    union all select 'index', quote_ident(x.relname), c.oid, row(i.indisunique, i.indkey)::text
      from relations c join pg_index i on i.indrelid = c.oid join pg_class x on x.oid = i.indexrelid
      where not exists (select from pg_constraint n where n.conindid = x.oid and n.conrelid = c.oid and n.contype <> 'f')
    union all select 'constraint', quote_ident(n.conname), c.oid,
        row(n.contype, n.conkey, n.condeferrable, n.confupdtype, n.confdeltype, ${withoutLocations('n.conbin')})::text
      from relations c join pg_constraint n on n.conrelid = c.oid where n.contype not in ('n', 't') and n.conparentid = 0
    union all select 'trigger', quote_ident(g.tgname), c.oid, row(g.tgfoid::regproc, g.tgtype, g.tgenabled, g.tgargs)::text
      from relations c join pg_trigger g on g.tgrelid = c.oid where not g.tgisinternal
    union all select 'policy', quote_ident(p.polname), c.oid,
        row(p.polcmd, p.polroles, ${withoutLocations('p.polqual')}, ${withoutLocations('p.polwithcheck')})::text
      from relations c join pg_policy p on p.polrelid = c.oid
    union all select 'rule', quote_ident(r.rulename), c.oid, ${withoutLocations('r.ev_action')}
      from relations c join pg_rewrite r on r.ev_class = c.oid
    union all select 'sequence', c.oid::regclass::text, null, row(s.seqincrement, s.seqmin, s.seqmax, s.seqcycle, c.relacl)::text
      from pg_sequence s join pg_class c on c.oid = s.seqrelid where c.relpersistence <> 't' and not exists (select from pg_depend e
        where e.classid = 'pg_class'::regclass and e.objid = c.oid and e.deptype in ('a', 'i'))
    union all select 'function', p.oid::regprocedure::text, null, row(p.prosrc, p.prosqlbody, p.proowner, p.proacl, p.prosecdef, p.proconfig)::text
      from pg_proc p where p.oid >= ${FIRST_USER_OID} and p.pronamespace::regnamespace::text !~ '^pg_temp'
    union all select 'type', t.oid::regtype::text, null, array(select e.enumlabel from pg_enum e where e.enumtypid = t.oid order by e.enumsortorder)::text
      from pg_type t where t.oid >= ${FIRST_USER_OID} and t.typnamespace::regnamespace::text !~ '^pg_temp'
        and (t.typtype in ('d', 'e', 'r') or exists (select from pg_class c where c.oid = t.typrelid and c.relkind = 'c'))
    union all select 'schema', quote_ident(n.nspname), null, row(n.nspowner, n.nspacl)::text from pg_namespace n where n.nspname !~ '^pg_'
    union all select 'extension', quote_ident(e.extname), null, e.extversion from pg_extension e
    union all select 'publication', quote_ident(p.pubname), null, '' from pg_publication p
  ) d (kind, name, relation, content)`

/** Lists the definitions of a database, without temporary objects. */
export const readDefinitions = (client: Client): Promise<Definition[]> => queryRows(client, DEFINITIONS_SQL)

const RELATION_KINDS = ['table', 'view', 'materialized view', 'foreign table']
const isRelation = ({ kind }: Definition): boolean => RELATION_KINDS.includes(kind)

const listRelationNames = (definitions: readonly Definition[]) =>
  new Map(definitions.filter(isRelation).map(({ table, name }) => [table, unquoteKeywords(name)]))

/** Returns the phrase that `DefinitionChanges` lists for the drop of an object that `pg_identify_object` has named. */
export function describeDrop({ type, identity, table }: { type: string; identity: string; table: string | null }) {
  if (table !== null && identity.endsWith(` on ${table}`))
    return `the dropped ${type.replace('table ', '')} ${identity.slice(0, -` on ${table}`.length)} of ${unquoteKeywords(table)}`
  return `the dropped ${type} ${RELATION_KINDS.includes(type) ? unquoteKeywords(identity) : identity.replaceAll('pg_catalog.', '')}`
}

/** An object with its digests before the first change and after the last. `owner` is the label of its table or view. */
type NetChange = { kind: string; owner?: string; before?: string; after?: string }

/** Sums up the changes of many commits. Objects are matched by name, so an identical replacement is no change. */
export class DefinitionChanges {
  /** By label, such as `index a of public.b`. */
  readonly #changes = new Map<string, NetChange>()
  readonly #renames = new Set<string>()

  add(before: readonly Definition[], after: readonly Definition[]): void {
    const [oldNames, newNames] = [listRelationNames(before), listRelationNames(after)]
    for (const [oid, name] of newNames)
      if ((oldNames.get(oid) ?? name) !== name) this.#renames.add(`the new name ${name} of ${oldNames.get(oid)}`)

    const names = new Map([...oldNames, ...newNames])
    const kinds = new Map([...before, ...after].filter(isRelation).map(({ table, kind }) => [table, kind]))
    const changes = new Map<string, NetChange>()
    for (const [side, definitions] of [['before', before] as const, ['after', after] as const])
      for (const definition of definitions) {
        const { kind, table, digest } = definition
        const name = isRelation(definition) ? names.get(table) : definition.name
        const isPart = table !== null && !isRelation(definition)
        const label = isPart ? `${kind} ${name} of ${names.get(table)}` : `${kind} ${name}`
        const owner = isPart ? `${kinds.get(table)} ${names.get(table)}` : undefined
        changes.set(label, { ...changes.get(label), kind, owner, [side]: digest })
      }

    for (const [label, change] of changes)
      if (change.before !== change.after)
        this.#changes.set(label, { ...change, before: (this.#changes.get(label) ?? change).before })
  }

  /** Returns a noun phrase for each change. Omits dropped tables and columns, and the parts of new or dropped tables. */
  list(): string[] {
    const phrases = [...this.#changes].flatMap(([label, { kind, owner = '', before, after }]) => {
      const whole = this.#changes.get(owner)
      if (before === after || (whole && !(whole.before && whole.after))) return []
      if (!after) return kind === 'table' || kind === 'column' ? [] : `the dropped ${label}`
      return `the ${before ? 'changed' : 'new'} ${label}`
    })
    return [...this.#renames, ...phrases]
  }
}
