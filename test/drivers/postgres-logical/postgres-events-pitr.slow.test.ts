/** Tests restoring an event store to a given event, both to a new instance and in place. */
import { chmod, mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { appendEvents, fillEventStore, runProjectors, WORLDS } from '../../../scripts/sources/event-store.ts'
import { type Cluster, createCluster } from '../../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { pgbackrestEngine } from '../../../src/drivers/postgres-physical/pgbackrest/engine.ts'
import type { Source } from '../../../src/drivers/source.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { contextFor, nextRequest, openRepository, type Repository, takePoint } from '../../conformance/driver.ts'
import { askSql, eventsConfig } from '../../support/events.ts'
import { inPlaceOf, type InPlaceSteps, openLogicalSource } from '../../support/logical-cases.ts'
import { CACHED_INITDB_BIN } from '../../support/postgres-programs.ts'
import { connect } from '../../support/session.ts'

let cluster: Cluster
let repository: Repository
let root: string
let driver: Source
let live: InPlaceSteps
/** Recovery point of the store that each test starts with. */
let manifest: Manifest
const source = () => createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
const connection = () => cluster.connection('nexus')
const point = () => takePoint(driver, repository, nextRequest())

async function resetStore(): Promise<void> {
  for (const { name } of await cluster.query(`select datname as name from pg_database where datname ~ 'nexus'`))
    await cluster.query(`drop database "${String(name)}" with (force)`)
  await cluster.query('create database nexus template seed strategy file_copy')
}

beforeAll(async () => {
  cluster = await createCluster({ settings: { autovacuum: 'off' } })
  repository = await openRepository()
  root = await mkdtemp(join(tmpdir(), 'hfe-'))
  await chmod(root, 0o755)
  await cluster.query('create database seed')
  await fillEventStore(cluster, 'seed', 30)
  // Make the projector `sem` lag behind. The projector `emo` has no configured lens, as if it stored its data
  // externally.
  await cluster.query(
    `delete from lens_sem.embedding where entity_id > 10;
     update event_core.projector_watermarks set last_processed_seq = 10 where projector_name = 'sem'`,
    'seed',
  )
  const lenses = {
    lens_rel: { projector: 'rel', projection: 'rel-lens' },
    lens_sem: { projector: 'sem' },
    lens_graph: { projector: 'graph' },
  }
  const config = eventsConfig({ lenses, binDir: CACHED_INITDB_BIN, parts: ['database', 'globals'] })
  driver = openLogicalSource(config, connection(), { settleMs: 50 })
  live = inPlaceOf(driver, repository)
  await resetStore()
  manifest = await point()
})
beforeEach(resetStore)
afterAll(async () => {
  await cluster?.destroy()
  if (repository) await rm(repository.dir, { recursive: true, force: true })
  if (root) await rm(root, { recursive: true, force: true })
})

/** Summarizes the store as row counts, highest sequence numbers and watermarks. */
async function summarizeStore(to: string): Promise<Record<string, unknown>> {
  const [numbers] = await askSql(
    to,
    `select (select array[count(*), max(global_seq)]::int[] from event_core.event_log) as log, (select array[count(*), max(global_seq)]::int[] from event_core.outbox) as outbox,
       (select count(*)::int from lens_rel.note) as rel, (select count(*)::int from lens_rel.note_tag) as tags, (select count(*)::int from lens_sem.embedding) as sem,
       (select count(*)::int from lens_graph.edge) as graph,
       (select jsonb_object_agg(projector_name, seq) from (select projector_name, max(last_processed_seq) as seq from event_core.projector_watermarks group by 1) w) as marks`,
  )
  return numbers ?? {}
}

const AT_20 = {
  log: [20, 20],
  outbox: [20, 20],
  rel: 0,
  tags: 0,
  sem: 10,
  graph: 0,
  marks: { rel: 0, graph: 0, sem: 10, emo: 20 },
}

describe('restoring to an event in a new instance', () => {
  it('truncates the event log and outbox, empties lenses that are past the target, and keeps the others', async () => {
    const dir = join(root, 'copy')
    const { target, stoppedAt, notes } = await driver.restore(contextFor(), manifest, source(), {
      dir,
      to: { sequence: 20 },
    })
    try {
      expect(stoppedAt).toEqual({ sequence: '20', paused: false })
      expect(await summarizeStore(target.connection)).toEqual(AT_20)
      expect(notes).toEqual([
        'lens_rel had processed events up to 30, so it was emptied, and the watermark of rel is 0. To rebuild it: run a separate projector against this copy of the database',
        'lens_graph had processed events up to 30, so it was emptied, and the watermark of graph is 0. To rebuild it: run a separate projector against this copy of the database',
        'emo was set back to 20',
      ])
      await expect(askSql(target.connection, 'delete from event_core.event_log')).rejects.toThrow('append-only')
    } finally {
      await driver.destroy({ dir })
    }
  })

  it('rejects a target beyond the settled events, and selects a later recovery point that covers it', async () => {
    const late = await connect(connection())
    try {
      await late.query('begin')
      await late.query(
        `insert into event_core.event_log (world_id, event_id, kind, envelope, occurred_at, payload_hash) values ('${WORLDS[0]}', gen_random_uuid(), 'late', '{}', now(), 'x')`,
      )
      await appendEvents(cluster, 'nexus', 4)
      const early = await point()
      await late.query('commit')
      const refused = {
        code: 'TARGET_OUT_OF_RANGE',
        message: expect.stringContaining(
          'its event log ends at 35, but is known to be complete only up to 30: the events 31 may have been committed later',
        ),
      }
      const dir = join(root, 'refused')
      await expect(driver.restore(contextFor(), early, source(), { dir, to: { sequence: 33 } })).rejects.toMatchObject(
        refused,
      )
      await expect(driver.pointInTime?.plan({ sequence: 33 }, [early])).rejects.toMatchObject(refused)
      expect(await driver.pointInTime?.plan({ sequence: 30 }, [early])).toMatchObject({ pointId: early.id })
      const later = { ...(await point()), createdAt: new Date(Date.now() + 1000).toISOString() }
      expect(await driver.pointInTime?.plan({ sequence: 33 }, [later, early])).toMatchObject({ pointId: later.id })
      await expect(driver.pointInTime?.plan({ sequence: 36 }, [later, early])).rejects.toMatchObject({
        message: expect.stringContaining('its event log ends at 35'),
      })
    } finally {
      await late.end()
    }
  })

  it('prefers a later recovery point to one that lacks a lens', async () => {
    const older = structuredClone({ ...manifest, id: 'older', createdAt: '2020-01-01T00:00:00Z' })
    expect(await driver.pointInTime?.plan({ sequence: 20 }, [manifest, older])).toMatchObject({ pointId: 'older' })
    delete older.content?.tables['lens_sem.embedding']
    expect(await driver.pointInTime?.plan({ sequence: 20 }, [manifest, older])).toMatchObject({ pointId: manifest.id })
  })

  it('rejects a time target for an event store and a sequence target for other sources', async () => {
    await expect(driver.pointInTime?.plan({ time: '2026-01-01T00:00:00Z' }, [])).rejects.toMatchObject({
      code: 'INPUT_INVALID',
      message: expect.stringContaining('Cannot recover an event store by time'),
    })
    const physical = { config: { stanza: 'unused', pgbackrestConfig: '/unused' } } as never
    await expect(pgbackrestEngine.pointInTime.plan(physical, { sequence: 5 }, [])).rejects.toMatchObject({
      code: 'INPUT_INVALID',
      next: expect.stringContaining('"events" section'),
    })
  })

  it('fails if another table has a foreign key to events after the target', async () => {
    await cluster.query(
      'create table dead (seq bigint references event_core.event_log); insert into dead values (25)',
      'nexus',
    )
    const dir = join(root, 'refer')
    await expect(
      driver.restore(contextFor(), await point(), source(), { dir, to: { sequence: 20 } }),
    ).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('on table "dead"'),
    })
  })
})

