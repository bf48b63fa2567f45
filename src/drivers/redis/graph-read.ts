/**
 * Reads all nodes, edges, indexes and constraints of a FalkorDB graph in pages and formats their values as Cypher.
 *
 * Isolated and unlabeled nodes, self-loops and parallel edges are included.
 */
import { errors } from '../../core/errors.ts'
import { inDatabase, type RedisClient } from './client.ts'
import type { GraphName } from './manifest.ts'

export interface GraphNode {
  id: number
  labels: string[]
  /** The node's properties as Cypher map entries sorted by name, such as `` `name`: 'Ann' ``. */
  properties: string
}
export interface GraphEdge {
  type: string
  from: number
  to: number
  properties: string
}
type GraphPage = { nodes: GraphNode[] } | { edges: GraphEdge[] }

/**
 * Number of node IDs that one query reads. Paging by ID range uses a direct lookup, whereas other kinds of paging scan
 * the whole graph for each page.
 */
const PAGE_SIZE = 2_000

export async function countGraph(client: RedisClient, graph: GraphName): Promise<{ nodes: number; edges: number }> {
  const count = async (query: string) => Number((await queryColumn(client, graph, query))[0])
  return { nodes: await count('MATCH (n) RETURN count(n)'), edges: await count('MATCH ()-[e]->() RETURN count(e)') }
}

export async function* readGraph(
  client: RedisClient,
  graph: GraphName,
  signal?: AbortSignal,
): AsyncGenerator<GraphPage> {
  const last = Number((await queryColumn(client, graph, 'MATCH (n) RETURN max(id(n))'))[0] ?? -1)
  const labels = await queryColumn<string>(client, graph, 'CALL db.labels()')
  const types = await queryColumn<string>(client, graph, 'CALL db.relationshipTypes()')
  const names = await queryColumn<string>(client, graph, 'CALL db.propertyKeys()')
  const formatProperties = (properties: unknown): string =>
    (properties as [string, string, unknown][])
      .map(([name, type, value]) => [quoteName(names[Number(name)] ?? ''), toCypherLiteral([type, value])] as const)
      .sort(byName)
      .map(([name, value]) => `${name}: ${value}`)
      .join(', ')
  const toNode = ([id, labelIds, properties]: unknown[]): GraphNode => ({
    id: Number(id),
    labels: (labelIds as string[]).map((label) => labels[Number(label)] ?? '').sort(),
    properties: formatProperties(properties),
  })
  const toEdge = ([, type, from, to, properties]: unknown[]): GraphEdge => ({
    type: types[Number(type)] ?? '',
    from: Number(from),
    to: Number(to),
    properties: formatProperties(properties),
  })
  const readPage = (from: number, clause: string) => {
    signal?.throwIfAborted()
    return queryColumn<unknown[]>(
      client,
      graph,
      `MATCH (n) WHERE id(n) >= ${from} AND id(n) < ${from + PAGE_SIZE} ${clause}`,
    )
  }
  for (let from = 0; from <= last; from += PAGE_SIZE) yield { nodes: (await readPage(from, 'RETURN n')).map(toNode) }
  for (let from = 0; from <= last; from += PAGE_SIZE)
    yield { edges: (await readPage(from, 'MATCH (n)-[e]->() RETURN e')).map(toEdge) }
}

export interface GraphIndex {
  label: string
  property: string
  type: string
  edge: boolean
  language?: string
  stopwords: string[]
  options: Record<string, unknown>
  weight?: string
}
export interface GraphConstraint {
  type: string
  label: string
  properties: string[]
  edge: boolean
}

export async function listIndexes(client: RedisClient, graph: GraphName): Promise<GraphIndex[]> {
  const rows = await callProcedure(
    client,
    graph,
    'indexes',
    'label, types, options, language, stopwords, entitytype, info',
  )
  return rows.flatMap(([label, types, options, language, stopwords, entity, info]) =>
    Object.entries(types as Record<string, string[]>).flatMap(([property, kinds]) =>
      kinds.map((type) => ({
        label: String(label),
        property,
        type,
        edge: entity !== 'NODE',
        stopwords: ((stopwords ?? []) as string[]).map(String),
        options: ((options as Record<string, unknown>)[property] ?? {}) as Record<string, unknown>,
        ...(type === 'FULLTEXT' && { language: String(language), weight: getTextWeight(info, property) }),
      })),
    ),
  )
}

function getTextWeight(info: unknown, property: string): string {
  const { fields = [] } = (info ?? {}) as { fields?: { name: string; textWeight: string }[] }
  return fields.find(({ name }) => name === property)?.textWeight ?? '1'
}

/** Lists a graph's constraints. Omits constraints with status `FAILED`, which are not enforced. */
export async function listConstraints(client: RedisClient, graph: GraphName): Promise<GraphConstraint[]> {
  const rows = await callProcedure(client, graph, 'constraints', 'type, label, properties, entitytype, status')
  return rows
    .filter(([, , , , status]) => status !== 'FAILED')
    .map(([type, label, properties, entity]) => ({
      type: String(type),
      label: String(label),
      properties: (properties as string[]).map(String),
      edge: entity !== 'NODE',
    }))
}

