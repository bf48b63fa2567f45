/** Sources with a repository in each of two regions: real workers, PostgreSQL, pgBackRest and folder repositories. */
import { appendFile, mkdir, mkdtemp, readFile, rename, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import { fetchTargetFingerprint } from '../../scripts/sources/restore-scenario.ts'
import type { SampleSource } from '../../scripts/sources/sample.ts'
import { archiveCommand, createStanza, writePgbackrestConfig } from '../../scripts/toolbox/pgbackrest.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type Cluster, createCluster, formatPostgresSettings, postgresCommand } from '../../scripts/toolbox/postgres.ts'
import type { BackupResult } from '../../src/contract/results.ts'
import { openStanza } from '../../src/drivers/postgres-physical/pgbackrest/stanza.ts'
import { queryValue } from '../../src/postgres/connection/client.ts'
import { run } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { SETS_PREFIX } from '../../src/repository/catalog/layout.ts'
import { createRetentionActivities } from '../../activities/retention/prune-and-hold-points.ts'
import { loadConfig } from '../../src/config/load.ts'
import { getSourceConfig } from '../../src/config/lookup.ts'
import { createServices } from '../../workers/services.ts'
import { inActivity } from '../support/activity.ts'
import { answer, holdfast } from '../support/cli.ts'
import { copyCluster } from '../support/copy-cluster.ts'
import { callService, pgService } from '../support/pg-service.ts'
import { dropTemplates } from '../support/physical.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'
import { startAsChild } from '../support/workflows/child-run.ts'
import { warningsOf } from '../support/warnings.ts'

let stack: SourceStack
let cluster: Cluster
let root: string
let dr: string
const configs = { east: '', west: '' }

/**
 * Skips east while it is lost, as `holdfast pgbackrest archive-push` does, but never catches up. The gap therefore
 * stays.
 */
const pushToBoth = () => `${archiveCommand(configs.east, 'shop')}; ${archiveCommand(configs.west, 'shop')}`

beforeAll(async () => {
  dr = await mkdtemp(join(tmpdir(), 'hf-dr-'))
  const shop = async (dir: string) => {
    root = dir
    const port = await freePort()
    await mkdir(join(dir, 'pg'))
    const pg = { path: join(dir, 'pg', 'data'), port, socketDir: join(dir, 'pg', 'socket') }
    for (const site of ['east', 'west'] as const) {
      const repo = { type: 'posix', path: join(dir, `${site}-repo`) } as const
      configs[site] = await writePgbackrestConfig({ dir: join(dir, site), stanza: 'shop', pg, repo })
    }
    const settings = { archive_mode: 'on', archive_command: pushToBoth(), archive_timeout: '60', autovacuum: 'off' }
    cluster = await createCluster({ dir: join(dir, 'pg'), port, settings, initdb: ['--wal-segsize=1'] })
    for (const file of Object.values(configs)) await createStanza(file, 'shop')
    await dropTemplates(cluster)
    await cluster.query('create table orders (name text)')
    const service = pgService(pg.path)
    const config = {
      connection: cluster.connection(),
      host: 'here',
      dataDir: pg.path,
      service,
      stanza: 'shop',
      pgbackrestConfig: configs.east,
      replicas: [{ to: 'dr', pgbackrestConfig: configs.west }],
    }
    return {
      driver: 'postgres-physical',
      config,
      close: () => callService(service.stop).then(() => cluster.destroy()),
    } as unknown as SampleSource
  }
  const uploads = async (dir: string) => {
    await writeFile(join(dir, 'invoice.txt'), 'paid')
    const config = { root: dir, replicas: ['dr'], retention: { keepLast: 5, repositories: { dr: { keepLast: 1 } } } }
    return { driver: 'files', config, close: async () => {} } as unknown as SampleSource
  }
  stack = await openSourceStack(
    { shop, uploads },
    { repositories: { dr: { type: 'folder', path: dr } }, sets: { all: { sources: ['shop'] } } },
  )
})
afterAll(async () => {
  await stack?.close()
  await rm(dr, { recursive: true, force: true })
})

const cli = (...args: string[]) => ['--config', stack.configFile, ...args]
const backUp = (input: object) =>
  stack.run('backup', { source: 'shop', ...input }) as Promise<BackupResult & { outcome: string }>
const listBackups = async (site: keyof typeof configs) =>
  (await openStanza({ pgbackrestConfig: configs[site], stanza: 'shop' }).info()).backups
const listIds = async (site: keyof typeof configs) => (await listBackups(site)).map(({ pointId }) => pointId)
const NAMES = `select string_agg(name, ',' order by name) from public.orders`

/** Runs `action` while the pgBackRest repository of east is missing. Its Holdfast repository stays readable. */
const withoutEast = <T>(action: () => Promise<T>) => withoutFolder(join(root, 'east-repo'), action)

async function withoutFolder<T>(path: string, action: () => Promise<T>): Promise<T> {
  await rename(path, `${path}-lost`)
  return action().finally(() => rename(`${path}-lost`, path))
}

/** Archives the current segment, and waits until west has it. */
async function archiveWal(): Promise<void> {
  const wal = await queryValue(cluster.connection(), 'select pg_walfile_name(pg_switch_wal())')
  await until(() => openStanza({ pgbackrestConfig: configs.west, stanza: 'shop' }).hasWal(wal), {
    timeoutMs: 120_000,
    label: wal,
  })
}

async function readAndDiscard({
  connection = '',
  instance,
}: {
  connection?: string
  instance?: string
}): Promise<string> {
  return queryValue(connection, NAMES).finally(() =>
    stack.run('discardInstance', { source: 'shop', instance: instance ?? '' }),
  )
}

it('takes and verifies a backup in each repository, and shows both as healthy', async () => {
  await backUp({ repository: 'hot' })
  const { storedIn, verification, warnings } = await backUp({ kind: 'incremental', verify: 'restore' })
  expect(storedIn.map(({ repository }) => repository)).toEqual(['hot', 'dr'])
  expect(verification?.ok).toBe(true)
  expect(warnings).toMatchObject([
    { message: expect.stringContaining('a full backup was taken instead of incremental') },
  ])
  expect((await listBackups('east')).at(-1)).toMatchObject({ pointId: storedIn[0]?.id, type: 'incremental' })
  expect(await listBackups('west')).toMatchObject([{ pointId: storedIn[1]?.id, type: 'full' }])
  const { points } = await answer<{ points: object[] }>(cli('point', 'list', 'shop'))
  for (const { repository, id } of storedIn)
    expect(points).toContainEqual(expect.objectContaining({ id, repositories: [repository], verified: true }))
  const { sources } = JSON.parse((await holdfast(cli('--json', 'status', '--repo-only'))).stdout)
  expect(sources[0]).toMatchObject({ source: 'shop', points: 2, replicas: [{ repository: 'dr', points: 1 }] })
  expect(sources[0]).not.toHaveProperty('notInPrimary')
})

it('backs up to west and restores from it while east is lost, and deletes that backup only in west', async () => {
  const eastBefore = await listIds('east')
  await cluster.query(`insert into orders values ('a')`)
  const { id } = await withoutEast(async () => {
    const run = await startAsChild(stack.client, 'backup', 'after-failover', { source: 'shop', kind: 'post_failover' })
    const result: BackupResult = await run.result()
    expect(result).toMatchObject({
      outcome: 'degraded',
      repository: 'dr',
      storedIn: [{ repository: 'dr', id: result.id }],
    })
    expect(warningsOf(result)).toEqual([expect.stringMatching(/^The repository hot did not receive this backup: /)])
    const restored = await stack.run('restore', { source: 'shop', recoveryPoint: 'latest', requestedBy: 'ana' })
    expect(restored).toMatchObject({ id: result.id, repository: 'dr' })
    expect(await readAndDiscard(restored)).toBe('a')
    return result
  })
  await stack.run('holdRecoveryPoint', { source: 'shop', recoveryPoint: id, requestedBy: 'ana', reason: 'audit' })
  const deletion = { source: 'shop', recoveryPoint: id, confirm: id, requestedBy: 'ana' }
  await expect(stack.run('deleteRecoveryPoint', deletion)).rejects.toThrow()
  await stack.run('holdRecoveryPoint', {
    source: 'shop',
    recoveryPoint: id,
    held: false,
    requestedBy: 'ana',
    reason: 'done',
  })
  expect(await stack.run('deleteRecoveryPoint', deletion)).toMatchObject({ repository: 'dr' })
  expect(await listIds('west')).not.toContain(id)
  expect(await listIds('east')).toEqual(eastBefore)
})

it('recovers to the end of the WAL from west if the WAL in east ends earlier', async () => {
  await withoutEast(async () => {
    await cluster.query(`insert into orders values ('b')`)
    await archiveWal()
  })
  const recovered = await stack.run('pointInTimeRecovery', {
    source: 'shop',
    target: { endOfLog: true },
    switchWal: false,
  })
  expect(recovered).toMatchObject({ repository: 'dr' })
  expect(await readAndDiscard(recovered)).toBe('a,b')
})

it('recovers a table from west if the WAL in east has a gap before the target', async () => {
  const time = await queryValue(cluster.connection(), 'select to_json(clock_timestamp())')
  await cluster.query('create table later ()')
  await archiveWal()
  const recovered = await stack.run('pointInTimeRecovery', {
    source: 'shop',
    target: { time },
    tables: ['public.orders'],
  })
  expect(recovered).toMatchObject({ repository: 'dr', tables: [{ rows: 2 }] })
  expect(await readAndDiscard(recovered)).toBe('a,b')
})

it('recovers to a time after a timeline switch from west alone, without Temporal', async () => {
  const time = await withoutEast(async () => {
    await cluster.stop()
    await writeFile(join(cluster.dataDir, 'standby.signal'), '')
    await cluster.start()
    await cluster.query('select pg_promote()')
    await cluster.query(`insert into orders values ('c')`)
    const now = await queryValue(cluster.connection(), 'select to_json(clock_timestamp())')
    await cluster.query(`insert into orders values ('mistake')`)
    await archiveWal()
    return now
  })
  const into = join(root, 'offline')
  const restore = cli('--json', 'restore', 'shop', '--offline', '--repository', 'dr', '--into', into, '--time', time)
  const said = await withoutEast(() => withoutFolder(join(root, '..', 'hot'), () => holdfast(restore)))
  expect(said.stderr).toBe('')
  const [start = '', connect = ''] = (JSON.parse(said.stdout).next as string[]).filter((line) => !line.startsWith('#'))
  const query = async (sql: string) =>
    (await run({ program: 'bash', args: ['-c', `${connect} -Atc "${sql}"`], cwd: '/' })).stdout.trim()
  try {
    await run({ program: 'bash', args: ['-c', start], cwd: '/' })
    await until(async () => (await query('select pg_is_in_recovery()')) === 'f', {
      timeoutMs: 120_000,
      label: 'the end of the recovery',
    })
    expect(await query(NAMES)).toBe('a,b,c')
  } finally {
    await run(postgresCommand('pg_ctl', ['-D', join(into, 'data'), '-m', 'immediate', '-w', 'stop']), {
      accept: [0, 1],
    })
  }
})

it('records the backups of both repositories in a recovery set, and stores that record in both', async () => {
  const { id, members } = await stack.run('backupSet', { set: 'all' })
  const [west] = (await listIds('west')).slice(-1)
  expect(members).toMatchObject([{ id: (await listIds('east')).at(-1) }])
  expect(await readFile(join(dr, `${SETS_PREFIX}${id}.json`), 'utf8')).toMatch(
    new RegExp(`"alternatives":\\s*\\[\\s*"${west}"`),
  )
})

it('backs up files to the replica while the own repository is missing, protects those backups, and copies them back later', async () => {
  const source = 'uploads'
  const locate = async () =>
    (await answer<{ points: { id: string; repositories: string[] }[] }>(cli('point', 'list', source))).points
  await backUp({ source })
  const [first, second] = await withoutFolder(join(root, '..', 'hot'), async () => [
    await backUp({ source }),
    await backUp({ source }),
  ])
  expect(second).toMatchObject({
    outcome: 'degraded',
    repository: 'dr',
    storedIn: [{ repository: 'dr', id: second?.id }],
  })
  expect(await stack.run('verifyRestore', { source, depth: 'read' })).toMatchObject({
    ok: true,
    id: second?.id,
    repository: 'dr',
  })

  await stack.run('retention', { source, repository: 'dr' })
  expect(await locate()).toContainEqual(expect.objectContaining({ id: first?.id, repositories: ['dr'] }))
  await stack.run('replicate', { source })
  expect(await locate()).toEqual(
    expect.arrayContaining([
      expect.objectContaining({ id: first?.id, repositories: ['hot'] }),
      expect.objectContaining({ id: second?.id, repositories: ['hot', 'dr'] }),
    ]),
  )
})

it('doctor checks each pgBackRest repository, and reports a repo2 that gets no backup', async () => {
  const original = await readFile(configs.west, 'utf8')
  await writeFile(configs.west, original.replace('[global]\n', `[global]\nrepo2-path=${join(root, 'east-repo')}\n`))
  const { stdout } = await holdfast(cli('doctor', '--all', '--only', 'sources')).finally(() =>
    writeFile(configs.west, original),
  )
  expect(stdout).toMatch(/shop in dr.*stanza/)
  expect(stdout).toMatch(/repo2 in .*west.* receives WAL but never a backup[\s\S]*docs\/two-regions\.md/)
})

it('restores in place from west while both repositories of east are lost, after a safety backup to west', async () => {
  const before = await queryValue(cluster.connection(), NAMES)
  const [recoveryPoint = ''] = (await listIds('west')).slice(-1)
  await cluster.query('delete from orders')
  const input = { source: 'shop', recoveryPoint, inPlace: true, requestedBy: 'ana' } as const
  const restore = async () =>
    stack.run('restore', { ...input, confirm: await fetchTargetFingerprint(stack.run, input) })
  const report = await withoutEast(() => withoutFolder(join(root, '..', 'hot'), restore))
  // The closing backup follows the safety backup.
  expect(report).toMatchObject({ repository: 'dr', safetyBackup: (await listIds('west')).at(-2) })
  expect(await queryValue(cluster.connection(), NAMES)).toBe(before)
})

it('does not restore the old primary by default if it was cut off from a new primary that has no backup yet', async () => {
  await backUp({})
  const promoted = await copyCluster(cluster, join(root, 'promoted'), await freePort())
  onTestFinished(() => promoted.destroy())
  const toWest = `pgbackrest --config=${configs.west} --stanza=shop --pg1-path=${promoted.dataDir} archive-push %p`
  await appendFile(join(promoted.dataDir, 'postgresql.auto.conf'), formatPostgresSettings({ archive_command: toWest }))
  await cluster.query(`alter system set archive_command = '${archiveCommand(configs.east, 'shop')}'`)
  await cluster.query('select pg_reload_conf()')
  await promoted.start()
  await promoted.query('select pg_promote()')
  await promoted.query(`insert into orders values ('west')`)
  const wal = await queryValue(promoted.connection(), 'select pg_walfile_name(pg_switch_wal())')
  await until(() => openStanza({ pgbackrestConfig: configs.west, stanza: 'shop' }).hasWal(wal), {
    timeoutMs: 120_000,
    label: wal,
  })

  await cluster.query(`insert into orders values ('discarded')`)
  const abandoned = await backUp({ repository: 'hot' })
  const restored = await stack.run('restore', { source: 'shop', recoveryPoint: 'latest', requestedBy: 'ana' })
  expect(await readAndDiscard(restored)).not.toContain('discarded')
  expect(restored.id).not.toBe(abandoned.id)
  expect(warningsOf(restored)).toContainEqual(expect.stringContaining(`${abandoned.id} is newer, but was not used`))

  const offline = await answer<{ id: string }>(
    cli('restore', 'shop', '--offline', '--into', join(root, 'after-cut')),
    3,
  )
  expect(offline).toMatchObject({
    id: (await listIds('west')).at(-1),
    warnings: [{ message: expect.stringContaining(abandoned.id) }],
  })
  const { points } = await answer<{ points: { id: string }[] }>(cli('point', 'list', 'shop'))
  expect(points.find(({ id }) => id === abandoned.id)).toMatchObject({ fork: { state: 'abandoned' } })
  expect(await answer(cli('point', 'show', 'shop', abandoned.id))).toMatchObject({ fork: { state: 'abandoned' } })
  expect(await answer(cli('point', 'show', 'shop', 'latest'))).toMatchObject({ manifest: { id: offline.id } })
  const inEast = await answer(cli('point', 'show', 'shop', 'latest', '--repository', 'hot'))
  expect(inEast).toMatchObject({ manifest: { id: restored.id } })
  expect(JSON.parse((await holdfast(cli('--json', 'status'))).stdout).sources[0]).toMatchObject({ newest: restored.id })

  // The abandoned backup must not displace the last one of the current history.
  const config = await loadConfig(stack.configFile)
  getSourceConfig(config, 'shop').retention.keepLast = 1
  const services = createServices(config, stack.client)
  const plan = await inActivity(() =>
    createRetentionActivities(services).planRetention({ source: 'shop', dryRun: true }),
  )
  await services.close()
  expect(JSON.stringify(plan.keep.find(({ id }) => id === restored.id))).toContain('in its history')
})
