/**
 * Stand-in for an application on an event store, whose services are not packaged. It has one writer for each world, and
 * three projectors that are not idempotent but commit their rows and their watermark together. Two of them share a lens.
 */
import { randomUUID } from 'node:crypto'
import { once } from 'node:events'
import { createServer } from 'node:http'
import type { AddressInfo } from 'node:net'
import { json } from 'node:stream/consumers'
import { setTimeout as delay } from 'node:timers/promises'
import type { Cluster } from '../../scripts/toolbox/postgres.ts'
import { openContinuous, SOURCE } from './continuous.ts'
import { connect } from './session.ts'

export const WORLDS = [1, 2, 3]
export const PROJECTORS = ['rel', 'sem', 'graph']
export const LENSES = {
  lens_rel: { projector: 'rel', projection: 'rel' },
  lens_sem: { projector: 'sem', projection: 'sem' },
  lens_emo: { projector: ['rel', 'sem'], projection: ['rel', 'sem'] },
  lens_graph: { projector: 'graph', projection: 'graph' },
}
const FILLED = [
  ['rel', 'lens_rel.balance'],
  ['rel', 'lens_emo.by_rel'],
  ['sem', 'lens_sem.balance'],
  ['sem', 'lens_emo.by_sem'],
  ['graph', 'lens_graph.balance'],
] as const
const forTables = (format: (table: string) => string) =>
  FILLED.map(([projector, table]) => `if projector = '${projector}' then ${format(table)}; end if;`).join('\n')

/** Each account gets events for a while, so a lens gains rows and changes them. */
const SUMS = 'select world_id, global_seq / 8, sum(amount) from event_core.event_log'
const SCHEMA = `
  create schema event_core; ${Object.keys(LENSES)
    .map((lens) => `create schema ${lens};`)
    .join(' ')}
  create table event_core.event_log (global_seq bigserial primary key, world_id int not null, event_id uuid not null, amount int not null);
  create table event_core.outbox (global_seq bigint primary key references event_core.event_log);
  create table event_core.projector_watermarks (
    projector_name text, world_id int, last_processed_seq bigint not null default 0, primary key (projector_name, world_id));
  insert into event_core.projector_watermarks select * from unnest(array['${PROJECTORS.join("', '")}']) p, unnest(array[${WORLDS}]) w;
  ${FILLED.map(([, table]) => `create table ${table} (world_id int, account bigint, total bigint not null, primary key (world_id, account));`).join('\n')}

  create procedure event_core.project(projector text, world int) language plpgsql as $p$
  declare done bigint; last bigint;
  begin
    select last_processed_seq into done from event_core.projector_watermarks where (projector_name, world_id) = (projector, world) for update;
    select max(global_seq) into last from event_core.event_log where world_id = world and global_seq > done;
    if last is null then return; end if;
    ${forTables(
      (
        table,
      ) => `insert into ${table} as t ${SUMS} where world_id = world and global_seq > done and global_seq <= last group by 1, 2
        on conflict (world_id, account) do update set total = t.total + excluded.total`,
    )}
    update event_core.projector_watermarks set last_processed_seq = last where (projector_name, world_id) = (projector, world);
  end $p$;

  create procedure event_core.clear(projector text, world int) language plpgsql as $p$
  begin
    update event_core.projector_watermarks set last_processed_seq = 0 where (projector_name, world_id) = (projector, world);
    ${forTables((table) => `delete from ${table} where world_id = world`)}
  end $p$`

/** The lens tables that differ from a fresh projection of the events up to their watermarks, in one snapshot. */
const WRONG_LENSES_SQL = FILLED.map(([projector, table]) => {
  const fresh = `(${SUMS} join event_core.projector_watermarks using (world_id)
    where projector_name = '${projector}' and global_seq <= last_processed_seq group by 1, 2)`
  return `select '${table}' as name where exists ((${fresh} except table ${table}) union all (table ${table} except ${fresh}))`
}).join(' union all ')

const APPEND_SQL = `with event as (insert into event_core.event_log (world_id, event_id, amount) values ($1, $2, 1 + floor(random() * 99)) returning global_seq)
  insert into event_core.outbox table event returning global_seq::int`

/** Returns the command that confirms a preview. */
export const findConfirmation = (text: string) => /holdfast run confirm .*/.exec(text)?.[0]

const REPLAY_MS = 1_000