describe('restoring to an event in place', () => {
  it('truncates the store at the target, keeps the old database and does not reuse event numbers', async () => {
    await appendEvents(cluster, 'nexus', 5)
    const choice = { sequence: 20 }
    const confirm = await live.fingerprint()
    await live.check(manifest, confirm, choice)
    await live.stage(manifest, choice)
    const swapped = await live.commit(manifest, confirm, choice)
    expect(await summarizeStore(connection())).toEqual(AT_20)
    expect(swapped.notes).toEqual([
      expect.stringContaining(String(swapped.keptAs)),
      expect.stringContaining('to inspect it: alter database'),
      expect.stringContaining('to delete it: drop database'),
      'lens_rel had processed events up to 30, so it was emptied, and the watermark of rel is 0. To rebuild it: holdfast projection rebuild rel-lens',
      expect.stringMatching(/^lens_graph .* run its projector$/),
      'emo was set back to 20. Any data that it stores elsewhere still has the removed events',
      'new events get numbers after 35, the highest that the replaced database had handed out',
    ])
    await appendEvents(cluster, 'nexus', 1)
    expect(await summarizeStore(connection())).toMatchObject({ log: [21, 36] })
    await runProjectors(cluster, 'nexus', ['rel'])
    expect(await summarizeStore(connection())).toMatchObject({ rel: 21, tags: 42 })
  })

  it('the preflight check rejects a target beyond the settled events and invalid option combinations', async () => {
    const confirm = await live.fingerprint()
    await expect(live.check(manifest, confirm, { sequence: 31 })).rejects.toMatchObject({ code: 'TARGET_OUT_OF_RANGE' })
    await expect(live.check(manifest, confirm, { mode: 'upsert' })).rejects.toMatchObject({ code: 'INPUT_INVALID' })
    await expect(
      live.check(manifest, confirm, { parts: ['lens_rel'], mode: 'upsert', sequence: 3 }),
    ).rejects.toMatchObject({
      code: 'INPUT_INVALID',
    })
  })

  it('provides a post-restore step that runs the baseline command against the live database', async () => {
    const baseline = {
      run: ['sh', '-c', 'test "$(psql -XAtc "select max(global_seq) from event_core.event_log")" = "$WANTED"'],
      cwd: root,
    }
    const asking = openLogicalSource(eventsConfig({ baseline }), connection()).inPlace?.postChecks?.[0]
    expect(asking?.name).toBe('baseline')
    process.env['WANTED'] = '30'
    await asking?.run(contextFor())
    process.env['WANTED'] = '31'
    await expect(asking?.run(contextFor())).rejects.toMatchObject({ code: 'PROCESS_FAILED' })
  })
})