/** Runs a read-only query and returns its rows. */
export async function queryRows(
  client: RedisClient,
  { db, name }: GraphName,
  query: string,
): Promise<GraphReplyCell[][]> {
  const reply = await inDatabase(client, db, () => client.call('GRAPH.RO_QUERY', name, query, '--compact'))
  return (reply as [unknown, GraphReplyCell[][]?])[1] ?? []
}

/** Runs a read-only query and returns the values of its first column. */
export const queryColumn = async <T>(client: RedisClient, graph: GraphName, query: string): Promise<T[]> =>
  (await queryRows(client, graph, query)).map(([cell]) => cell?.[1] as T)

const callProcedure = async (
  client: RedisClient,
  graph: GraphName,
  procedure: string,
  columns: string,
): Promise<unknown[][]> =>
  (await queryRows(client, graph, `CALL db.${procedure}() YIELD ${columns} RETURN ${columns}`)).map((row) =>
    row.map(toPlainValue),
  )

/** A value in a compact FalkorDB reply: its type code and its data. */
type GraphReplyCell = readonly [type: string, value: unknown]

const NULL = '1'
const STRING = '2'
const MAP = '10'

function toCypherLiteral([type, value]: GraphReplyCell): string {
  const write = WRITERS[type]
  if (write) return write(value)
  throw errors.sourceUnfit(`Cannot export a graph: values of type ${type} have no Cypher literal`, {
    object: type,
    next: 'set graphs.export to false; the RDB file still contains the graph',
  })
}

const WRITERS: Readonly<Record<string, (value: unknown) => string>> = {
  [NULL]: () => 'null',
  [STRING]: (value) => quoteString(String(value)),
  '3': (value) => (value === '-9223372036854775808' ? '(-9223372036854775807 - 1)' : String(value)),
  '4': String,
  '5': (value) => formatDouble(String(value)),
  '6': (value) => `[${(value as GraphReplyCell[]).map(toCypherLiteral).join(', ')}]`,
  [MAP]: (value) =>
    `{${getMapEntries(value)
      .map(([name, cell]) => `${quoteName(name)}: ${toCypherLiteral(cell)}`)
      .join(', ')}}`,
  '11': (value) => {
    const [latitude, longitude] = (value as string[]).map((part) => formatDouble(String(part)))
    return `point({latitude: ${latitude}, longitude: ${longitude}})`
  },
  '12': (value) => `vecf32([${(value as string[]).map((part) => formatDouble(String(part))).join(', ')}])`,
  '13': (value) => `localdatetime({${dateFields(value)}, ${timeFields(value)}})`,
  '14': (value) => `date({${dateFields(value)}})`,
  '15': (value) => `localtime({${timeFields(value)}})`,
  '16': (value) => `duration({seconds: ${value}})`,
}

/** Returns the entries of a map in a reply, sorted by name. */
function getMapEntries(value: unknown): [string, GraphReplyCell][] {
  const flat = value as unknown[]
  return flat
    .flatMap((name, index) =>
      index % 2 === 0 ? [[String(name), flat[index + 1] as GraphReplyCell] as [string, GraphReplyCell]] : [],
    )
    .sort(byName)
}

const byName = ([a]: readonly [string, unknown], [b]: readonly [string, unknown]): number => (a < b ? -1 : 1)

/** Converts a reply value to plain JavaScript values, without type codes. */
function toPlainValue([type, value]: GraphReplyCell): unknown {
  if (type === '6') return (value as GraphReplyCell[]).map(toPlainValue)
  if (type === MAP) return Object.fromEntries(getMapEntries(value).map(([name, cell]) => [name, toPlainValue(cell)]))
  return type === NULL ? undefined : value
}

export const quoteString = (text: string): string =>
  `'${text.replaceAll('\\', '\\\\').replaceAll("'", "\\'").replaceAll('\n', '\\n').replaceAll('\r', '\\r').replaceAll('\t', '\\t')}'`

/**
 * Quotes a label, relationship type or property name.
 * @throws SOURCE_UNFIT if the name contains a backtick.
 */
export function quoteName(name: string): string {
  if (!name.includes('`')) return `\`${name}\``
  throw errors.sourceUnfit(`Cannot export a graph: the name ${name} contains a backtick`, {
    object: name,
    next: 'rename it, or set graphs.export to false; the RDB file still contains the graph',
  })
}

/** Formats a floating-point number so that Cypher does not parse it as an integer. */
function formatDouble(text: string): string {
  if (/nan/.test(text)) return '(0.0 / 0.0)'
  if (/inf/.test(text)) return text.startsWith('-') ? '(-1.0 / 0.0)' : '(1.0 / 0.0)'
  return /[.e]/.test(text) ? text : `${text}.0`
}

const dateFields = (seconds: unknown): string => {
  const at = new Date(Number(seconds) * 1000)
  return `year: ${at.getUTCFullYear()}, month: ${at.getUTCMonth() + 1}, day: ${at.getUTCDate()}`
}
const timeFields = (seconds: unknown): string => {
  const at = new Date(Number(seconds) * 1000)
  return `hour: ${at.getUTCHours()}, minute: ${at.getUTCMinutes()}, second: ${at.getUTCSeconds()}`
}
