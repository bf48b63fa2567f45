/**
 * Tests one WAL archive through the life of a source: a promotion, pg_upgrade, a new initdb, and a data directory that
 * is put back.
 */
import { copyFile, mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { parse, stringify } from 'yaml'
import type { SampleSource } from '../../scripts/sources/sample.ts'
import { lookUpProgram } from '../../scripts/toolbox/find.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import {
  type Cluster,
  createAccessibleTempDir,
  createCluster,
  createPostgresDir,
  OS_USER,
  postgresBin,
} from '../../scripts/toolbox/postgres.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { queryColumn } from '../../src/postgres/connection/client.ts'
import { run } from '../../src/util/process/run.ts'
import type { WalArchiveSummary } from '../../src/repository/wal/list.ts'
import type { Overview } from '../../src/monitoring/status/health.ts'
import { holdfast } from '../support/cli.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'
import { ARCHIVE, archiveCommand, giveToPostgres, switchWalAndAwaitArchive } from '../support/wal-shipping.ts'

const source = 'cluster'
const path = process.env['PATH']
let root: string
let port: number
let stack: SourceStack
let live: Cluster
const clusters: Cluster[] = []

const getConnection = () => `host=127.0.0.1 port=${port} user=postgres dbname=postgres`
const getArchiverConfig = () => join(root, 'etc', 'holdfast.yaml')
const backUp = () => stack.run('backup', { source, kind: 'full' })

/** Creates a stopped cluster. All clusters have the same port and the same `archive_command`. */
async function createArchivingCluster(version?: 17): Promise<Cluster> {
  const settings = { archive_mode: 'on', archive_command: archiveCommand(getArchiverConfig()), autovacuum: 'off' }
  const dir = join(root, `cluster-${clusters.length}`)
  const cluster = await createCluster({ version, dir, port, start: false, settings, initdb: ['--wal-segsize=1'] })
  clusters.push(cluster)
  return cluster
}

/**
 * Writes a configuration for the database's user, with its own copy of the signing key, and without a decryption key.
 */
async function writeArchiverConfig(): Promise<void> {
  const { repositories, encryption, signing, archives } = parse(await readFile(stack.configFile, 'utf8'))
  const privateKeyFile = join(root, 'etc', 'signing.pem')
  await copyFile(signing.privateKeyFile, privateKeyFile)
  const keys = { encryption: { recipients: encryption.recipients }, signing: { ...signing, privateKeyFile } }
  await writeFile(getArchiverConfig(), stringify({ repositories, archives, sources: {}, ...keys }))
  for (const folder of ['etc', 'wal']) await giveToPostgres(join(root, folder))
}

async function readStatus(configFile = stack.configFile) {
  const { stdout } = await holdfast(['--config', configFile, 'status', '--json'], { CLUSTER: getConnection() })
  const [status] = (JSON.parse(stdout) as Overview).sources
  return { ...status, codes: status?.reasons.map(({ code }) => code) }
}

async function readNotes({ connection = '', instance = '' }: { connection?: string; instance?: string }) {
  const notes = await queryColumn(connection, 'select note from public.orders order by 1')
  await stack.run('discardInstance', { source, instance })
  return notes
}
const restoreLatestPoint = async () =>
  readNotes(await stack.run('restore', { source, recoveryPoint: 'latest', requestedBy: 'ana' }))
const recoverTo = async (target: { time: string } | { endOfLog: true }) =>
  readNotes(await stack.run('pointInTimeRecovery', { source, target }))

/** Commits a row and archives it. Returns a time between that commit and the next one. */
async function insertAndArchive(note: string): Promise<string> {
  // Backups record whole seconds, so a target must be more than a second after the last backup.
  const earliest = Date.now() + 1000
  await until(() => Date.now() > earliest, { timeoutMs: 60_000, label: 'a moment that is surely after the backup' })
  await live.query(`insert into orders values ('${note}')`)
  const moment = new Date(Date.now() + 1).toISOString()
  await until(() => Date.now() > Date.parse(moment), { timeoutMs: 60_000, label: 'the moment to be over' })
  await stack.run('walSwitch', { source })
  return moment
}

