/**
 * Tests the choice of a recovery point after the history of real servers has forked, through the command line and the
 * real workflows.
 */
import { appendFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import type { SampleSource } from '../../scripts/sources/sample.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type Cluster, createCluster, formatPostgresSettings } from '../../scripts/toolbox/postgres.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import type { PointSummary } from '../../src/core/records/schemas.ts'
import { formatWarning } from '../../src/core/warnings.ts'
import { warningsOf } from '../support/warnings.ts'
import { queryColumn } from '../../src/postgres/connection/client.ts'
import { holdfast } from '../support/cli.ts'
import { copyCluster } from '../support/copy-cluster.ts'
import { createPhysicalSource, type PhysicalSource } from '../support/physical.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'
import { startAsChild } from '../support/workflows/child-run.ts'

let stack: SourceStack
let east: Cluster
let west: Cluster
let physical: PhysicalSource
let copy: Cluster
/** The port that the dump sources connect to. Only one of east and west runs at a time. */
let port: number
let copyPort: number

const cli = (...args: string[]) => holdfast(['--config', stack.configFile, ...args])
const backUp = (source: string, more = {}) => stack.run('backup', { source, ...more })
const toSample = (driver: string, config: object, env: Record<string, string>, close = async () => {}) =>
  ({ driver, config, env, close }) as unknown as SampleSource
const openDump = (name: string, getConnection: () => string) => async () =>
  toSample('postgres-logical', { connection: `\${env:${name}}` }, { [name]: getConnection() })

async function listMarks(source: string): Promise<Record<string, string>> {
  const { points } = JSON.parse((await cli('point', 'list', source, '--json')).stdout) as { points: PointSummary[] }
  return Object.fromEntries(points.map(({ id, fork }) => [id, fork?.state ?? 'current']))
}

async function promote(cluster: Cluster): Promise<void> {
  await cluster.start()
  await cluster.query('select pg_promote()')
}

async function restoreDefault(source: string) {
  const restored = await stack.run('restore', { source, recoveryPoint: 'latest', requestedBy: 'ana' })
  const notes = await queryColumn(restored.connection ?? '', 'select note from public.orders order by 1')
  await stack.run('discardInstance', { source, instance: restored.instance ?? '' })
  return { notes, warnings: restored.warnings?.map(formatWarning) }
}

beforeAll(async () => {
  port = await freePort()
  east = await createCluster({ port })
  await east.query(`create table orders as select 'shared' as note;
    create role reader login bypassrls in role pg_read_all_data, pg_read_all_settings;
    create role sender login bypassrls replication in role pg_read_all_data, pg_read_all_settings`)
  physical = await createPhysicalSource({ live: true, keepTemplates: true })
  await physical.cluster.query(`create table orders as select 'shared' as note`)
  const { stanza, pgbackrestConfig, dataDir, service } = physical.config
  const login = (user: string) => () => `host=127.0.0.1 port=${port} user=${user} dbname=postgres`
  copyPort = await freePort()
  stack = await openSourceStack(
    {
      shop: openDump('SHOP', login('reader')),
      ledger: openDump('LEDGER', login('sender')),
      dump: openDump('DUMP', () => physical.cluster.connection()),
      staging: openDump('STAGING', () => `host=127.0.0.1 port=${copyPort} user=postgres dbname=postgres`),
      cluster: async () =>
        toSample(
          'postgres-physical',
          { connection: '${env:CLUSTER}', host: 'here', stanza, pgbackrestConfig, dataDir, service },
          { CLUSTER: physical.cluster.connection() },
        ),
    },
    { sets: { all: { sources: ['shop'] } } },
  )
}, 300_000)

afterAll(async () => {
  await stack?.close()
  for (const cluster of [west, east, copy]) await cluster?.destroy()
  await physical?.destroy()
})

describe('dumps after a promotion', { timeout: 300_000 }, () => {
  let abandoned: string

  it('restores the new primary by default, although the old primary has a newer backup', async () => {
    const before = await backUp('ledger')
    west = await copyCluster(east, join(east.dir, 'west'), port)
    await east.query(`insert into orders values ('lost')`)
    const lost = await backUp('ledger')
    await east.stop()
    await promote(west)
    await west.query(
      `insert into orders values ('west'); create table filler as select generate_series(1, 1000); select pg_switch_wal()`,
    )
    await west.query('insert into filler values (0)')
    await cli('backup', '--set', 'all')
    const promoted = await backUp('ledger')
    await west.stop()
    await east.start()
    await cli('backup', '--set', 'all')
    const { id, warnings } = await backUp('shop')
    abandoned = id

    expect(await restoreDefault('shop')).toMatchObject({ notes: ['shared', 'west'] })
    expect(warnings).toContainEqual({ id: 'forked-history', message: expect.stringContaining('abandoned timeline 1') })
    // Only the ancestry, which this role reads through a WAL sender, shows that the older dump is after the fork.
    expect(await listMarks('ledger')).toEqual({
      [before.id]: 'current',
      [lost.id]: 'abandoned',
      [promoted.id]: 'current',
    })
  })

  it('shows the mark, and warns about a restore by ID', async () => {
    expect((await cli('point', 'list', 'shop')).stdout).toContain('abandoned timeline')
    expect((await cli('point', 'show', 'shop', abandoned)).stdout).toContain('is on the abandoned timeline 1')
    const offline = await cli('restore', 'shop', abandoned, '--offline', '--into', join(east.dir, 'offline'))
    expect(offline.stdout + offline.stderr).toContain('is on the abandoned timeline 1')
  })

  it('skips a recovery set that has an abandoned dump', async () => {
    const { stdout, stderr } = await cli('drill', 'run', '--scope', 'restore', '--from', 'newest', 'all')
    expect(stdout + stderr).toMatch(/The recovery set \S+ is newer, but was not used/)
  })

  it('warns if the old primary gets the same timeline number', async () => {
    await east.stop()
    await appendFile(join(east.dataDir, 'standby.signal'), '')
    await promote(east)
    expect(warningsOf(await backUp('ledger'))).toContainEqual(
      expect.stringContaining('may be outside the current history'),
    )
  })
})

describe('a physical source', { timeout: 300_000 }, () => {
  it('marks the backups and dumps after the target of a restore in place at once, but not those of a copy', async () => {
    const target = await backUp('cluster', { verify: 'restore' })
    await physical.cluster.query(`insert into orders values ('discarded')`)
    const [later, dump] = [await backUp('cluster'), await backUp('dump')]
    // The verification has started a restored instance.
    expect(await listMarks('cluster')).toEqual({ [target.id]: 'current', [later.id]: 'current' })

    // The copy has the same system identifier, and is ahead of the target on timeline 1.
    await physical.cluster.query('checkpoint')
    copy = await copyCluster(physical.cluster, join(physical.root, 'staging'), copyPort)
    await copy.start()
    const staging = await backUp('staging')

    const [system] = await queryColumn(
      physical.cluster.connection(),
      'select system_identifier::text from pg_control_system()',
    )
    // As a child, the restore takes no closing backup, which would show the new timeline by itself.
    const input = {
      source: 'cluster',
      recoveryPoint: target.id,
      inPlace: true,
      requestedBy: 'ana',
      safetyBackup: false,
    }
    const restore = await startAsChild(stack.client, 'restore', 'restore-cluster', {
      ...input,
      confirm: `here:${physical.cluster.dataDir}:${system}`,
    })
    expect(JSON.stringify(await restore.result())).toContain('timeline 2')
    expect(await restoreDefault('cluster')).toMatchObject({ notes: ['shared'] })
    expect(await listMarks('cluster')).toEqual({ [target.id]: 'current', [later.id]: 'abandoned' })
    expect(await listMarks('dump')).toEqual({ [dump.id]: 'abandoned' })
    expect(await listMarks('staging')).toEqual({ [staging.id]: 'current' })
    const next = await backUp('cluster', { kind: 'incremental' })
    expect(warningsOf(next)).toContainEqual(expect.stringContaining('a backup on an abandoned'))

    // The WAL across the fork is replayed from the last backup before it.
    expect(await cli('verify', 'cluster', next.id)).toMatchObject({ code: 0 })
    const { points } = JSON.parse((await cli('point', 'list', 'cluster', '--json')).stdout) as {
      points: PointSummary[]
    }
    const find = ({ id }: { id: string }) => points.find((point) => point.id === id)
    expect(find(next)?.walReplay).toMatchObject({ ok: true })
    expect(Date.parse(find(next)?.walReplay?.since ?? '')).toBeLessThan(Date.parse(find(later)?.completedAt ?? ''))
  })

  it('marks a backup of the old primary while the new primary has only archived WAL', async () => {
    await copy?.destroy()
    copy = await copyCluster(physical.cluster, join(physical.root, 'promoted'), copyPort)
    const archiveCommand = `pgbackrest --config=${physical.configFile} --stanza=${physical.config.stanza} --pg1-path=${copy.dataDir} archive-push %p`
    await appendFile(
      join(copy.dataDir, 'postgresql.auto.conf'),
      formatPostgresSettings({ archive_command: archiveCommand }),
    )
    await promote(copy)
    await copy.query(`insert into orders values ('promoted')`)
    const [wal = ''] = await queryColumn(copy.connection(), 'select pg_walfile_name(pg_switch_wal())')
    await until(
      async () => (await queryColumn(copy.connection(), 'select last_archived_wal from pg_stat_archiver'))[0] === wal,
      {
        timeoutMs: 30_000,
        label: `${wal} to be archived`,
      },
    )
    const { id } = await backUp('cluster')
    expect((await listMarks('cluster'))[id]).toBe('abandoned')
  })
})
