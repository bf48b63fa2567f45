/** Tests restoring a single lens into a live database in the modes empty, replace and upsert. */
import { chmod, mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { createBackupActivities } from '../../../activities/backup/backup.ts'
import type { Services } from '../../../activities/runtime/services.ts'
import {
  appendEvents,
  eventStoreContents,
  fillEventStore,
  runProjectors,
  WORLDS,
} from '../../../scripts/sources/event-store.ts'
import { type Cluster, createCluster } from '../../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { contextFor, nextRequest, openRepository, type Repository, takePoint } from '../../conformance/driver.ts'
import { inActivity } from '../../support/activity.ts'
import { eventsConfig } from '../../support/events.ts'
import { inPlaceOf, type InPlaceSteps, openLogicalSource } from '../../support/logical-cases.ts'
import { CACHED_INITDB_BIN } from '../../support/postgres-programs.ts'
import { connect } from '../../support/session.ts'
import { readTriggeredTraps, setTraps } from '../../support/traps.ts'
import { warningsOf } from '../../support/warnings.ts'

type Mode = 'empty' | 'replace' | 'upsert'
let cluster: Cluster
let repository: Repository
let live: InPlaceSteps
/** Recovery point of the store that each test starts with. */
let original: Manifest
/** The recovery point that `load` reads. A test may change or replace it. */
let manifest: Manifest
const contents = () => eventStoreContents(cluster, 'nexus')
const run = (sql: string) => cluster.query(sql, 'nexus')
const mark = async (projector: string) =>
  Number(
    (
      await run(
        `select min(last_processed_seq) as seq from event_core.projector_watermarks where projector_name = '${projector}'`,
      )
    )[0]?.['seq'],
  )
async function load(parts: string[], mode: Mode) {
  const confirm = await live.fingerprint()
  await live.check(manifest, confirm, { parts, mode })
  return swap(parts, mode)
}
async function swap(parts: string[], mode: Mode) {
  return live.commit(manifest, await live.fingerprint(), { parts, mode })
}

const driverOf = (more: Record<string, unknown>) =>
  openLogicalSource(eventsConfig({ binDir: CACHED_INITDB_BIN, ...more }), cluster.connection('nexus'), { settleMs: 50 })

async function resetStore(): Promise<void> {
  await cluster.query('drop database if exists nexus with (force)')
  await cluster.query('create database nexus template seed strategy file_copy')
}

beforeAll(async () => {
  cluster = await createCluster({ dbname: 'seed', settings: { autovacuum: 'off' } })
  repository = await openRepository()
  await fillEventStore(cluster, 'seed', 30)
  await cluster.query(
    `create function lens_rel.stamp() returns trigger language plpgsql as $f$ begin new.title := 'stamped'; return new; end $f$;
     create trigger stamp before insert or update on lens_rel.note for each row execute function lens_rel.stamp();
     alter table lens_rel.note enable always trigger stamp;
     insert into lens_rel.note_tag select world_id, note_id, E'odd \\\\. \\ttab\\nline' from lens_rel.note limit 1`,
    'seed',
  )
  await resetStore()
  const driver = driverOf({ parts: ['database', 'eventlog', 'watermarks', 'lenses'] })
  live = inPlaceOf(driver, repository)
  original = await takePoint(driver, repository, nextRequest())
})
beforeEach(async () => {
  await resetStore()
  manifest = structuredClone(original)
})
afterAll(async () => {
  await cluster?.destroy()
  if (repository) await rm(repository.dir, { recursive: true, force: true })
})

describe('restoring a lens in place', () => {
  it('empty mode restores the tables and the watermark of the lens and changes nothing else', async () => {
    const before = await contents()
    await appendEvents(cluster, 'nexus', 5)
    const now = await contents()
    await run('truncate lens_rel.note, lens_rel.note_tag')
    const { notes } = await load(['lens_rel'], 'empty')
    const after = await contents()
    const rel = ['lens_rel.note', 'lens_rel.note_tag'].map((name) => [name, before[name]])
    expect(after).toEqual({
      ...now,
      ...Object.fromEntries(rel),
      'event_core.projector_watermarks': after['event_core.projector_watermarks'],
    })
    expect([await mark('rel'), await mark('sem')]).toEqual([30, 35])
    expect(notes).toEqual(['lens_rel now matches the backup; rel continues from 30'])
    expect(await run(`select tgenabled as state from pg_trigger where tgname = 'stamp'`)).toEqual([{ state: 'A' }])
    await run('alter table lens_rel.note disable trigger stamp')
    await runProjectors(cluster, 'nexus', ['rel'])
    expect(Number((await run('select count(*) as n from lens_rel.note'))[0]?.['n'])).toBe(35)
  })

  it('rejects non-empty tables in empty mode, a missing mode, a part that is not a lens, and a wrong fingerprint', async () => {
    const before = await contents()
    await expect(load(['lens_rel'], 'empty')).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: 'these tables are not empty: lens_rel.note, lens_rel.note_tag',
    })
    await expect(live.check(manifest, await live.fingerprint(), { parts: ['lens_rel'] })).rejects.toMatchObject({
      code: 'INPUT_INVALID',
      object: 'mode',
    })
    await expect(load(['eventlog'], 'replace')).rejects.toMatchObject({
      code: 'INPUT_INVALID',
      message: expect.stringContaining('lens_rel, lens_sem'),
    })
    await expect(live.check(manifest, 'other', { parts: ['lens_rel'], mode: 'replace' })).rejects.toMatchObject({
      code: 'CONFIRM_MISMATCH',
    })
    expect(await contents()).toEqual(before)
  })

  it('empty mode is idempotent', async () => {
    await run('truncate lens_sem.embedding')
    await load(['lens_sem'], 'empty')
    const once = await contents()
    await swap(['lens_sem'], 'empty')
    expect(await contents()).toEqual(once)
  })

  it('replace mode discards the existing rows of two lenses at once and is idempotent', async () => {
    const before = await contents()
    await run(
      `update lens_sem.embedding set model = 'other'; delete from lens_graph.edge where id > 3; insert into lens_graph.node values (99, '{}')`,
    )
    await appendEvents(cluster, 'nexus', 2)
    for (let round = 1; round <= 2; round += 1) {
      await load(['lens_sem', 'lens_graph'], 'replace')
      const after = await contents()
      for (const table of ['lens_sem.embedding', 'lens_graph.node', 'lens_graph.edge'])
        expect(after[table]).toBe(before[table])
      expect([await mark('sem'), await mark('graph'), await mark('rel')]).toEqual([30, 30, 32])
    }
  })

  it('replace mode is rejected if a table outside the lens has a foreign key to it', async () => {
    await run('create table kept (id bigint references lens_graph.node); insert into kept values (1)')
    await expect(load(['lens_graph'], 'replace')).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('lens_graph.node by public.kept'),
    })
    expect(await run('select count(*)::int as n from kept')).toEqual([{ n: 1 }])
  })

  it('upsert mode restores changed and deleted rows, keeps new rows and rewinds the watermark', async () => {
    await run(
      `update lens_sem.embedding set model = 'other' where entity_id < 5; delete from lens_sem.embedding where entity_id = 9`,
    )
    await appendEvents(cluster, 'nexus', 2)
    await run(`select setval('lens_graph.edge_id_seq', 500)`)
    await load(['lens_sem', 'lens_graph'], 'upsert')
    expect(
      await run(
        `select count(*)::int as n, count(*) filter (where model = 'other')::int as other from lens_sem.embedding`,
      ),
    ).toEqual([{ n: 32, other: 0 }])
    expect(await mark('sem')).toBe(30)
    expect(await run(`select last_value::int as at from lens_graph.edge_id_seq`)).toEqual([{ at: 500 }])
  })

  it.each([
    ['no key', ''],
    ['a surrogate key', ', add id serial primary key'],
  ])('upsert mode sets each watermark back by itself in a table with %s', async (_, key) => {
    await run(`alter table event_core.projector_watermarks drop constraint projector_watermarks_pkey ${key};
      update event_core.projector_watermarks set last_processed_seq = 5 where world_id = '${WORLDS[0]}'`)
    manifest = await takePoint(driverOf({}), repository, nextRequest())
    await run(
      `update event_core.projector_watermarks set last_processed_seq = 40; insert into lens_emo.emo values (40, 1)`,
    )
    await load(['lens_emo'], 'upsert')
    expect(
      await run(
        `select last_processed_seq::int as n from event_core.projector_watermarks where projector_name = 'emo' order by 1`,
      ),
    ).toEqual([{ n: 5 }, { n: 30 }])
  })

  it('upsert mode restores a column whose name contains a comma', async () => {
    await run(`alter table lens_emo.emo add "a, ""b" text default 'old'`)
    const driver = driverOf({ parts: ['database', 'watermarks', 'lenses'], lenses: { lens_emo: { projector: 'emo' } } })
    manifest = await takePoint(driver, repository, nextRequest())
    await run(`update lens_emo.emo set "a, ""b" = 'new'`)
    await load(['lens_emo'], 'upsert')
    expect(await run('select distinct "a, ""b" as value from lens_emo.emo')).toEqual([{ value: 'old' }])
  })

  it('restores the tables that a lens names in another schema, and refreshes the views that read them', async () => {
    await run(`create table "Search" as select 1 as n; create view plain as table "Search";
      create materialized view b as table plain; create materialized view a as table b`)
    const driver = driverOf({
      parts: ['database', 'watermarks', 'lenses'],
      lenses: { search: { projector: 'rel', tables: ['public.S*'] } },
    })
    manifest = await takePoint(driver, repository, nextRequest())
    await run('update "Search" set n = 2; refresh materialized view b; refresh materialized view a')
    await inPlaceOf(driver, repository).commit(manifest, await live.fingerprint(), {
      parts: ['search'],
      mode: 'replace',
    })
    expect(await run('table a')).toEqual([{ n: 1 }])
  })

  it('refuses a lens that has a partition in another schema, because its dump lacks those rows', async () => {
    await run(
      'create table lens_sem.log (n int) partition by range (n); create table public.log_1 partition of lens_sem.log default',
    )
    await expect(load(['lens_sem'], 'replace')).rejects.toThrow('lens_sem also has rows in public.log_1')
  })

  it('a dropped lens only degrades a backup', async () => {
    await run('drop schema lens_emo cascade')
    const config = { sources: { nexus: { repository: 'hot' } }, repositories: {} }
    const { preflight } = createBackupActivities({ config, driver: async () => driverOf({}) } as unknown as Services)
    const { warnings } = await inActivity(() => preflight({ source: 'nexus' }))
    expect(warningsOf({ warnings })).toEqual([expect.stringContaining('no table matches lens_emo.*')])
  })

  it('upsert mode is rejected for tables without a primary key', async () => {
    await run('alter table lens_emo.emo drop constraint emo_pkey')
    await expect(load(['lens_emo'], 'upsert')).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: 'tables without a primary key: lens_emo.emo',
    })
  })

  it('rolls back if the restored rows differ from the manifest', async () => {
    const before = await contents()
    const table = manifest.content?.tables['lens_rel.note_tag']
    if (table) table.digest = '1'
    await expect(load(['lens_rel'], 'replace')).rejects.toMatchObject({
      code: 'PROCESS_FAILED',
      message: expect.stringContaining('lens_rel.note_tag differs from the manifest'),
    })
    expect(await contents()).toEqual(before)
  })

  it('rejects a lens whose watermark is beyond the end of the live event log', async () => {
    await run(
      `alter table event_core.event_log disable trigger user; delete from event_core.outbox where global_seq > 25; delete from event_core.event_log where global_seq > 25`,
    )
    await expect(load(['lens_rel'], 'replace')).rejects.toMatchObject({
      message: expect.stringContaining('the live log no longer has the event 30'),
    })
  })

  it('sets the watermark before an event that was uncommitted at backup time, so the projector processes it', async () => {
    const late = await connect(cluster.connection('nexus'))
    try {
      await late.query('begin')
      await late.query(
        `insert into event_core.event_log (world_id, event_id, kind, envelope, occurred_at, payload_hash) values ('${WORLDS[0]}', gen_random_uuid(), 'late', '{}', now(), 'x')`,
      )
      await appendEvents(cluster, 'nexus', 4)
      const driver = driverOf({
        parts: ['database', 'watermarks', 'lenses'],
        lenses: { lens_emo: { projector: 'emo' } },
      })
      manifest = await takePoint(driver, repository, nextRequest())
      await late.query('commit')
    } finally {
      await late.end()
    }
    expect(warningsOf(await load(['lens_emo'], 'replace'))).toEqual([expect.stringContaining('some events twice')])
    expect(await mark('emo')).toBe(30)
    await runProjectors(cluster, 'nexus', ['emo'])
    expect(Number((await run('select count(*) as n from lens_emo.emo'))[0]?.['n'])).toBe(35)
  })
})

it('backup, lens restore and restore to an event do not run functions, operators or views planted by the owner', async () => {
  await setTraps(cluster, 'nexus')
  // One part of each kind that this driver adds to a dump.
  const driver = driverOf({
    parts: ['database', 'globals', 'eventlog', 'watermarks', 'lenses'],
    lenses: { lens_rel: { projector: 'rel' } },
  })
  expect((await driver.preflight(contextFor())).checks.filter(({ ok, required }) => required && !ok)).toEqual([])
  manifest = await takePoint(driver, repository, nextRequest())
  await load(['lens_rel'], 'upsert')
  const dir = await mkdtemp(join(tmpdir(), 'hfe-'))
  await chmod(dir, 0o755)
  const source = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
  const { target } = await driver.restore(contextFor(), manifest, source, {
    dir: join(dir, 'copy'),
    to: { sequence: 20 },
  })
  expect(await readTriggeredTraps(join(dir, 'copy', 'data.log'))).toEqual([])
  await driver.destroy(target)
  await rm(dir, { recursive: true })
  expect(await readTriggeredTraps(cluster.logFile)).toEqual([])
})
