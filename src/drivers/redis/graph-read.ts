/**
 * Reads all nodes, edges, indexes and constraints of a FalkorDB graph in pages and formats their values as Cypher.
 *
 * Isolated and unlabeled nodes, self-loops and parallel edges are included.
 */
import type { RedisClient } from './connect.ts'
import { byName, type GraphReplyCell, toCypherLiteral, quoteName, toPlainValue } from './graph-cypher.ts'
import type { GraphName } from './facts.ts'

export interface GraphNode {
  id: number
  labels: string[]
  /** Cypher map entries sorted by name, such as `` `name`: 'Ann' ``. */
  properties: string
}
export interface GraphEdge {
  type: string
  from: number
  to: number
  properties: string
}
export type GraphPage = { nodes: GraphNode[] } | { edges: GraphEdge[] }

/** Node IDs per query. An ID range uses a direct lookup, whereas other kinds of paging scan the whole graph for each page. */
const PAGE_SIZE = 2_000

export async function countGraph(client: RedisClient, graph: GraphName): Promise<{ nodes: number; edges: number }> {
  const count = async (query: string) => Number((await queryRows(client, graph, query))[0]?.[0]?.[1])
  return { nodes: await count('MATCH (n) RETURN count(n)'), edges: await count('MATCH ()-[e]->() RETURN count(e)') }
}

export async function* readGraph(client: RedisClient, graph: GraphName, signal?: AbortSignal): AsyncGenerator<GraphPage> {
  const last = Number((await queryRows(client, graph, 'MATCH (n) RETURN max(id(n))'))[0]?.[0]?.[1] ?? -1)
  const column = async (query: string) => (await queryRows(client, graph, query)).map(([cell]) => String(cell?.[1]))
  const labels = await column('CALL db.labels()')
  const types = await column('CALL db.relationshipTypes()')
  const names = await column('CALL db.propertyKeys()')
  const properties = (given: unknown): string =>
    (given as [string, string, unknown][])
      .map(([name, type, value]) => [quoteName(names[Number(name)] ?? ''), toCypherLiteral([type, value])] as const)
      .sort(byName)
      .map(([name, value]) => `${name}: ${value}`)
      .join(', ')
  const pages = async function* (buildQuery: (range: string) => string): AsyncGenerator<unknown[][]> {
    for (let from = 0; from <= last; from += PAGE_SIZE) {
      signal?.throwIfAborted()
      const rows = await queryRows(client, graph, buildQuery(`id(n) >= ${from} AND id(n) < ${from + PAGE_SIZE}`))
      yield rows.map(([cell]) => cell?.[1] as unknown[])
    }
  }
  for await (const page of pages((range) => `MATCH (n) WHERE ${range} RETURN n`))
    yield {
      nodes: page.map(([id, labelled, given]) => ({
        id: Number(id),
        labels: (labelled as string[]).map((label) => labels[Number(label)] ?? '').sort(),
        properties: properties(given),
      })),
    }
  for await (const page of pages((range) => `MATCH (n) WHERE ${range} MATCH (n)-[e]->() RETURN e`))
    yield {
      edges: page.map(([, type, from, to, given]) => ({
        type: types[Number(type)] ?? '',
        from: Number(from),
        to: Number(to),
        properties: properties(given),
      })),
    }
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
  const query =
    'CALL db.indexes() YIELD label, types, options, language, stopwords, entitytype, info RETURN label, types, options, language, stopwords, entitytype, info'
  const rows = (await queryRows(client, graph, query)).map((row) => row.map(toPlainValue))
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
  const fields = ((info as { fields?: { name: string; textWeight: string }[] } | undefined)?.fields ?? []).find(
    ({ name }) => name === property,
  )
  return fields?.textWeight ?? '1'
}

/** Lists a graph's constraints. Omits constraints with status `FAILED`, which are not enforced. */
export async function listConstraints(client: RedisClient, graph: GraphName): Promise<GraphConstraint[]> {
  const query = 'CALL db.constraints() YIELD type, label, properties, entitytype, status RETURN type, label, properties, entitytype, status'
  const rows = (await queryRows(client, graph, query)).map((row) => row.map(toPlainValue))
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
export async function queryRows(client: RedisClient, { db, name }: GraphName, query: string): Promise<GraphReplyCell[][]> {
  await client.select(db)
  try {
    const reply = (await client.call('GRAPH.RO_QUERY', name, query, '--compact')) as [unknown, GraphReplyCell[][]?]
    return reply[1] ?? []
  } finally {
    await client.select(0)
  }
}
