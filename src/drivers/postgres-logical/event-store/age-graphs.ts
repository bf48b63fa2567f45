/**
 * Keeps the catalog of Apache AGE consistent with a restored lens.
 *
 * A graph is a schema with one table per label. The ID of each vertex and edge contains the number that
 * `ag_catalog.ag_label` assigns to its label, in order of creation. Rows can therefore be loaded only into a graph
 * whose labels have the same numbers as in the backup.
 */
import { errors, messageOf } from '../../../core/errors.ts'
import type { Inventory, Manifest } from '../../../core/records/schemas.ts'
import { type Client, queryRows } from '../../../postgres/connection/client.ts'
import { quoteIdentifier, quoteLiteral } from '../../../postgres/sql/quote.ts'
import { formatNames, type Lens, matchesTable } from '../../../postgres/event-store/lenses.ts'

/** A vertex label (`v`) or edge label (`e`). Its table is `graph.name`. */
export interface GraphLabel {
  graph: string
  /** The role that owns the graph's schema. */
  owner: string
  name: string
  kind: string
  id: number
}

async function listLabels(client: Client): Promise<GraphLabel[]> {
  if ((await queryRows(client, `select from pg_extension where extname = 'age'`)).length === 0) return []
  return queryRows(
    client,
    `select n.nspname as graph, pg_get_userbyid(n.nspowner) as owner, l.name, l.kind::text, l.id::int
     from ag_catalog.ag_label l join pg_class c on c.oid = l.relation join pg_namespace n on n.oid = c.relnamespace order by 1, 5`,
  )
}

/** Returns one inventory entry per graph, such as `"graph g_main": { owner: "app", "v Note": 3, "e LINKS_TO": 4 }`. */
export async function readGraphs(client: Client): Promise<Inventory> {
  const inventory: Inventory = {}
  for (const { graph, owner, name, kind, id } of await listLabels(client))
    inventory[`graph ${graph}`] = { ...inventory[`graph ${graph}`], owner, [`${kind} ${name}`]: id }
  return inventory
}

function listRecordedLabels({ inventory = {} }: Manifest): GraphLabel[] {
  return Object.entries(inventory)
    .filter(([key]) => key.startsWith('graph '))
    .flatMap(([key, { owner, ...labels }]) =>
      Object.entries(labels).map(([label, id]) => {
        return {
          graph: key.slice('graph '.length),
          owner: String(owner),
          kind: label.slice(0, 1),
          name: label.slice(2),
          id: Number(id),
        }
      }),
    )
    .sort((a, b) => a.id - b.id)
}

/**
 * Lists the labels of a backed-up lens that the live database lacks, ordered by number.
 *
 * @throws SOURCE_UNFIT if a live graph numbers its labels differently, because Cypher would show restored rows under
 *   wrong labels.
 */
export async function findMissingLabels(client: Client, manifest: Manifest, lens: Lens): Promise<GraphLabel[]> {
  const isInLens = ({ graph, name }: GraphLabel) =>
    matchesTable(lens.patterns, `${quoteIdentifier(graph)}.${quoteIdentifier(name)}`)
  const recorded = listRecordedLabels(manifest).filter(isInLens)
  const liveByGraph = Map.groupBy(recorded.length > 0 ? await listLabels(client) : [], ({ graph }) => graph)
  return recorded.flatMap((label) => {
    const live = liveByGraph.get(label.graph) ?? []
    const other = live.find(({ name, id }) => name === label.name || id === label.id)
    if (!other) return [{ ...label, owner: live[0]?.owner ?? label.owner }]
    if (other.name === label.name && other.id === label.id && other.kind === label.kind) return []
    const describe = ({ kind, name, id }: GraphLabel) =>
      `the ${kind === 'v' ? 'vertex' : 'edge'} label ${name} with number ${id}`
    throw errors.sourceUnfit(
      `Cannot restore ${lens.name}: the graph ${label.graph} has ${describe(other)}, but the backup has ${describe(label)}`,
      {
        object: label.graph,
        next: `drop the graph, and restore again, which recreates it: select ag_catalog.drop_graph(${quoteLiteral(label.graph)}, true)`,
      },
    )
  })
}

/**
 * Creates graphs and labels with their recorded numbers, as the owner of each graph, in one transaction.
 *
 * @param labels - The result of `findMissingLabels`.
 * @returns A warning if anything was created.
 * @throws SOURCE_UNFIT if the server refuses a statement.
 */
export async function createLabels(client: Client, labels: readonly GraphLabel[]): Promise<string[]> {
  if (labels.length === 0) return []
  const graphs = formatNames([...new Set(labels.map(({ graph }) => graph))])
  const statements = labels.map(({ graph, owner, name, kind, id }) => {
    // `create_graph` creates the two default labels, which have the numbers 1 and 2.
    if (id === 2) return ''
    const role = `set local role ${quoteIdentifier(owner)}`
    if (id === 1) return `${role}; select ag_catalog.create_graph(${quoteLiteral(graph)});`
    return `${role}; select setval(${quoteLiteral(`${quoteIdentifier(graph)}._label_id_seq`)}, ${id}, false);
      select ag_catalog.create_${kind === 'v' ? 'v' : 'e'}label(${quoteLiteral(graph)}, ${quoteLiteral(name)});`
  })
  // AGE looks up its operator classes on the search path.
  await client
    .query(`begin; set local search_path = pg_catalog, ag_catalog, pg_temp; ${statements.join('\n')} commit`)
    .catch((cause) => {
      throw errors.sourceUnfit(`Cannot create the missing labels of ${graphs}: ${messageOf(cause)}`, {
        object: graphs,
        cause,
        next: 'fix that, or restore the whole recovery point',
      })
    })
  return [
    `missing graphs or labels were created in ${graphs}. If you had added indexes or grants to them, add these again`,
  ]
}
