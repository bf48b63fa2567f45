/**
 * Stand-in for MNX, the system of examples/mnx-event-store, whose services are not packaged: a schema with pgvector and
 * Apache AGE, three projectors, and the rebuild endpoint. The names of the projectors and graphs, and the answers of
 * the endpoint, are those of the system.
 */
import { once } from 'node:events'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { json } from 'node:stream/consumers'
import type { Cluster } from '../../scripts/toolbox/postgres.ts'

export const WORLDS = ['11111111-1111-4111-8111-111111111111', '22222222-2222-4222-8222-222222222222'] as const
/** Each world has its own graph, in a schema outside `lens_graph`. */
export const GRAPHS = ['g_11111111_main', 'g_22222222_main'] as const
const PROJECTORS = { rel: 'projector_rel', sem: 'projector_sem', graph: 'graph-projector' }
type LensKey = keyof typeof PROJECTORS

/** Starts a transaction as the application. */
export const AS_APPLICATION = 'set local role mnx; set local search_path = ag_catalog, public;'

/** Creates the roles `mnx` (the application) and `backup` (read-only). */
export const ROLES_SQL = 'create role mnx login; create role backup login in role pg_read_all_data'

/** Even events belong to the first world. The graph projector links each note to the previous note of its world. */
export const SCHEMA_SQL = `
  create extension vector; create extension age;
  grant usage on schema ag_catalog to mnx; grant select on ag_catalog.ag_graph to mnx;
  ${AS_APPLICATION}
  create schema event_core; create schema lens_rel; create schema lens_sem; create schema lens_graph; create schema lens_emo;
  create table event_core.event_log (global_seq bigserial primary key, world_id uuid not null, branch text not null default 'main');
  create table event_core.outbox (global_seq bigint primary key references event_core.event_log);
  create table event_core.projector_watermarks (
    projector_name text, world_id uuid, branch text, last_processed_seq bigint not null, primary key (projector_name, world_id, branch));
  create table lens_rel.note (seq bigint primary key, world_id uuid not null);
  create materialized view lens_rel.notes_per_world as select world_id, count(*) from lens_rel.note group by 1;
  create table lens_sem.embedding (seq bigint primary key, embedding vector(3) not null);
  create index on lens_sem.embedding using hnsw (embedding vector_l2_ops);
  create table lens_emo.emo_current (seq bigint primary key);
  create table lens_emo.emo_embeddings (seq bigint primary key, embedding vector(3) not null);
  create table lens_graph.graph_metadata (graph_name text primary key);

  create procedure event_core.project(projector text, world uuid) language plpgsql as $p$
  declare
    graph_name text := format('g_%s_main', left(world::text, 8));
    done bigint := (select last_processed_seq from event_core.projector_watermarks where (projector_name, world_id) = (projector, world));
    n bigint;
  begin
    for n in select global_seq from event_core.event_log where world_id = world and global_seq > coalesce(done, 0) order by 1 loop
      if projector = 'projector_rel' then
        insert into lens_rel.note values (n, world) on conflict do nothing;
        insert into lens_emo.emo_current values (n) on conflict do nothing;
      elsif projector = 'projector_sem' then
        insert into lens_sem.embedding values (n, array[n::int, 0, 1]) on conflict do nothing;
        insert into lens_emo.emo_embeddings values (n, array[0, n::int, 1]) on conflict do nothing;
      else
        if not exists (select from ag_graph where name = graph_name) then perform create_graph(graph_name::name); end if;
        insert into lens_graph.graph_metadata values (graph_name) on conflict do nothing;
        execute format('select from cypher(%L, $$ merge (:Note {seq: %s}) $$) as (r agtype)', graph_name, n);
        execute format('select from cypher(%L, $$ match (a:Note {seq: %s}), (b:Note {seq: %s}) merge (a)-[:FOLLOWS]->(b) $$) as (r agtype)',
          graph_name, n, n - 2);
      end if;
      insert into event_core.projector_watermarks values (projector, world, 'main', n)
        on conflict (projector_name, world_id, branch) do update set last_processed_seq = n;
    end loop;
    refresh materialized view lens_rel.notes_per_world;
  end $p$`

const projectSql = (projector: string, world: string) => `call event_core.project('${projector}', '${world}');`

/** Returns the SQL that appends events and lets every projector catch up. */
export const appendEventsSql = (count: number): string => `${AS_APPLICATION}
  with appended as (
    insert into event_core.event_log (world_id) select (array['${WORLDS.join("', '")}'])[1 + i % 2]::uuid from generate_series(1, ${count}) i
    returning global_seq)
  insert into event_core.outbox table appended;
  ${Object.values(PROJECTORS)
    .flatMap((projector) => WORLDS.map((world) => projectSql(projector, world)))
    .join('\n')}`

/** Starts the rebuild endpoint. It accepts a request at once, and rebuilds afterwards unless `isIdle` is set. */
export async function startGateway(cluster: Cluster, database: string) {
  const server = createServer(async (request, reply) => {
    const body = (await json(request)) as { world_id: string; clear_existing?: boolean }
    gateway.requests.push(body)
    const projector = PROJECTORS[request.url?.split('/')[4] as LensKey]
    if (!projector) return void reply.writeHead(400).end('{"detail":"Invalid lens"}')
    if (!/^[0-9a-f-]{36}$/.test(body.world_id))
      return void reply.writeHead(422).end('{"detail":[{"msg":"Input should be a valid UUID"}]}')
    reply.end('{"status":"accepted"}')
    if (gateway.isIdle) return
    const clear = `delete from event_core.projector_watermarks where (projector_name, world_id) = ('${projector}', '${body.world_id}')`
    if (body.clear_existing) await cluster.query(clear, database)
    await cluster.query(`${AS_APPLICATION} ${projectSql(projector, body.world_id)}`, database)
  }).listen(0, '127.0.0.1')
  await once(server, 'listening')
  const host = `127.0.0.1:${(server.address() as AddressInfo).port}`
  const gateway = { host, requests: [] as object[], isIdle: false, close: () => void server.close() }
  return gateway
}