describe.skipIf(!lookUpProgram('postgres-17'))('a WAL archive with several clusters', { timeout: 300_000 }, () => {
  let beforeUpgrade: string
  let afterUpgrade: string

  beforeAll(async () => {
    process.env['PATH'] = [postgresBin(17), path].join(':')
    root = await createAccessibleTempDir('holdfast-wal-clusters-')
    port = await freePort()
    for (const folder of ['etc', 'wal']) await mkdir(join(root, folder))
    const config = {
      engine: 'basebackup',
      connection: '${env:CLUSTER}',
      host: 'here',
      wal: { archive: ARCHIVE },
      startFast: true,
    }
    const sample = { driver: 'postgres-physical', config, env: { CLUSTER: getConnection() }, close: async () => {} }
    stack = await openSourceStack(
      { [source]: async () => sample as unknown as SampleSource },
      {
        repositories: { wal: { type: 'folder', path: join(root, 'wal') } },
        sections: { archives: { [ARCHIVE]: { repository: 'wal' } } },
      },
    )
    await writeArchiverConfig()

    // The first cluster is promoted, so that it has a higher timeline than the later clusters.
    live = await createArchivingCluster()
    // A standby starts only if its control file already has the limits of its configuration.
    await live.start()
    await live.stop()
    await writeFile(join(live.dataDir, 'standby.signal'), '')
    await live.start()
    await live.query('select pg_promote()')
    await live.query(`create table orders as select 'a' as note`)
  }, 300_000)

  afterAll(async () => {
    for (const cluster of clusters.toReversed()) await cluster.destroy()
    await stack?.close()
    process.env['PATH'] = path
    if (root) await rm(root, { recursive: true, force: true })
  })

  it('starts the window at a stored recovery point, and not at a base backup that was never stored', async () => {
    await live.basebackupTo(join(root, 'unstored'), ['-X', 'none'])
    await switchWalAndAwaitArchive(live)
    expect.soft((await readStatus()).window?.windows).toEqual([])
    const { id } = await backUp()
    beforeUpgrade = await insertAndArchive('b')
    expect((await readStatus()).window).toMatchObject({ windows: [{ timeline: 2, from: { label: id } }], gaps: [] })
  })

  it('reports that the cluster after pg_upgrade has no backup, and does not recover the old one as the latest state', async () => {
    const old = live
    live = await createArchivingCluster(17)
    await old.stop()
    const folders = ['-b', old.binDir, '-B', live.binDir, '-d', old.dataDir, '-D', live.dataDir]
    const cwd = await createPostgresDir(join(root, 'upgrade'))
    await run({
      program: join(live.binDir, 'pg_upgrade'),
      args: [...folders, '-U', 'postgres', '--no-sync'],
      cwd,
      user: OS_USER,
    })
    await live.start()
    await insertAndArchive('c')
    expect.soft((await readStatus()).codes).toContain('clusterWithoutBackup')
    const refusal = { type: 'TARGET_OUT_OF_RANGE', message: expect.stringContaining('has no backup') }
    await expect(recoverTo({ endOfLog: true })).rejects.toMatchObject({ cause: { cause: refusal } })
  })

  it('restores both sides of pg_upgrade', async () => {
    const { id } = await backUp()
    afterUpgrade = await insertAndArchive('d')
    expect(await restoreLatestPoint()).toEqual(['a', 'b', 'c'])
    expect(await recoverTo({ endOfLog: true })).toEqual(['a', 'b', 'c', 'd'])
    expect(await recoverTo({ time: beforeUpgrade })).toEqual(['a', 'b'])
    const { window, codes } = await readStatus()
    expect(window).toMatchObject({ windows: [{ timeline: 2 }, { timeline: 1, from: { label: id } }], gaps: [] })
    expect(codes).not.toContain('clusterWithoutBackup')
  })

  it('archives a new cluster that reuses segment names, and still restores the earlier one', async () => {
    await live.stop()
    live = await createArchivingCluster(17)
    await live.start()
    await live.query(`create table orders as select 'x' as note`)
    await backUp()
    await insertAndArchive('y')
    expect(await recoverTo({ endOfLog: true })).toEqual(['x', 'y'])
    expect(await recoverTo({ time: afterUpgrade })).toEqual(['a', 'b', 'c', 'd'])

    const { stdout } = await holdfast(['--config', stack.configFile, 'wal', 'list', ARCHIVE, '--json'], {
      CLUSTER: getConnection(),
    })
    const [, upgraded, created] = (JSON.parse(stdout) as WalArchiveSummary).timelines.slice(-3)
    expect(created?.first).toBe(upgraded?.first)
    expect(created?.systemId).not.toBe(upgraded?.systemId)
  })

  it('reports failing archiving after an older copy of the data directory was put back', async () => {
    const olderCopy = join(root, 'older-copy')
    await live.stop()
    await run({ program: 'cp', args: ['-a', live.dataDir, olderCopy] })
    await live.start()
    await insertAndArchive('lost')
    expect((await readStatus()).codes).not.toContain('archiverFailing')
    await live.stop()
    await rm(live.dataDir, { recursive: true })
    await run({ program: 'mv', args: [olderCopy, live.dataDir] })
    await live.start()
    await live.query(`insert into orders values ('z'); select pg_switch_wal()`)
    await expect
      .poll(() => live.query('select 1 from pg_stat_archiver where failed_count > 0'), { timeout: 60_000 })
      .toHaveLength(1)

    expect(await readStatus()).toMatchObject({ health: 'failing', codes: expect.arrayContaining(['archiverFailing']) })
    expect(await readFile(live.logFile, 'utf8')).toContain('an older copy of the data directory was put back')

    // The status connects directly to a source without a host.
    const withoutHost = join(root, 'without-host.yaml')
    await writeFile(withoutHost, (await readFile(stack.configFile, 'utf8')).replace(/^ +host: here\n/m, ''))
    expect((await readStatus(withoutHost)).codes).toContain('archiverFailing')
  })

  it('reports an archive_command that is not found, for which PostgreSQL counts no failure', async () => {
    await live.query(`alter system set archive_command = '/missing/holdfast wal push shop %p'`)
    await live.stop()
    await live.start()
    await live.query(`select pg_stat_reset_shared('archiver')`)
    const markers = join(live.dataDir, 'pg_wal', 'archive_status')
    await run({ program: 'find', args: [markers, '-name', '*.ready', '-exec', 'touch', '-d', '1 hour ago', '{}', '+'] })
    expect((await readStatus()).archiverFailure).toContain('has waited for more than')
  })
})
