/** What the owner of a database and the configuration that came with it have set decides nothing in a copy. */
/** Physical points of a real cluster, through real pgBackRest: taken, proved, replayed to a moment and no further. */
import { readdir, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { postgresCommand, createPostgresDir, formatPostgresSettings } from '../../scripts/toolbox/postgres.ts'
import { restoreCluster } from '../../src/cli/offline/physical.ts'
import { createPostgresPhysical } from '../../src/drivers/postgres-physical/driver.ts'
import { run } from '../../src/process/run.ts'
import { lockOut, setTraps, sprungIn } from '../support/traps.ts'
import { createPhysicalSource, inCopy, type PhysicalSource, quiet } from '../support/physical.ts'

let source: PhysicalSource
beforeAll(async () => {
  source = await createPhysicalSource()
})
afterAll(() => source?.destroy())

const failures = (assertions: { ok: boolean; name: string }[]) => assertions.filter(({ ok }) => !ok).map(({ name }) => name)

test('contents are read, on both sides, without running a function that the owner of the database put there', async () => {
  await source.cluster.query('create database trapped template postgres strategy file_copy')
  await setTraps(source.cluster, 'trapped')
  await lockOut(source.cluster, 'trapped')
  const driver = createPostgresPhysical(source.config, source.cluster.connection('trapped'))
  const manifest = await source.take('trapped', 'incremental', { driver })
  expect(manifest.content?.tables).toMatchObject({ 'public.trapped': { rows: 2 } })
  await inCopy(source, manifest, { driver }, async ({ target }) => {
    const assertions = [{ name: 'own', sql: 'select exists (select from public.trapped)' }]
    expect(failures(await driver.verify(quiet(), manifest, target, { depth: 'full', assertions }))).toEqual([])
    expect(await sprungIn(join(target.dir, 'data.log'))).toEqual([])
  })
  expect(await sprungIn(source.cluster.logFile)).toEqual([])
  await source.cluster.query('drop database trapped with (force)')
})

test('a cluster that restore --offline lays out works in its own folder, whatever the configuration that came with it says', async () => {
  const outside = await createPostgresDir(join(source.root, 'logs'))
  const settings = { data_directory: source.cluster.dataDir, logging_collector: 'on', log_directory: outside }
  const file = join(source.cluster.dataDir, 'postgresql.conf')
  const text = await readFile(file, 'utf8')
  await writeFile(file, `${text}${formatPostgresSettings(settings)}`)
  const configured = await source.take('configured', 'incremental').finally(() => writeFile(file, text))
  const into = await createPostgresDir(join(source.root, 'laid-out'))
  const { next } = await restoreCluster(configured, source.artifacts, { into, settings: {}, ...quiet() })
  const [start = '', connect = ''] = next.filter((line) => !line.startsWith('#'))
  try {
    await run({ program: 'bash', args: ['-c', start], cwd: '/' }, { timeoutMs: 120_000 })
    const { stdout } = await run({ program: 'bash', args: ['-c', `${connect} -At -c 'show data_directory'`], cwd: '/' })
    expect(stdout.trim()).toBe(join(into, 'data'))
    expect(await readdir(outside)).toEqual([])
  } finally {
    await run(postgresCommand('pg_ctl', ['-D', join(into, 'data'), '-m', 'immediate', '-w', 'stop']), { accept: [0, 1] })
  }
})
