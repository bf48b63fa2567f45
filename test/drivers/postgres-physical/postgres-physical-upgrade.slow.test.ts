/** Tests that backups taken before a major version upgrade with pg_upgrade remain usable. */
import { mkdir, realpath, rm, symlink } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { findProgram, lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { archiveCommand, writePgbackrestConfig } from '../../../scripts/toolbox/pgbackrest.ts'
import {
  type Cluster,
  createCluster,
  OS_USER,
  postgresBin,
  createPostgresDir,
  createAccessibleTempDir,
} from '../../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { run } from '../../../src/util/process/run.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import {
  openPhysicalSource,
  type PhysicalDriver,
  createPhysicalSource,
  dropTemplates,
  withRestoredInstance,
  type PhysicalSource,
  quiet,
  STANZA,
} from '../../support/physical.ts'

const path = process.env['PATH']
let programs: string
let source: PhysicalSource
let upgraded: Cluster
let driver: PhysicalDriver
let before: Manifest
let after: Manifest
let moment: string

/** Upgrades the cluster to PostgreSQL 17 with pg_upgrade, and upgrades the pgBackRest stanza. */
async function upgrade(old: Cluster): Promise<Cluster> {
  const dir = join(source.root, 'upgraded')
  const backrest = join(source.root, 'backrest-17', 'pgbackrest.conf')
  const settings = { archive_mode: 'on', archive_command: archiveCommand(backrest, STANZA) }
  const cluster = await createCluster({ version: 17, dir, start: false, settings, initdb: ['--wal-segsize=1'] })
  const pg = { path: cluster.dataDir, port: cluster.port, socketDir: cluster.socketDir }
  const repo = { type: 'posix', path: join(source.root, 'repo') } as const
  await writePgbackrestConfig({ dir: join(source.root, 'backrest-17'), stanza: STANZA, pg, repo })
  await old.stop()
  const folders = ['-b', old.binDir, '-B', cluster.binDir, '-d', old.dataDir, '-D', cluster.dataDir]
  const cwd = await createPostgresDir(join(source.root, 'upgrade'))
  await run({
    program: join(cluster.binDir, 'pg_upgrade'),
    args: [...folders, '-U', 'postgres', '--no-sync'],
    cwd,
    user: OS_USER,
  })
  const stanza = [`--config=${backrest}`, `--stanza=${STANZA}`, '--no-online', 'stanza-upgrade']
  await run({ program: findProgram('pgbackrest'), args: stanza, cwd: '/', user: OS_USER })
  await cluster.start()
  await dropTemplates(cluster)
  const config = { ...source.config, pgbackrestConfig: backrest, dataDir: cluster.dataDir }
  driver = openPhysicalSource(config, cluster.connection())
  return cluster
}

const withServerVersion = (manifest: Manifest, postgresql: string): Manifest => ({
  ...manifest,
  versions: { postgresql },
})

describe.skipIf(!lookUpProgram('postgres-17') || !lookUpProgram('pgbackrest-newest'))(
  'after an upgrade of PostgreSQL',
  { timeout: 240_000 },
  () => {
    beforeAll(async () => {
      programs = await createAccessibleTempDir('holdfast-upgrade-')
      await mkdir(join(programs, 'bin'))
      // The pgBackRest of Debian 12 does not support PostgreSQL 17. The link is resolved because the postgres user
      // cannot follow links in root's directory.
      await symlink(await realpath(findProgram('pgbackrest-newest')), join(programs, 'bin', 'pgbackrest'))
      process.env['PATH'] = [join(programs, 'bin'), postgresBin(17), path].join(':')
      source = await createPhysicalSource({ keepTemplates: true })
      await source.cluster.query(`create table orders (note text primary key); insert into orders values ('before')`)
      before = withServerVersion(await source.take('20260101_000000_full', 'full'), '15.1')
      // Backup timestamps have a resolution of one second.
      const taken = Date.parse(before.completedAt)
      await until(() => Date.now() > taken + 2000, {
        timeoutMs: 60_000,
        label: 'a moment that is surely after the backup',
      })
      await source.cluster.query(`insert into orders values ('kept')`)
      moment = new Date(Date.now() + 1).toISOString()
      await until(() => Date.now() > Date.parse(moment), { timeoutMs: 60_000, label: 'the moment to be over' })
      await source.cluster.query(`insert into orders values ('too late')`)
      await source.driver.pointInTime.switchWal()
      upgraded = await upgrade(source.cluster)
      after = withServerVersion(await source.take('20260102_000000_full', 'full', { driver }), '17.1')
    })
    afterAll(async () => {
      await upgraded?.destroy()
      await source?.destroy()
      process.env['PATH'] = path
      if (programs) await rm(programs, { recursive: true })
    })

    it('an earlier recovery point is verified with the programs of its own version', async () => {
      await withRestoredInstance(source, before, { driver }, async ({ target }, rows) => {
        expect(await rows('show server_version_num')).toEqual([{ server_version_num: expect.stringMatching(/^15/) }])
        const checks = await driver.verify(quiet(), before, target, { depth: 'full', checks: [] })
        expect(checks.filter(({ ok }) => !ok)).toEqual([])
        expect(checks.map(({ name }) => name)).toContain('table public.orders')
      })
    })

    it('point-in-time recovery to a time before the upgrade still works', async () => {
      const { windows } = await driver.pointInTime.window()
      expect(windows.map(({ from }) => from.label)).toEqual([before.reference?.label, after.reference?.label])
      const to = { time: moment }
      expect(await driver.pointInTime.plan(to, [before, after])).toMatchObject({ label: before.reference?.label })
      await withRestoredInstance(source, before, { driver, to }, async (_, rows) => {
        expect(await rows('select note from orders order by 1')).toEqual([{ note: 'before' }, { note: 'kept' }])
      })
      expect(await driver.pointInTime.plan({ endOfLog: true }, [before, after])).toMatchObject({
        label: after.reference?.label,
      })
    })

    it('the preflight check rejects restoring the old version in place of the new version', async () => {
      const service = { stop: ['true'], start: ['true'] }
      const config = { ...source.config, dataDir: upgraded.dataDir, service }
      const live = bindInPlace(openPhysicalSource(config, upgraded.connection()), source.artifacts, source.scratch())
      await expect(live.check(before, await live.fingerprint())).rejects.toMatchObject({
        code: 'VERSION_UNFIT',
        object: upgraded.dataDir,
      })
    })
  },
)
