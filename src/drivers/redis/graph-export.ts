/**
 * Exports a graph as commands, imports such an export and computes a graph's digest.
 *
 * The export has one command per line. It is independent of the server version and can be loaded with
 * `redis-cli < file`.
 */
import { createInterface } from 'node:readline'
import type { Readable } from 'node:stream'
import { blake3 } from '@napi-rs/blake-hash'
import { errors, messageOf } from '../../core/errors.ts'
import { until } from '../../util/concurrency/wait.ts'
import { createUnorderedDigest } from '../../util/filesystem/digest.ts'
import { inDatabase, type RedisClient } from './client.ts'
import {
  type GraphConstraint,
  type GraphEdge,
  type GraphIndex,
  type GraphNode,
  listConstraints,
  listIndexes,
  queryColumn,
  quoteName,
  quoteString,
  readGraph,
} from './graph-read.ts'
import { digestLines, graphInventoryKey, type GraphName } from './manifest.ts'

/**
 * The temporary label and property that a graph import adds to each node. The property holds the node's original ID,
 * which is needed to connect the edges.
 */
const LABEL = quoteName('_Holdfast')
const KEY = quoteName('_holdfast')

/**
 * Size limits of one command in a graph export: the number of nodes or edges, and the approximate number of characters.
 * A very large command would block the server for a long time.
 */
const BATCH = { entities: 1_000, characters: 100_000 }

/**
 * Batch size, in nodes, for removing the temporary label at the end of a graph import. Batches are small, because the
 * time of one removal command grows quadratically with its number of nodes.
 */
const LABEL_REMOVAL_BATCH = 250

export async function* exportGraph(
  client: RedisClient,
  graph: GraphName,
  signal?: AbortSignal,
): AsyncGenerator<string> {
  const query = (cypher: string) => commandLine(['GRAPH.QUERY', graph.name, cypher])
  yield query(`CREATE INDEX FOR (n:${LABEL}) ON (n.${KEY})`)
  let nodes = 0
  for await (const page of readGraph(client, graph, signal)) {
    if ('nodes' in page) {
      nodes += page.nodes.length
      for (const cypher of batchByGroup(page.nodes, ({ labels }) => labels.map(quoteName).join(':'), createNodes))
        yield query(cypher)
    } else
      for (const cypher of batchByGroup(page.edges, ({ type }) => quoteName(type), createEdges)) yield query(cypher)
  }
  yield query(`DROP INDEX FOR (n:${LABEL}) ON (n.${KEY})`)
  for (let cleared = 0; cleared < nodes; cleared += LABEL_REMOVAL_BATCH)
    yield query(`MATCH (n:${LABEL}) WITH n LIMIT ${LABEL_REMOVAL_BATCH} SET n.${KEY} = NULL REMOVE n:${LABEL}`)
  for (const index of await listIndexes(client, graph)) yield query(indexQuery(index))
  for (const constraint of await listConstraints(client, graph))
    yield commandLine(constraintCommand(graph.name, constraint))
}

function* batchByGroup<T extends GraphNode | GraphEdge>(
  entities: T[],
  getGroup: (entity: T) => string,
  create: (group: string, rows: string[]) => string,
): Generator<string> {
  for (const [group, members] of Map.groupBy(entities, getGroup)) {
    let rows: string[] = []
    let characters = 0
    for (const row of members.map(formatRow)) {
      rows.push(row)
      characters += row.length
      if (rows.length < BATCH.entities && characters < BATCH.characters) continue
      yield create(group, rows)
      rows = []
      characters = 0
    }
    if (rows.length > 0) yield create(group, rows)
  }
}

const formatRow = (entity: GraphNode | GraphEdge): string =>
  'id' in entity ? `[${entity.id}, {${entity.properties}}]` : `[${entity.from}, ${entity.to}, {${entity.properties}}]`

const createNodes = (labels: string, rows: string[]): string =>
  `UNWIND [${rows.join(', ')}] AS r CREATE (n:${LABEL}${labels && `:${labels}`}) SET n = r[1], n.${KEY} = r[0]`

const matchEndpoint = (variable: string, index: number): string => `(${variable}:${LABEL} {${KEY}: r[${index}]})`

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
  const settings = [`label: ${quoteString(label)}`, `language: ${quoteString(language ?? 'english')}`]
  if (stopwords.length > 0) settings.push(`stopwords: [${stopwords.map(quoteString).join(', ')}]`)
  return `CALL db.idx.fulltext.createNodeIndex({${settings.join(', ')}}, {field: ${quoteString(property)}, weight: ${Number(weight).toFixed(6)}})`
}

