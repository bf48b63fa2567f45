/**
 * Exports a graph as commands, imports such an export and computes a graph's digest.
 *
 * The export has one command per line. It is independent of the server version and can be loaded with `redis-cli < file`.
 */
import { createInterface } from 'node:readline'
import type { Readable } from 'node:stream'
import { blake3 } from '@napi-rs/blake-hash'
import { errors, messageOf } from '../../core/errors.ts'
import { until } from '../../process/wait.ts'
import type { RedisClient } from './client.ts'
import {
  type GraphConstraint,
  type GraphEdge,
  type GraphIndex,
  type GraphNode,
  listConstraints,
  listIndexes,
  queryRows,
  quoteName,
  quoteString,
  readGraph,
} from './graph-read.ts'
import { digestLines, graphInventoryKey, type GraphName } from './manifest.ts'

/** Temporary label and property that hold each node's original ID during an import, so that edges can find their endpoints. */
export const HELPER = { label: '_Holdfast', key: '_holdfast' }

const HELPER_NODE = `(n:${quoteName(HELPER.label)})`

/** Maximum entities and approximate characters per command. A very large command would block the server for a long time. */
const BATCH = { entities: 1_000, characters: 100_000 }

/** Nodes per command that removes the temporary label. The removal time grows quadratically with this number. */
const LABEL_REMOVAL_BATCH = 250

export async function* exportGraph(client: RedisClient, graph: GraphName, signal?: AbortSignal): AsyncGenerator<string> {
  const query = (cypher: string) => commandLine(['GRAPH.QUERY', graph.name, cypher])
  yield query(`CREATE INDEX FOR ${HELPER_NODE} ON (n.${quoteName(HELPER.key)})`)
  let nodes = 0
  for await (const piece of readGraph(client, graph, signal)) {
    if ('nodes' in piece) {
      nodes += piece.nodes.length
      for (const cypher of batchByGroup(piece.nodes, ({ labels }) => labels.map(quoteName).join(':'), createNodes)) yield query(cypher)
    } else for (const cypher of batchByGroup(piece.edges, ({ type }) => quoteName(type), createEdges)) yield query(cypher)
  }
  yield query(`DROP INDEX FOR ${HELPER_NODE} ON (n.${quoteName(HELPER.key)})`)
  for (let cleared = 0; cleared < nodes; cleared += LABEL_REMOVAL_BATCH)
    yield query(
      `MATCH ${HELPER_NODE} WITH n LIMIT ${LABEL_REMOVAL_BATCH} SET n.${quoteName(HELPER.key)} = NULL REMOVE n:${quoteName(HELPER.label)}`,
    )
  for (const index of await listIndexes(client, graph)) yield query(indexQuery(index))
  for (const constraint of await listConstraints(client, graph)) yield commandLine(constraintCommand(graph.name, constraint))
}

function* batchByGroup<T extends GraphNode | GraphEdge>(
  entities: T[],
  groupOf: (one: T) => string,
  create: (group: string, rows: string[]) => string,
): Generator<string> {
  const groups = new Map<string, string[]>()
  for (const entity of entities) {
    const group = groupOf(entity)
    const rows = groups.get(group) ?? []
    groups.set(group, rows)
    rows.push(formatRow(entity))
  }
  for (const [group, rows] of groups) {
    while (rows.length > 0) yield create(group, nextBatch(rows))
  }
}

function nextBatch(rows: string[]): string[] {
  let characters = 0
  let count = 0
  while (count < rows.length && count < BATCH.entities && (count === 0 || characters < BATCH.characters)) {
    characters += rows[count]?.length ?? 0
    count += 1
  }
  return rows.splice(0, count)
}

const formatRow = (entity: GraphNode | GraphEdge): string =>
  'id' in entity ? `[${entity.id}, {${entity.properties}}]` : `[${entity.from}, ${entity.to}, {${entity.properties}}]`

const createNodes = (labels: string, rows: string[]): string =>
  `UNWIND [${rows.join(', ')}] AS r CREATE (n:${quoteName(HELPER.label)}${labels && `:${labels}`}) SET n = r[1], n.${quoteName(HELPER.key)} = r[0]`

const matchEndpoint = (variable: string, index: number): string =>
  `(${variable}:${quoteName(HELPER.label)} {${quoteName(HELPER.key)}: r[${index}]})`

const createEdges = (type: string, rows: string[]): string =>
  `UNWIND [${rows.join(', ')}] AS r MATCH ${matchEndpoint('a', 0)}, ${matchEndpoint('b', 1)} CREATE (a)-[e:${type}]->(b) SET e = r[2]`

function indexQuery({ label, property, type, edge, language, stopwords, options, weight }: GraphIndex): string {
  const pattern = edge ? `()-[x:${quoteName(label)}]->()` : `(x:${quoteName(label)})`
  const on = `FOR ${pattern} ON (x.${quoteName(property)})`
  if (type === 'VECTOR') {
    const entries = Object.entries(options).map(
      ([name, value]) => `${name}: ${/^[\d.]+$/.test(String(value)) ? value : quoteString(String(value))}`,
    )
    return `CREATE VECTOR INDEX ${on} OPTIONS {${entries.join(', ')}}`
  }
  if (type !== 'FULLTEXT') return `CREATE INDEX ${on}`
  if (edge) return `CREATE FULLTEXT INDEX ${on}`
  const of = [`label: ${quoteString(label)}`, `language: ${quoteString(language ?? 'english')}`]
  if (stopwords.length > 0) of.push(`stopwords: [${stopwords.map(quoteString).join(', ')}]`)
  return `CALL db.idx.fulltext.createNodeIndex({${of.join(', ')}}, {field: ${quoteString(property)}, weight: ${Number(weight).toFixed(6)}})`
}

