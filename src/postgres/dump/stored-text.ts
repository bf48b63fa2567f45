/**
 * Builds a query that prints a table as a dump does, but with XML values exactly as they are stored.
 *
 * The output function of `xml` drops a leading line break each time that it runs, so a loaded value can print
 * differently from the text that it was loaded from. The cast to `text` does not call that function.
 *
 * @see `xml_out_internal` in PostgreSQL's src/backend/utils/adt/xml.c
 */
import { type Client, queryRow, queryRows } from '../connection/client.ts'
import { quoteIdentifier } from '../sql/quote.ts'
import { splitNames } from '../../core/sql-lexer.ts'

/** A column of a table, or a field of a composite type. `name` is quoted for SQL, and `type` is an OID. */
interface Attribute {
  name: string
  type: string
  isGenerated: boolean
}

const ATTRIBUTES_SQL = `select quote_ident(attname) as name, atttypid::text as type, attgenerated <> '' as "isGenerated"
  from pg_attribute where attrelid = $1::regclass and attnum > 0 and not attisdropped order by attnum`

/** Describes the type `$1`, or its base type if it is a domain. */
const TYPE_SQL = `with recursive chain as (select * from pg_type where oid = $1::oid union all select t.* from chain join pg_type t on t.oid = chain.typbasetype)
  select oid = 'xml'::regtype as "isXml", case when typlen = -1 then nullif(typelem, 0)::text end as element, nullif(typrelid, 0)::text as relation
  from chain where typbasetype = 0`

const describeType = (client: Client, type: string) =>
  queryRow<{ isXml: boolean; element: string | null; relation: string | null }>(client, TYPE_SQL, type)

/**
 * Returns an expression that prints like `value`, with its XML as stored. Returns undefined if the type contains no
 * XML.
 */
async function castXmlToText(client: Client, value: string, type: string, depth = 0): Promise<string | undefined> {
  const { isXml, element, relation } = await describeType(client, type)
  if (isXml) return `${value}::text`

  if (element !== null) {
    if ((await describeType(client, element)).isXml) return `${value}::text[]`
    // This loses the bounds and further dimensions of the array. The table is then still reported as different.
    const alias = `elements_${depth}`
    const item = await castXmlToText(client, `${alias}.item`, element, depth + 1)
    return (
      item &&
      unlessNull(
        value,
        `array(select textin(${await outputFunction(client, element)}(${item})) from (select unnest(${value}) as item) ${alias})`,
      )
    )
  }

  if (relation === null) return undefined
  const fields: string[] = []
  let hasXml = false
  for (const { name, type: fieldType } of await queryRows<Attribute>(client, ATTRIBUTES_SQL, relation)) {
    const field = await castXmlToText(client, `(${value}).${name}`, fieldType, depth)
    hasXml ||= field !== undefined
    fields.push(field ?? `(${value}).${name}`)
  }
  return hasXml ? unlessNull(value, `row(${fields.join(', ')})`) : undefined
}

const outputFunction = async (client: Client, type: string) =>
  (await describeType(client, type)).relation === null ? 'array_out' : 'record_out'

/** IS NULL would also be true for a composite value whose fields are all null. */
const unlessNull = (value: string, expression: string): string =>
  `case when num_nonnulls(${value}) = 1 then ${expression} end`

/** Quotes every name of pg_dump, because this server may have other keywords. */
const quoteAlways = (name: string): string => (name.startsWith('"') ? name : quoteIdentifier(name))

/**
 * Returns the SELECT statement for a table's dumped columns, the SQL names of these columns, and whether any of them
 * contains XML.
 *
 * @param table - The SQL name of the table.
 * @param columnList - The column list of the dump, if its order can differ from the table's column order.
 */
export async function buildStoredTextQuery(client: Client, table: string, columnList: string | undefined) {
  const attributes = (await queryRows<Attribute>(client, ATTRIBUTES_SQL, table)).filter(
    ({ isGenerated }) => !isGenerated,
  )
  const order = splitNames(columnList ?? '').map(quoteAlways)
  attributes.sort((a, b) => order.indexOf(quoteAlways(a.name)) - order.indexOf(quoteAlways(b.name)))

  const values: string[] = []
  let hasXml = false
  for (const { name, type } of attributes) {
    const value = await castXmlToText(client, `holdfast_row.${name}`, type)
    hasXml ||= value !== undefined
    values.push(value ?? `holdfast_row.${name}`)
  }

  // A dump has a partitioned table as a whole if it loads the rows through the parent.
  const { only } = await queryRow<{ only: boolean }>(
    client,
    `select relkind <> 'p' as only from pg_class where oid = $1::regclass`,
    table,
  )
  const sql = `select ${values.join(', ')} from ${only ? 'only ' : ''}${table} holdfast_row`
  return { sql, columns: attributes.map(({ name }) => name), hasXml }
}
