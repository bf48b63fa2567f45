/** Backs up and restores a real server whose configuration is outside its data directory, as on Debian. */
import { appendFile, readFile, rename, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import { freePort } from '../../../scripts/toolbox/ports.ts'
import { createPostgresDir, OS_USER, postgresCommand } from '../../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { basebackupSource } from '../../../src/drivers/postgres-physical/config.ts'
import { loadConfig } from '../../../src/config/load.ts'
import { openWalArchive } from '../../../src/config/select-readable-replica.ts'
import { createUnpackSteps } from '../../../src/restore/offline/destinations.ts'
import { run } from '../../../src/util/process/run.ts'
import { contextFor, nextRequest, takePoint } from '../../conformance/driver.ts'
import { type BasebackupSource, createBasebackupSource } from '../../support/basebackup.ts'
import { openPhysicalSource } from '../../support/physical.ts'

let source: BasebackupSource
let etc: string

const pgCtl = (...args: string[]) => run(postgresCommand('pg_ctl', ['-w', ...args]))

/** Follows the printed steps of an offline restore, starts the copy, and returns what it answers. */
async function restoreOffline(manifest: Manifest) {
  const into = join(source.root, manifest.id)
  const point = { manifest, artifacts: source.artifacts, settings: {}, context: contextFor() }
  const { next = [], warnings = [] } = await createUnpackSteps({ into }).stage(point)
  if (OS_USER) await run({ program: 'chown', args: ['-R', OS_USER, into] })
  const env = { PATH: `${source.cluster.binDir}:${process.env['PATH']}` }
  await run({ program: 'sh', args: ['-ec', next.join('\n')], env, user: OS_USER, cwd: '/' })

  const [dataDir, port, socket] = [join(into, 'cluster'), String(await freePort()), source.cluster.socketDir]
  await pgCtl('-D', dataDir, '-l', join(into, 'log'), '-o', `-p ${port} -k ${socket} -c archive_mode=off`, 'start')
  onTestFinished(async () => void (await pgCtl('-D', dataDir, '-m', 'immediate', 'stop')))
  const sql = `select count(*), current_setting('data_directory') = '${dataDir}' from orders`
  const { stdout } = await run(postgresCommand('psql', ['-XAt', '-h', socket, '-p', port, '-U', 'postgres', '-c', sql]))
  return { into, next, warnings, answer: stdout.trim() }
}

async function takeAs(role: string): Promise<Manifest> {
  const { cluster, root, repository } = source
  const settings = { driver: 'postgres-physical', engine: 'basebackup', connection: 'unused', repository: 'hot' }
  const config = basebackupSource.parse({
    ...settings,
    wal: { archive: 'shop' },
    binDir: cluster.binDir,
    startFast: true,
  })
  const configuration = await loadConfig(join(root, 'etc/holdfast.yaml'))
  const driver = openPhysicalSource(config, `${cluster.connection()} user=${role}`, (name) =>
    openWalArchive(configuration, name),
  )
  return takePoint(driver, repository, { ...nextRequest(), kind: 'full' })
}

beforeAll(async () => {
  source = await createBasebackupSource()
  const { cluster } = source
  await cluster.query(`create table orders as select generate_series(1, 10) id;
    create role backup login replication in role pg_read_all_data, pg_read_all_settings;
    create role blind login replication in role pg_read_all_data;
    grant execute on function pg_switch_wal() to backup, blind`)
  // A copy with a prepared transaction needs the source's max_prepared_transactions.
  await cluster.query(`begin; select pg_current_xact_id(); prepare transaction 'pending'`)
  await cluster.stop()

  etc = await createPostgresDir(join(source.root, 'postgresql'), 0o755)
  await createPostgresDir(join(etc, 'conf.d'), 0o755)
  for (const name of ['postgresql.conf', 'pg_hba.conf', 'pg_ident.conf'])
    await rename(join(cluster.dataDir, name), join(etc, name))
  await appendFile(join(etc, 'postgresql.conf'), `data_directory = '${cluster.dataDir}'\ninclude_dir = 'conf.d'\n`)
  await writeFile(join(etc, 'conf.d/10 tuning.conf'), "work_mem = '7MB'\n")
  await pgCtl('-D', etc, '-l', join(etc, 'log'), 'start')
})
afterAll(() => source?.destroy())

it('stores the files, and starts no copy with them', async () => {
  const manifest = await source.take('full')
  expect(manifest.omissions).toEqual([])
  const { into, next, warnings, answer } = await restoreOffline(manifest)
  expect([answer, warnings]).toEqual(['10|t', []])
  expect(next.join('\n')).toContain('never start a copy with these files')
  for (const [stored, name = stored] of [
    ['postgresql.conf'],
    ['pg_hba.conf'],
    ['conf.d/10_tuning.conf', 'conf.d/10 tuning.conf'],
  ] as [string, string?][])
    expect(await readFile(join(into, 'configuration', stored), 'utf8')).toBe(await readFile(join(etc, name), 'utf8'))
})

it.each([
  ['backup', () => join(etc, 'pg_hba.conf')],
  ['blind', () => 'pg_hba.conf'],
])('records an omission for the role %s, which each restore repeats', async (role, getName) => {
  const manifest = await takeAs(role)
  expect(manifest.omissions).toMatchObject([{ id: 'configuration', names: expect.arrayContaining([getName()]) }])
  const { warnings, answer } = await restoreOffline(manifest)
  expect(answer).toBe('10|t')
  expect(warnings).toContainEqual(
    expect.objectContaining({ id: 'settings', message: expect.stringContaining(getName()) }),
  )
  const { notes } = await source.driver.restore(contextFor(), manifest, source.artifacts, { dir: source.scratch() })
  expect(notes?.join()).toContain(getName())
})

it('stores the files after the grants that the omission names', async () => {
  const { next = '' } = (await takeAs('blind')).omissions?.[0] ?? {}
  await source.cluster.query(next.slice(next.indexOf('grant ')))
  expect((await takeAs('blind')).omissions).toEqual([])
})

it("does not let a postgresql.conf in the backup point a copy at the source's data directory", async () => {
  await run(postgresCommand('cp', [join(etc, 'postgresql.conf'), source.cluster.dataDir], {}, '/bin'))
  await createPostgresDir(join(source.cluster.dataDir, 'conf.d'))
  expect((await restoreOffline(await source.take('full'))).answer).toBe('10|t')
})
