/** Tests examples/mnx-event-store/holdfast.yaml on servers with pgvector and Apache AGE. */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, beforeEach, describe, expect, it, onTestFinished } from 'vitest'
import { createApplicationActivities } from '../../../activities/restore/applications.ts'
import type { Services } from '../../../activities/runtime/services.ts'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { parseConfig } from '../../../src/config/load.ts'
import type { Config, LogicalSourceConfig } from '../../../src/config/schema.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { DriverRestoreOptions } from '../../../src/driver-kit/job.ts'
import { formatConnection, parseConnection } from '../../../src/postgres/connection/conninfo.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { contextFor, nextRequest, takePoint } from '../../conformance/driver.ts'
import { inActivity } from '../../support/activity.ts'
import { askSql } from '../../support/events.ts'
import {
  closeLogicalCases,
  cluster,
  inPlaceOf,
  openLogicalCases,
  openLogicalSource,
  repository,
  root,
} from '../../support/logical-cases.ts'
import {
  AS_APPLICATION,
  appendEventsSql,
  GRAPHS,
  ROLES_SQL,
  SCHEMA_SQL,
  startGateway,
  WORLDS,
} from '../../support/mnx.ts'
import { connect } from '../../support/session.ts'
import { warningsOf } from '../../support/warnings.ts'

const FILE = 'examples/mnx-event-store/holdfast.yaml'
const example = await readFile(FILE, 'utf8')
let gateway: Awaited<ReturnType<typeof startGateway>>
/** The recovery point at event 10. Each test starts with the same data. */
let manifest: Manifest

type Edit = [from: string | RegExp, to: string]
function loadExample(...edits: Edit[]): Config {
  const text = edits.reduce((edited, [from, to]) => edited.replace(from, to), example)
  return parseConfig(text.replaceAll('localhost:8081', gateway.host), FILE)
}
const loginAs = (user: string) => formatConnection({ ...parseConnection(cluster.connection('nexus')), user })
function openNexus(user: string, ...edits: Edit[]) {
  const source = loadExample([/^ +baseline: .*$/m, ''], ...edits).sources['nexus'] as LogicalSourceConfig
  return openLogicalSource({ ...source, binDir: cluster.binDir }, loginAs(user))
}
const failedChecks = async (...edits: Edit[]) =>
  (await openNexus('backup', ...edits).preflight(contextFor())).checks.filter(
    ({ ok, report }) => !ok && report !== 'byBackup',
  )

async function restore(options: DriverRestoreOptions, ...edits: Edit[]) {
  const live = inPlaceOf(openNexus(cluster.user, ...edits))
  const confirm = await live.fingerprint()
  await live.check(manifest, confirm, options)
  const staged = await live.stage(manifest, options)
  const { notes, warnings = [] } = await live.commit(manifest, confirm, options)
  return { notes, warnings: [...(staged.warnings ?? []), ...warnings] }
}
const SHARING_LENSES = ['lens_rel', 'lens_sem', 'lens_emo']
const restoreLens = (part: string, ...edits: Edit[]) => restore({ parts: [part], mode: 'replace' }, ...edits)

function rebuild(projection: string, parameters = {}, ...edits: Edit[]) {
  const services = {
    config: loadExample(...edits),
    liveConnection: async () => loginAs('backup'),
  } as unknown as Services
  return inActivity(() => createApplicationActivities(services).rebuildProjection({ projection, parameters }))
}

const run = (sql: string) => askSql(cluster.connection('nexus'), sql)
const cypherSql = (query: string, graph: string = GRAPHS[0]) =>
  `${AS_APPLICATION} select r::text from cypher('${graph}', $$ ${query} $$) as (r agtype)`
const cypher = async (query: string, graph?: string) => (await run(cypherSql(query, graph))).map(({ r }) => r).join()
const NOTES = 'match (n:Note) return n.seq order by n.seq'
const PATHS = 'match (:Note)-[*1..9]->(b) return count(b)'
const watermarks = async (projector: string) =>
  (
    await run(
      `select last_processed_seq as n from event_core.projector_watermarks where projector_name = '${projector}' order by world_id`,
    )
  )
    .map(({ n }) => n)
    .join()