function constraintCommand(graph: string, { type, label, properties, edge }: GraphConstraint): string[] {
  const subject = [type, edge ? 'RELATIONSHIP' : 'NODE', label]
  return ['GRAPH.CONSTRAINT', 'CREATE', graph, ...subject, 'PROPERTIES', String(properties.length), ...properties]
}

/** Returns a digest of a graph's nodes, edges, indexes and constraints that is independent of their order and IDs. */
export async function graphDigest(client: RedisClient, graph: GraphName, signal?: AbortSignal): Promise<string> {
  const nodes = new Map<number, string>()
  const sum = createUnorderedDigest()
  const add = (text: string): Buffer => {
    const digest = blake3(text)
    sum.addDigest(digest.toString('hex'))
    return digest
  }
  for await (const page of readGraph(client, graph, signal)) {
    if ('nodes' in page)
      for (const { id, labels, properties } of page.nodes)
        nodes.set(id, add(`(${labels.map(quoteName).join(':')} {${properties}})`).toString('latin1', 0, 8))
    else
      for (const { type, from, to, properties } of page.edges)
        add(`${nodes.get(from)}[${quoteName(type)} {${properties}}]${nodes.get(to)}`)
  }
  const constraints = (await listConstraints(client, graph)).map((constraint) =>
    constraintCommand('', constraint).join(' '),
  )
  const definitions = [...(await listIndexes(client, graph)).map(indexQuery), ...constraints].sort()
  return digestLines([sum.hex(), ...definitions])
}

/** Formats a command as a line for `redis-cli`, quoting arguments if necessary. */
const commandLine = (words: readonly string[]): string => `${words.map(quoteArgument).join(' ')}\n`

// biome-ignore lint/suspicious/noControlCharactersInRegex: needed to escape control characters
const CONTROL = /[\u0000-\u001f\u007f]/g

function quoteArgument(word: string): string {
  if (/^[\w.-]+$/.test(word)) return word
  return `"${word.replace(/[\\"]/g, '\\$&').replace(CONTROL, (character) => `\\x${character.charCodeAt(0).toString(16).padStart(2, '0')}`)}"`
}

/** Splits one line of a graph export into the command name and its unquoted arguments. */
function parseCommandLine(line: string): string[] {
  const decodeEscape = (_: string, hex: string | undefined, character: string) =>
    hex === undefined ? character : String.fromCharCode(Number.parseInt(hex, 16))
  const words = [...line.matchAll(/"((?:[^"\\]|\\.)*)"|(\S+)/g)]
  return words.map(([, quoted = '', bare]) => bare ?? quoted.replace(/\\x([0-9a-f]{2})|\\(.)/g, decodeEscape))
}

/**
 * Imports a graph by running the commands of its export against the graph `into`. Reads the whole stream, because the
 * checksum of the export is checked at the end.
 */
export async function importGraph(
  client: RedisClient,
  into: GraphName,
  stream: Readable,
  signal?: AbortSignal,
): Promise<void> {
  await inDatabase(client, into.db, async () => {
    for await (const line of createInterface({ input: stream, crlfDelay: Number.POSITIVE_INFINITY })) {
      signal?.throwIfAborted()
      await runLine(client, into, line)
    }
  }).finally(() => stream.destroy())
  await waitForIndexesAndConstraints(client, into, signal)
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

/** Waits until all indexes and constraints are operational. The server builds them asynchronously. */
async function waitForIndexesAndConstraints(
  client: RedisClient,
  graph: GraphName,
  signal: AbortSignal | undefined,
): Promise<void> {
  const name = graphInventoryKey(graph)
  const readStates = (procedure: string) =>
    queryColumn(client, graph, `CALL db.${procedure}() YIELD status RETURN status`)
  const isOperational = async () => {
    const states = [...(await readStates('indexes')), ...(await readStates('constraints'))]
    if (states.includes('FAILED'))
      throw errors.verifyFailed(`a constraint of ${name} is violated`, { object: graph.name })
    return states.every((state) => state === 'OPERATIONAL')
  }
  await until(isOperational, { timeoutMs: 3_600_000, label: `the indexes and constraints of ${name}`, signal })
}
