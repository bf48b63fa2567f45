/** Tests the import of event store dumps that were created without Holdfast. */
import { chmod, mkdir, mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { eventStoreContents, fillEventStore } from '../../../scripts/sources/event-store.ts'
import { type Cluster, createCluster, POSTGRES_BIN } from '../../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { pgEnvironment } from '../../../src/postgres/connection/client.ts'
import { run } from '../../../src/util/process/run.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { contextFor, failures, openRepository, type Repository } from '../../conformance/driver.ts'
import { findIn, importWithDriver } from '../../support/import.ts'
import { askSql, eventsConfig } from '../../support/events.ts'
import { inPlaceOf, openLogicalSource } from '../../support/logical-cases.ts'
import { CACHED_INITDB_BIN } from '../../support/postgres-programs.ts'
import { warningsOf } from '../../support/warnings.ts'

let cluster: Cluster
let repository: Repository
let root: string
beforeAll(async () => {
  cluster = await createCluster()
  repository = await openRepository()
  root = await mkdtemp(join(tmpdir(), 'holdfast-import-'))
  await chmod(root, 0o755)
  await cluster.query('create database nexus')
  await cluster.query('create database other')
  await cluster.query('create schema event_core; create table event_core.event_log as select 1 as global_seq', 'other')
  await fillEventStore(cluster, 'nexus', 20)
})
afterAll(async () => {
  await cluster?.destroy()
  for (const dir of [repository?.dir, root]) if (dir) await rm(dir, { recursive: true, force: true })
})

const driver = () =>
  openLogicalSource(eventsConfig({ binDir: CACHED_INITDB_BIN, scratchDir: root }), cluster.connection('nexus'))
const source = () => createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
async function dump(folder: string, name: string, args: string[], database = 'nexus'): Promise<void> {
  await mkdir(join(root, folder), { recursive: true })
  const env = pgEnvironment(cluster.connection(database))
  await run({ program: join(POSTGRES_BIN, 'pg_dump'), args: [`--file=${join(root, folder, name)}`, ...args], env })
}

describe('importing an event store dump', () => {
  it.each([
    ['mnx-full-20250118-214530.dump', ['-Fc', '--compress=9'], 'database'],
    ['mnx-full-20250118-214530.sql.gz', ['--compress=9'], 'plain'],
  ])('imports %s as a recovery point whose verification runs the event store checks', async (name, args, part) => {
    await dump(name, name, args)
    const [manifest, ...others] = (await importWithDriver(driver(), repository, [join(root, name)])) as [Manifest]
    expect(others).toEqual([])
    expect(manifest).toMatchObject({
      driver: 'postgres-logical',
      createdAt: '2025-01-18T21:45:30.000Z',
      artifacts: [{ part }],
    })
    expect(warningsOf(manifest)).toContainEqual(expect.stringContaining('only as a whole'))
    const dir = join(root, `copy of ${part}`)
    const { target } = await driver().restore(contextFor(), manifest, source(), { dir })
    try {
      const look = () => driver().verify(contextFor(), manifest, target, { depth: 'full', checks: [] })
      const verified = await look()
      expect(failures(verified)).toEqual([])
      expect(verified.map(({ name: asked, actual }) => [asked, actual])).toContainEqual([
        'event log (not compared: imported without statistics)',
        '20 events up to 20',
      ])
      await askSql(
        target.connection,
        `update event_core.projector_watermarks set last_processed_seq = 21 where projector_name = 'rel'`,
      )
      expect(failures(await look()).map(({ name: asked }) => asked)).toEqual(['watermarks'])
    } finally {
      await driver().destroy({ dir })
    }
  })

  it('restores the whole store in place, and rejects a target event or a single lens', async () => {
    await dump('live', 'mnx-full-20250119-214530.dump', ['-Fc'])
    const before = await eventStoreContents(cluster, 'nexus')
    const [manifest] = (await importWithDriver(driver(), repository, [join(root, 'live')])) as [Manifest]
    await cluster.query('truncate event_core.event_log cascade', 'nexus')
    const live = inPlaceOf(driver(), repository)
    const confirm = await live.fingerprint()
    const outOfRange = { code: 'TARGET_OUT_OF_RANGE', message: expect.stringContaining('it was imported') }
    await expect(live.check(manifest, confirm, { sequence: 5 })).rejects.toMatchObject(outOfRange)
    await expect(
      driver().restore(contextFor(), manifest, source(), { dir: join(root, 'never'), to: { sequence: 5 } }),
    ).rejects.toMatchObject(outOfRange)
    await expect(driver().pointInTime?.plan({ sequence: 5 }, [manifest])).rejects.toMatchObject({
      code: 'TARGET_OUT_OF_RANGE',
    })
    await expect(live.check(manifest, confirm, { parts: ['lens_rel'], mode: 'replace' })).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
    })
    await live.check(manifest, confirm)
    await live.stage(manifest)
    await live.commit(manifest, confirm)
    expect(await eventStoreContents(cluster, 'nexus')).toEqual(before)
  })

  it('skips dumps that do not contain the whole store, and reports the reason', async () => {
    await dump('parts', 'mnx-eventlog.sql.gz', ['--table=event_core.event_log', '--data-only', '--compress=9'])
    await dump('parts', 'mnx-lens-rel.sql.gz', ['--schema=lens_rel', '--compress=9'])
    await dump('parts', 'mnx-schema.sql', ['--schema-only'])
    await dump('parts', 'other.sql', [], 'other')
    const { backups, skipped } = await findIn(driver(), [join(root, 'parts')])
    expect(backups).toEqual([])
    expect(
      Object.fromEntries(skipped.map(({ from, reason }) => [from.slice(root.length + '/parts/'.length), reason])),
    ).toEqual({
      'mnx-eventlog.sql.gz': 'it has only rows, and no definitions',
      'mnx-lens-rel.sql.gz': expect.stringMatching(
        /not a dump of this source.* event_core\.event_log, event_core\.outbox, event_core\.projector_watermarks$/,
      ),
      'mnx-schema.sql': 'it has only definitions, and no rows',
      'other.sql': expect.stringMatching(/lacks event_core\.outbox, event_core\.projector_watermarks$/),
    })
  })
})