function openApplication(cluster: Cluster) {
  const sql = (text: string) => cluster.query(text, 'nexus')
  /** Every event that a writer has ever got for each number. */
  const issued = new Map<number, Set<string>>()
  const rebuilding = new Set<string>()
  const project = async (projectors = PROJECTORS) => {
    for (const projector of projectors.filter((name) => !rebuilding.has(name)))
      await sql(WORLDS.map((world) => `call event_core.project('${projector}', ${world})`).join('; '))
  }

  /** Appends events to a world. `beforeCommit` keeps a transaction open, so that other worlds commit higher numbers. */
  async function append(world: number, count: number, beforeCommit?: () => Promise<unknown>): Promise<number> {
    const client = await connect(cluster.connection('nexus'))
    client.on('error', () => {})
    try {
      let number = 0
      await client.query('begin')
      for (let index = 0; index < count; index += 1) {
        const id = randomUUID()
        number = (await client.query(APPEND_SQL, [world, id])).rows[0].global_seq
        issued.set(number, (issued.get(number) ?? new Set()).add(id))
      }
      await beforeCommit?.()
      await client.query('commit')
      return number
    } finally {
      await client.end()
    }
  }

  /** Clears a world, and projects it again. The replay takes a while, as that of a real log does. */
  async function rebuild(projector: string, world: string): Promise<void> {
    rebuilding.add(projector)
    await delay(REPLAY_MS / 4)
    await sql(`call event_core.clear('${projector}', ${world})`)
    await delay(REPLAY_MS)
    rebuilding.delete(projector)
    await project([projector])
  }

  /** Runs the writers and projectors until the returned function is called. They reconnect after a restore. */
  function start(worlds: number[], isRunning = (_projector: string) => true) {
    let isStopped = false
    const repeat = async (step: () => Promise<unknown>) => {
      while (!isStopped) await Promise.all([step().catch(() => {}), delay(200)])
    }
    const loops = [
      ...worlds.map((world) => repeat(() => append(world, 2, () => delay(Math.random() * 150)))),
      repeat(() => project(PROJECTORS.filter(isRunning))),
    ]
    return async () => {
      isStopped = true
      await Promise.all(loops)
    }
  }

  return {
    ...{ sql, append, project, rebuild, start },
    lastEvent: async () => Number((await sql('select max(global_seq) as n from event_core.event_log'))[0]?.['n']),
    listWrongLenses: async () => (await sql(WRONG_LENSES_SQL)).map(({ name }) => name),
    listReusedNumbers: () => [...issued].flatMap(([number, events]) => (events.size > 1 ? number : [])),
  }
}

/**
 * Installs Holdfast with streamed WAL, and the event store as the source `nexus`. `nexus-dumps` is the same database
 * without `walSource`. World 1 is idle after its first five events.
 */
export async function openLedger() {
  const site = await openContinuous()
  await site.cluster.query('create database nexus')
  const app = openApplication(site.cluster)
  await app.sql(SCHEMA)
  for (const world of WORLDS) await app.append(world, world === 1 ? 5 : 100)
  await app.project()

  const gateway = createServer(async (request, reply) => {
    const { world_id: world } = (await json(request)) as { world_id: string }
    reply.end('{}')
    await app.rebuild(request.url?.slice(1) ?? '', world)
  }).listen(0, '127.0.0.1')
  await once(gateway, 'listening')
  const close = () => site.close().finally(() => gateway.close())

  const toProjection = (projector: string) => ({
    rebuild: `http://127.0.0.1:${(gateway.address() as AddressInfo).port}/${projector}`,
    body: { world_id: '{world_id}' },
    watermark: { source: 'nexus', projector, per: ['world_id'] },
  })
  await site
    .install((config) => {
      const { repository, binDir, osUser } = config.sources['all-databases']
      const shared = {
        driver: 'postgres-logical',
        connection: site.cluster.connection('nexus'),
        repository,
        binDir,
        osUser,
        retention: { keepWithin: '1d' },
      }
      config.sources['all-databases'].allDatabases = { exclude: ['nexus*'] }
      config.sources.nexus = {
        ...shared,
        events: { lenses: LENSES },
        walSource: SOURCE,
      }
      config.sources['nexus-dumps'] = { ...shared, events: { lenses: LENSES } }
      config.projections = Object.fromEntries(PROJECTORS.map((projector) => [projector, toProjection(projector)]))
    })
    .catch((error: unknown) => close().then(() => Promise.reject(error)))

  /** Runs a command line without quotes. */
  async function run(command: string) {
    const { code, stdout, stderr } = await site.cli(...command.replace(/^holdfast /, '').split(' '))
    return { code, text: stdout + stderr }
  }

  /** Runs a restore in place, and confirms its preview. */
  async function restore(command: string) {
    const preview = await run(command)
    const confirmed = findConfirmation(preview.text)
    return { ...(confirmed ? await run(confirmed) : preview), preview: preview.text }
  }

  async function backUp(source = 'nexus') {
    const result = await run(`backup ${source}`)
    return { ...result, id: /\d{8}_\d{6}\w*_manual/.exec(result.text)?.[0] ?? result.text }
  }
  return { ...app, site, run, restore, backUp, close }
}
export type Ledger = Awaited<ReturnType<typeof openLedger>>
