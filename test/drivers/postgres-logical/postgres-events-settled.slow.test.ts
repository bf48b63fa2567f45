/**
 * Tests how a recovery point records up to which number its event log is settled (complete). A transaction with a lower
 * sequence number can commit after a transaction with a higher number.
 */
import { chmod, mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { appendEvents, fillEventStore, WORLDS } from '../../../scripts/sources/event-store.ts'
import { type Cluster, createCluster } from '../../../scripts/toolbox/postgres.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import type { Artifact } from '../../../src/core/records/schemas.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import {
  contextFor,
  failures,
  nextRequest,
  openRepository,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'
import { askSql, eventsConfig } from '../../support/events.ts'
import { openLogicalSource } from '../../support/logical-cases.ts'
import { CACHED_INITDB_BIN } from '../../support/postgres-programs.ts'
import { type Client, connect } from '../../support/session.ts'
import { warningsOf } from '../../support/warnings.ts'

let cluster: Cluster
let repository: Repository
const open: Client[] = []
/**
 * The event log inventory is recorded for any selection of parts. Each part costs a dump, so the default is one part.
 */
const take = (more: Record<string, unknown> = { parts: ['database'] }, settleMs = 50) =>
  takePoint(openLogicalSource(eventsConfig(more), cluster.connection('nexus'), { settleMs }), repository, nextRequest())
const logIn = (manifest: Awaited<ReturnType<typeof take>>) => manifest.inventory?.['event log']
/** Opens a session that appends events and leaves its transaction open. */
async function appending(count = 1): Promise<Client> {
  const client = await connect(cluster.connection('nexus'))
  open.push(client)
  await client.query('begin')
  for (let i = 0; i < count; i += 1)
    await client.query(
      `insert into event_core.event_log (world_id, event_id, kind, envelope, occurred_at, payload_hash) values ('${WORLDS[0]}', gen_random_uuid(), 'late', '{}', now(), 'x')`,
    )
  return client
}

beforeAll(async () => {
  cluster = await createCluster()
  repository = await openRepository()
})
beforeEach(async () => {
  for (const client of open.splice(0)) await client.end()
  await cluster.query('drop database if exists nexus with (force)')
  await cluster.query('create database nexus strategy file_copy')
  await fillEventStore(cluster, 'nexus', 20)
})
afterAll(async () => {
  for (const client of open.splice(0)) await client.end()
  await cluster?.destroy()
  if (repository) await rm(repository.dir, { recursive: true, force: true })
})

describe('the event log inventory of a recovery point', () => {
  it('is settled to the end if no writer is active, despite gaps from rollbacks', async () => {
    await (await appending(3)).query('rollback')
    await appendEvents(cluster, 'nexus', 2)
    expect(logIn(await take())).toEqual({
      events: 22,
      minSequence: '1',
      maxSequence: '25',
      settledTo: '25',
      settledEvents: 22,
      inFlight: 0,
    })
  })

  it('is settled only up to the first uncommitted event, even if later events are committed', async () => {
    const late = await appending(2)
    await appendEvents(cluster, 'nexus', 3)
    const manifest = await take()
    expect(logIn(manifest)).toEqual({
      events: 23,
      minSequence: '1',
      maxSequence: '25',
      settledTo: '20',
      settledEvents: 20,
      inFlight: 2,
      inFlightNumbers: '21-22',
    })
    expect(warningsOf(manifest)).toEqual([
      expect.stringMatching(
        /^the event log ends at 25, but is known to be complete only up to 20: the session \d+ since .* may have an uncommitted event/,
      ),
    ])
    await late.query('commit')
    expect(logIn(await take())).toMatchObject({ events: 25, settledTo: '25', inFlight: 0 })
  })

  it('is settled to the end if an open transaction commits while the backup waits', async () => {
    const late = await appending()
    await appendEvents(cluster, 'nexus', 1)
    const taking = take(undefined, 200_000)
    await until(
      async () =>
        (
          await cluster.query(
            "select from pg_stat_activity where pid <> pg_backend_pid() and query ~ 'virtualtransaction'",
          )
        ).length > 0,
      {
        timeoutMs: 120_000,
        everyMs: 200,
        label: 'the capture to look who holds a number',
      },
    )
    await late.query('commit')
    expect(logIn(await taking)).toMatchObject({ events: 22, settledTo: '22' })
  })

  it('treats a prepared transaction as in flight', async () => {
    const late = await appending()
    await late.query(`prepare transaction 'late'`)
    try {
      await appendEvents(cluster, 'nexus', 1)
      expect(logIn(await take())).toMatchObject({ settledTo: '20', inFlightNumbers: '21' })
    } finally {
      await late.query(`rollback prepared 'late'`)
    }
  })

  it('is settled only up to the first gap if the sequence caches numbers', async () => {
    await cluster.query('alter sequence event_core.event_log_global_seq_seq cache 10', 'nexus')
    await (await appending()).query('rollback')
    await appendEvents(cluster, 'nexus', 1)
    expect(logIn(await take())).toMatchObject({ settledTo: '20' })
  })
})

describe('verification of an event store', () => {
  it('fails for invalid watermarks, orphaned outbox rows, a failing baseline and missing events', async () => {
    await cluster.query(
      `alter table event_core.outbox drop constraint outbox_global_seq_fkey; insert into event_core.outbox values (99, '${WORLDS[0]}', '{}');
       update event_core.projector_watermarks set last_processed_seq = 77 where projector_name = 'sem'`,
      'nexus',
    )
    const scratch = await mkdtemp(join(tmpdir(), 'hfe-'))
    await chmod(scratch, 0o755)
    const dir = join(scratch, 'copy')
    const baseline = { run: ['sh', '-c', 'test "$(basename "$PWD")" = nowhere'], cwd: scratch }
    const driver = openLogicalSource(
      eventsConfig({ baseline, binDir: CACHED_INITDB_BIN, parts: ['database'] }),
      cluster.connection('nexus'),
    )
    const manifest = await takePoint(driver, repository, nextRequest())
    const source = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
    try {
      const { target } = await driver.restore(contextFor(), manifest, source, { dir })
      const red = failures(await driver.verify(contextFor(), manifest, target, { depth: 'restore', checks: [] }))
      expect(red.map(({ name, actual }) => `${name}: ${actual}`)).toEqual([
        'watermarks: sem at 77, sem at 77',
        'outbox: 99',
        expect.stringMatching(/^baseline: .*exited with 1/),
      ])
      await askSql(
        target.connection,
        'alter table event_core.event_log disable trigger user; delete from event_core.outbox where global_seq = 3; delete from event_core.event_log where global_seq = 3',
      )
      const lacking = failures(await driver.verify(contextFor(), manifest, target, { depth: 'restore', checks: [] }))
      expect(lacking.map(({ name }) => name)).toEqual(expect.arrayContaining(['event log', 'settled events']))
    } finally {
      await driver.destroy({ dir })
      await rm(scratch, { recursive: true, force: true })
    }
  })
})

describe('backup of lenses', () => {
  it('records a lens that cannot be dumped as failed and backs up the other parts', async () => {
    await cluster.query('drop schema lens_emo cascade', 'nexus')
    const { artifacts, inventory, omissions } = await take({})
    expect(artifacts.map(({ part, role, required }) => `${part} ${role} ${required}`)).toEqual([
      'globals globals true',
      'settings settings true',
      'eventlog eventlog true',
      'watermarks watermarks true',
      'lens_rel lens false',
      'lens_sem lens false',
      'lens_graph lens false',
      'database database true',
    ])
    expect(inventory).toMatchObject({ 'part lens_emo': { outcome: 'failed' }, 'part lens_rel': { outcome: 'stored' } })
    expect(omissions).toMatchObject([
      {
        cause: 'unavailable',
        reason: 'it has no tables',
        names: ['the separate dump of lens_emo'],
      },
    ])
  })

  it('stores the rows of a partitioned outbox in the part eventlog', async () => {
    await cluster.query(
      `drop table event_core.outbox; create table event_core.outbox (global_seq bigint) partition by range (global_seq);
       create table public.recent partition of event_core.outbox default; insert into event_core.outbox values (7)`,
      'nexus',
    )
    const { artifacts } = await take({ parts: ['database', 'eventlog'] })
    const source = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
    const part = await source.read(artifacts.find(({ role }) => role === 'eventlog') as Artifact)
    expect((await part.toArray()).join('')).toContain('COPY public.recent (global_seq) FROM stdin;\n7\n')
  })

  it('dumps only the configured lenses', async () => {
    const { artifacts } = await take({
      parts: ['database', 'watermarks', 'lenses'],
      lenses: { lens_sem: { projector: 'sem' } },
    })
    expect(artifacts.map(({ part }) => part)).toEqual(['settings', 'watermarks', 'lens_sem', 'database'])
  })
})