const constraintCommand = (graph: string, { type, label, properties, edge }: GraphConstraint): string[] => [
  'GRAPH.CONSTRAINT',
  'CREATE',
  graph,
  type,
  edge ? 'RELATIONSHIP' : 'NODE',
  label,
  'PROPERTIES',
  String(properties.length),
  ...properties,
]

/** Returns a digest of a graph's nodes, edges, indexes and constraints that is independent of their order and IDs. */
export async function graphDigest(client: RedisClient, graph: GraphName, signal?: AbortSignal): Promise<string> {
  const nodes = new Map<number, string>()
  let sum = 0n
  const add = (text: string): Buffer => {
    const digest = blake3(text)
    sum += BigInt(`0x${digest.toString('hex')}`)
    return digest
  }
  for await (const piece of readGraph(client, graph, signal)) {
    if ('nodes' in piece)
      for (const { id, labels, properties } of piece.nodes)
        nodes.set(id, add(`(${labels.map(quoteName).join(':')} {${properties}})`).toString('latin1', 0, 8))
    else
      for (const { type, from, to, properties } of piece.edges)
        add(`${nodes.get(from)}[${quoteName(type)} {${properties}}]${nodes.get(to)}`)
  }
  const constraints = (await listConstraints(client, graph)).map((constraint) => constraintCommand('', constraint).join(' '))
  const definitions = [...(await listIndexes(client, graph)).map(indexQuery), ...constraints].sort()
  return digestLines([BigInt.asUintN(256, sum).toString(16), ...definitions])
}

/** Formats a command as a line for `redis-cli`, quoting arguments if necessary. */
export const commandLine = (words: readonly string[]): string => `${words.map(quoteArgument).join(' ')}\n`

// biome-ignore lint/suspicious/noControlCharactersInRegex: needed to escape control characters
const CONTROL = /[\u0000-\u001f\u007f]/g

function quoteArgument(word: string): string {
  if (/^[\w.-]+$/.test(word)) return word
  return `"${word.replace(/[\\"]/g, '\\$&').replace(CONTROL, (character) => `\\x${character.charCodeAt(0).toString(16).padStart(2, '0')}`)}"`
}

/** Splits a line from `commandLine` into its arguments. */
function parseCommandLine(line: string): string[] {
  return [...line.matchAll(/"((?:[^"\\]|\\.)*)"|(\S+)/g)].map(([, inner, bare]) =>
    bare !== undefined
      ? bare
      : (inner ?? '').replace(/\\x([0-9a-f]{2})|\\(.)/g, (_, hex: string | undefined, character: string) =>
          hex === undefined ? character : String.fromCharCode(Number.parseInt(hex, 16)),
        ),
  )
}

/** Runs an export's commands against the graph `into`. Reads the stream to its end, where its integrity is checked. */
export async function importGraph(client: RedisClient, into: GraphName, stream: Readable, signal?: AbortSignal): Promise<void> {
  await client.select(into.db)
  try {
    for await (const line of createInterface({ input: stream, crlfDelay: Number.POSITIVE_INFINITY })) {
      signal?.throwIfAborted()
      await runLine(client, into, line)
    }
  } finally {
    stream.destroy()
    await client.select(0)
  }
  await awaitDefinitions(client, into, signal)
}

async function runLine(client: RedisClient, into: GraphName, line: string): Promise<void> {
  const [command = '', ...words] = parseCommandLine(line)
  words[command === 'GRAPH.CONSTRAINT' ? 1 : 0] = into.name
  await client.call(command, ...words).catch((error: unknown) => {
    throw errors.processFailed(`Cannot import into ${graphInventoryKey(into)}: ${messageOf(error)}`, {
      object: into.name,
      cause: error,
      details: { command: line.slice(0, 300) },
    })
  })
}

const DEFINITIONS_TIMEOUT_MS = 3_600_000

/** Waits until all indexes and constraints are operational. The server builds them asynchronously. */
async function awaitDefinitions(client: RedisClient, graph: GraphName, signal: AbortSignal | undefined): Promise<void> {
  const states = async (what: string) =>
    (await queryRows(client, graph, `CALL db.${what}() YIELD status RETURN status`)).map(([cell]) => String(cell?.[1]))
  await until(
    async () => {
      const all = [...(await states('indexes')), ...(await states('constraints'))]
      if (all.includes('FAILED'))
        throw errors.verifyFailed(`a constraint of ${graphInventoryKey(graph)} is violated`, { object: graph.name })
      return all.every((state) => state === 'OPERATIONAL')
    },
    { timeoutMs: DEFINITIONS_TIMEOUT_MS, everyMs: 50, what: `the indexes and constraints of ${graphInventoryKey(graph)}`, signal },
  )
}
