/** Damages the repository of a running installation, repairs it from a replica in S3, and restores everything. */
import { glob, readFile, stat, utimes, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { type ContinuousInstallation, openContinuous, SOURCE, startBucket } from '../support/continuous.ts'
import { loadConfig } from '../../src/config/load.ts'
import { EXIT } from '../../src/core/errors.ts'
import { formatRepositoryLocation } from '../../src/repository/stores/registry.ts'

const LONG = { timeout: 900_000 }
const cleanup = createCleanup()
let site: ContinuousInstallation
let replica: Awaited<ReturnType<typeof startBucket>>
const sql = (text: string) => site.cluster.query(text, 'orders')

beforeAll(async () => {
  replica = await startBucket(cleanup, { isLocked: false })
  site = await openContinuous()
  cleanup.add(site.close)
  await sql('create table bulk as select n, md5(n::text) from generate_series(1, 50000) n')
  await site.install(({ repositories, sources }) => {
    repositories.dr = replica.settings
    for (const name of [SOURCE, 'all-databases']) sources[name].replicas = ['dr']
  })
}, LONG.timeout)
afterAll(() => cleanup.end())

/** Changes one bit of the largest matching file, and keeps its size and time, as a failing disk would. */
async function corrupt(pattern: string): Promise<void> {
  const { repositories } = await loadConfig(join(site.home, 'holdfast.yaml'))
  const root = Object.values(repositories).map(formatRepositoryLocation)[0]
  const files = await Array.fromAsync(glob(`${root}/holdfast/${pattern}`), async (path) => ({
    path,
    stats: await stat(path),
  }))
  const [file] = files.sort((a, b) => b.stats.size - a.stats.size)
  if (!file) throw new Error(`No file matches ${pattern}`)
  const bytes = await readFile(file.path)
  bytes.writeUInt8(bytes.readUInt8(bytes.length >> 1) ^ 1, bytes.length >> 1)
  await writeFile(file.path, bytes)
  await utimes(file.path, file.stats.atime, file.stats.mtime)
}

it('finds and repairs a full backup, a middle delta, a manifest and a WAL segment', LONG, async () => {
  const segments: unknown[] = []
  for (const id of [1, 2, 3]) {
    await sql(`insert into invoices values (${id})`)
    segments.push((await sql('select pg_walfile_name(pg_switch_wal()) as name'))[0]?.['name'])
    expect(await site.cli('backup', 'orders')).toMatchObject({ code: 0 })
  }
  await site.catchUp()
  expect(await site.cli('point', 'replicate', SOURCE)).toMatchObject({ code: 0 })
  const manifests = (await replica.listKeys('holdfast/v1/orders/')).filter((key) => key.endsWith('manifest.json'))
  const ids = manifests.map((key) => key.split('/')[3] ?? '')
  expect((await site.cli('repository', 'check')).stdout).toMatch(/hot: no damage found.*dr: no damage found/s)

  await corrupt(`v1/orders/${ids[0]}/data/**/*.age`)
  await corrupt(`v1/orders/${ids[1]}/manifest.json`)
  await corrupt(`v1/orders/${ids[2]}/data/**/*.delta*`)
  await corrupt(`wal/**/${segments[1]}/*.age`)
  const found = await site.cli('repository', 'check')
  expect(found).toMatchObject({ code: EXIT.integrity, stderr: expect.stringContaining('hot: 4 objects damaged') })
  expect(found.stderr).toContain(`It affects ${SOURCE}/`)
  expect((await site.cli('status')).stdout).toContain('holdfast repository check hot --repair --read none')

  const repair = await site.cli('repository', 'check', 'hot', '--repair', '--read', 'none')
  expect(repair).toMatchObject({ code: 0, stdout: expect.stringContaining('hot: no damage left') })
  expect(await site.cli('status')).toMatchObject({ code: 0 })
  for (const id of ids)
    expect(await site.cli('verify', 'orders', id, '--depth', 'full', '--repository', 'hot')).toMatchObject({ code: 0 })
  expect(await site.cli('repository', 'check', 'hot')).toMatchObject({ code: 0 })
  expect(await site.recover('--target', 'end-of-log')).toEqual([1, 2, 3])
})

it('repairs overwritten and hidden objects of a versioned bucket from the first repository', LONG, async () => {
  const keys = await replica.listKeys('holdfast/v1/orders/')
  const [overwritten = '', hidden = ''] = keys.filter((key) => key.endsWith('.age'))
  await replica.overwrite(overwritten)
  for (const key of [hidden, keys.findLast((key) => key.endsWith('manifest.json')) ?? '']) await replica.hide(key)
  const { stdout, stderr } = await site.cli('repository', 'check', 'dr', '--repair', '--json')
  expect(JSON.parse(stdout || stderr)).toMatchObject({ outcome: 'success', repositories: [{ repairedCount: 3 }] })
})
