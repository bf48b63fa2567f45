/**
 * Tests that a restored instance is not affected by settings of the database owner or by the backed-up configuration.
 */
import { readdir, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { postgresCommand, createPostgresDir, formatPostgresSettings } from '../../../scripts/toolbox/postgres.ts'
import { restoreCluster } from '../../../src/restore/offline/pgbackrest-cluster.ts'
import { run } from '../../../src/util/process/run.ts'
import { lockOut, setTraps, readTriggeredTraps } from '../../support/traps.ts'
import {
  openPhysicalSource,
  createPhysicalSource,
  withRestoredInstance,
  type PhysicalSource,
  quiet,
} from '../../support/physical.ts'

let source: PhysicalSource
beforeAll(async () => {
  source = await createPhysicalSource()
})
afterAll(() => source?.destroy())

const failures = (checks: { ok: boolean; name: string }[]) => checks.filter(({ ok }) => !ok).map(({ name }) => name)

test('backup and verification read table contents without running functions of the database owner', async () => {
  await source.cluster.query('create database trapped template postgres strategy file_copy')
  await setTraps(source.cluster, 'trapped')
  await lockOut(source.cluster, 'trapped')
  const driver = openPhysicalSource(source.config, source.cluster.connection('trapped'))
  const manifest = await source.take('trapped', 'incremental', { driver })
  expect(manifest.content?.tables).toMatchObject({ 'public.trapped': { rows: 2 } })
  await withRestoredInstance(source, manifest, { driver }, async ({ target }) => {
    const checks = [{ name: 'own', sql: 'select exists (select from public.trapped)' }]
    expect(failures(await driver.verify(quiet(), manifest, target, { depth: 'full', checks }))).toEqual([])
    expect(await readTriggeredTraps(join(target.dir, 'data.log'))).toEqual([])
  })
  expect(await readTriggeredTraps(source.cluster.logFile)).toEqual([])
  await source.cluster.query('drop database trapped with (force)')
})

test('a cluster from restore --offline ignores data_directory and log_directory in the backed-up configuration', async () => {
  const outside = await createPostgresDir(join(source.root, 'logs'))
  const settings = { data_directory: source.cluster.dataDir, logging_collector: 'on', log_directory: outside }
  const file = join(source.cluster.dataDir, 'postgresql.conf')
  const text = await readFile(file, 'utf8')
  await writeFile(file, `${text}${formatPostgresSettings(settings)}`)
  const configured = await source.take('configured', 'incremental').finally(() => writeFile(file, text))
  const into = await createPostgresDir(join(source.root, 'laid-out'))
  const { next } = await restoreCluster(
    { manifest: configured, artifacts: source.artifacts, settings: {} },
    { into, ...quiet() },
  )
  const [start = '', connect = ''] = next.filter((line) => !line.startsWith('#'))
  try {
    await run({ program: 'bash', args: ['-c', start], cwd: '/' }, { timeoutMs: 120_000 })
    const { stdout } = await run({ program: 'bash', args: ['-c', `${connect} -At -c 'show data_directory'`], cwd: '/' })
    expect(stdout.trim()).toBe(join(into, 'data'))
    expect(await readdir(outside)).toEqual([])
  } finally {
    await run(postgresCommand('pg_ctl', ['-D', join(into, 'data'), '-m', 'immediate', '-w', 'stop']), {
      accept: [0, 1],
    })
  }
})