async function resetStore(): Promise<void> {
  for (const { name } of await cluster.query(`select datname as name from pg_database where datname ~ 'nexus'`))
    await cluster.query(`drop database "${String(name)}" with (force)`)
  await cluster.query('create database nexus template seed owner mnx strategy file_copy')
}

describe.each(['18-extensions', '17-extensions'] as const)('the MNX example on %s', (version) => {
  if (!lookUpProgram(`postgres-${version}`)) return void it.skip('needs the server with its extensions')

  beforeAll(async () => {
    await openLogicalCases({ version, settings: { shared_preload_libraries: 'age' } })
    await cluster.query(ROLES_SQL)
    await cluster.query('create database seed owner mnx strategy file_copy')
    await cluster.query(`${SCHEMA_SQL}; ${appendEventsSql(10)}`, 'seed')
    gateway = await startGateway(cluster, 'nexus')
    await resetStore()
    manifest = await takePoint(openNexus('backup'), repository, nextRequest())
  })
  beforeEach(async () => {
    Object.assign(gateway, { requests: [], isIdle: false })
    await resetStore()
  })
  afterAll(async () => {
    gateway?.close()
    await closeLogicalCases()
  })

  it('restores the graph lens with its graphs, so that Cypher shows the nodes of the backup and the projector can continue', async () => {
    await run(`${appendEventsSql(4)} ${cypherSql('create (:Tag)')}; select create_graph('g_33333333_main')`)
    await cypher('create (:Note)', 'g_33333333_main')
    expect(await restoreLens('lens_graph')).toEqual({
      notes: ['lens_graph now matches the backup; graph-projector continues from its 2 watermarks, between 9 and 10'],
      warnings: [],
    })
    expect([await cypher('match (n) return n.seq order by n.seq'), await cypher(PATHS)]).toEqual(['2,4,6,8,10', '10'])
    expect([await cypher(NOTES, 'g_33333333_main'), await watermarks('graph-projector')]).toEqual(['', '10,9'])
    await run(`${appendEventsSql(0)} ${cypherSql('create (:Topic)')}`)
    expect([await cypher(NOTES), await cypher('match (n:Topic) return label(n)')]).toEqual([
      '2,4,6,8,10,12,14',
      'Topic',
    ])
  })

  it('recreates a dropped graph and a dropped label, and refuses a graph whose labels have other numbers', async () => {
    const drop = `${AS_APPLICATION} select drop_graph('${GRAPHS[0]}', true);`
    await run(
      `${drop} select create_graph('${GRAPHS[0]}'), create_elabel('${GRAPHS[0]}', 'FOLLOWS'), create_vlabel('${GRAPHS[0]}', 'Note')`,
    )
    await expect(restoreLens('lens_graph')).rejects.toMatchObject({
      message: expect.stringContaining(
        'has the edge label FOLLOWS with number 3, but the backup has the vertex label Note',
      ),
      next: expect.stringContaining('drop_graph'),
    })
    await run(`${drop} reset role; select drop_label('${GRAPHS[1]}', 'FOLLOWS')`)
    expect(warningsOf(await restoreLens('lens_graph'))).toEqual([
      expect.stringContaining(`were created in ${GRAPHS.join(', ')}`),
    ])
    expect([await cypher(NOTES), await cypher(PATHS), await cypher(PATHS, GRAPHS[1])]).toEqual([
      '2,4,6,8,10',
      '10',
      '10',
    ])
    await run(appendEventsSql(2))
    expect(await cypher(PATHS)).toBe('15')
  })

  it('goes back to an event, empties the graphs and views, and rebuilds them with one request per world', async () => {
    const { notes, warnings } = await restore({ sequence: 6 })
    expect([await cypher(NOTES), await run('table lens_rel.notes_per_world'), warnings]).toEqual(['', [], []])
    expect(notes).toContainEqual(expect.stringMatching(/^lens_graph .* holdfast projection rebuild graph$/))
    expect(await rebuild('graph')).toMatchObject({
      response: { status: 'accepted' },
      evidence: { watermarks: { count: 2 } },
    })
    expect([await cypher(NOTES), await cypher(NOTES, GRAPHS[1]), await cypher(PATHS)]).toEqual(['2,4,6', '1,3,5', '3'])
    expect(gateway.requests).toEqual(
      WORLDS.map((world_id) => ({ world_id, branch: 'main', from_global_seq: 0, clear_existing: true })),
    )
  })

  // The remaining tests would only repeat themselves with the older AGE.
  if (version === '17-extensions') return

  it('passes its preflight checks, and its backup passes a full verification', async () => {
    expect(await failedChecks()).toEqual([])
    const [driver, dir] = [openNexus('backup'), join(root, 'copy')]
    onTestFinished(() => driver.destroy({ dir }))
    const artifacts = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
    const { target } = await driver.restore(contextFor(), manifest, artifacts, { dir })
    expect(
      (await driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] })).filter(({ ok }) => !ok),
    ).toEqual([])
  })

  it.each<[string, Edit, string, RegExp]>([
    [
      'projector',
      [/(lens_rel: \{ projector:) \w+/, '$1 rel'],
      'lens_rel',
      /"rel" .*graph-projector, projector_rel, projector_sem/,
    ],
    [
      'schema',
      ['lens_rel: {', 'lens_relational: {'],
      'lens_relational',
      /lens_relational\.\* .*lens_graph, lens_rel, lens_sem/,
    ],
    ['pattern', ['g_*', 'graph_*'], 'lens_graph', /graph_\*\.\* .*g_11111111_main/],
    [
      'table',
      ['table: event_core.outbox', 'table: event_core.out'],
      'lens_rel',
      /event_core\.out .*event_core\.outbox/,
    ],
    ['column', ['sequence: last_processed_seq', 'sequence: seq'], 'lens_rel', /no column seq .*last_processed_seq/],
    [
      'pattern that matches the event log',
      ['g_*', 'ev*'],
      'lens_graph',
      /event_core\.event_log, which belongs to the event store/,
    ],
    [
      'schema of an extension',
      ['g_*', 'ag_catalog'],
      'lens_graph',
      /ag_catalog\.ag_graph, which belongs to an extension/,
    ],
  ])(
    'warns of a wrong %s in the preflight, refuses it in a restore, and names the alternatives',
    async (_, edit, part, message) => {
      expect(await failedChecks(edit)).toContainEqual(
        expect.objectContaining({ required: false, detail: expect.stringMatching(message) }),
      )
      await expect(restoreLens(part, edit)).rejects.toMatchObject({
        code: 'SOURCE_UNFIT',
        message: expect.stringMatching(message),
      })
    },
  )

  it('refuses a restore to an event with a wrong projector before it stages anything', async () => {
    const live = inPlaceOf(openNexus(cluster.user, [/(lens_rel: \{ projector:) \w+/, '$1 rel']))
    await expect(live.check(manifest, await live.fingerprint(), { sequence: 6 })).rejects.toThrow(
      /"rel" .*projector_rel/,
    )
  })

  it('refuses a lens whose projector was renamed or whose schemas were extended after the backup', async () => {
    await expect(restoreLens('lens_graph', ['g_*', 'g_1*'])).rejects.toThrow('the lens is now configured with')
    await run(
      `update event_core.projector_watermarks set projector_name = 'graph-v2' where projector_name = 'graph-projector'`,
    )
    await expect(restoreLens('lens_graph')).rejects.toThrow(/"graph-projector" .*graph-v2/)
  })

  it('lets an open session see the restored paths', async () => {
    await run(
      `truncate lens_graph.graph_metadata, ${GRAPHS.map((graph) => `${graph}._ag_label_vertex, ${graph}._ag_label_edge`)}`,
    )
    const session = await connect(loginAs('mnx'))
    onTestFinished(() => session.end())
    const countPaths = async () => [await session.query(cypherSql(PATHS))].flat().at(-1)?.rows
    // Fills the session's cache with the empty graph.
    await session.query(`${AS_APPLICATION} select count(*) from age_graph_stats('"${GRAPHS[0]}"')`)
    await restore({ parts: ['lens_graph'], mode: 'empty' })
    expect(await countPaths()).toEqual([{ r: '10' }])
  })

  it('restores a lens with vectors only together with the lenses that share its projectors', async () => {
    await run(appendEventsSql(2))
    await expect(restoreLens('lens_emo')).rejects.toMatchObject({
      next: expect.stringContaining('--part lens_rel --part lens_sem --part lens_emo --mode replace'),
    })
    await restore({ parts: SHARING_LENSES, mode: 'replace' })
    expect([await watermarks('projector_rel'), await watermarks('projector_sem')]).toEqual(['10,9', '10,9'])
    const nearest = `${AS_APPLICATION} set local enable_seqscan = off; select seq from lens_sem.embedding order by embedding <-> '[99,0,1]' limit 1`
    expect(await run(nearest)).toEqual([{ seq: '10' }])
  })

  it('reports the graphs if no lens names them, unless they are declared as not derived', async () => {
    const withoutGraphs: Edit = [/, schemas: \[lens_graph.*?\]/, '']
    const uncovered = expect.stringContaining(`no lens covers ${GRAPHS[0]}.*, ${GRAPHS[1]}.*`)
    expect(await failedChecks(withoutGraphs)).toMatchObject([{ required: false, detail: uncovered }])
    expect(await failedChecks(withoutGraphs, ['      lenses:', '      otherTables: [g_*.*]\n      lenses:'])).toEqual(
      [],
    )
    expect(warningsOf(await restore({ parts: SHARING_LENSES, mode: 'replace' }, withoutGraphs))).toEqual([uncovered])
    expect(warningsOf(await restore({ sequence: 6 }, withoutGraphs))).toEqual([uncovered])
  })

  it('does not take an accepted request and an old watermark for a rebuild', async () => {
    gateway.isIdle = true
    await expect(rebuild('rel', {}, [/^ {2}rel:$/m, '  rel:\n    stallTimeout: 0s'])).rejects.toMatchObject({
      message: `The rebuild of rel was accepted, but was not seen to start within 0s: projector_rel ${WORLDS[0]} main is at event 10 of 10`,
      retryable: false,
    })
    gateway.isIdle = false
    await run('truncate lens_rel.note')
    await rebuild('rel', { world_id: WORLDS[1] })
    expect(await run('select sum(seq) from lens_rel.note')).toEqual([{ sum: String(1 + 3 + 5 + 7 + 9) }])
  })

  it('refuses a rebuild whose projector also fills a lens that does not name the projection', async () => {
    await expect(rebuild('rel', {}, ['projection: [rel, sem]', 'projection: sem'])).rejects.toMatchObject({
      message: expect.stringContaining('its projector also fills lens_emo'),
      next: expect.stringContaining('--part lens_rel --part lens_sem --part lens_emo'),
    })
    expect(gateway.requests).toEqual([])
  })

  it('refuses a rebuild of an unknown world, projector or column, and quotes a refusal of the endpoint', async () => {
    await expect(rebuild('rel', { world_id: 'all' })).rejects.toThrow(
      `no event has world_id=all; the event log has world_id=${WORLDS[0]}`,
    )
    await expect(rebuild('rel', {}, ['nexus, projector: projector_rel', 'nexus, projector: rel'])).rejects.toThrow(
      /projectors: .*projector_rel/,
    )
    await expect(rebuild('rel', {}, ['per: [', 'per: [tenant, '])).rejects.toThrow(/no column tenant .*world_id/)
    expect(gateway.requests).toEqual([])
    await expect(rebuild('rel', {}, ['"{world_id}"', 'all'])).rejects.toMatchObject({
      message: expect.stringMatching(/HTTP 422: .*should be a valid UUID/),
      retryable: false,
    })
  })
})

it.each<[Edit, string]>([
  [['projection: rel', 'projection: relational'], 'there is no projection "relational"'],
  [['source: nexus,', 'source: nexus-wal,'], 'there is no source with events "nexus-wal"'],
  [['"{world_id}"', '"{world}"'], 'there is no column of watermark.per "world"'],
])('the configuration is invalid after the edit %j', ([from, to], message) => {
  expect(() => parseConfig(example.replace(from, to), FILE)).toThrow(message)
})
