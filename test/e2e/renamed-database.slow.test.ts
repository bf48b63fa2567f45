/** Tests `recover` after a database was renamed, and another one dropped, shortly before the loss. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { createCluster } from '../../scripts/toolbox/postgres.ts'
import { queryColumn } from '../../src/postgres/connection/client.ts'
import { holdfast } from '../support/cli.ts'
import { type ContinuousInstallation, openContinuous } from '../support/continuous.ts'

const cleanup = createCleanup()
let site: ContinuousInstallation
let recoveries = 0
/** The option that the first run offers for the last commit. */
let lastCommit: string[]

/** Runs `recover` against a new server, and returns its output and the rows of each database there. */
async function recover(...args: string[]) {
  const server = await createCluster()
  cleanup.add(() => server.destroy())
  const into = join(site.home, `recovered-${++recoveries}`)
  const options = ['--into', into, '--passphrase-file', join(site.home, 'phrase'), '--server', server.connection()]
  const { stdout, stderr } = await holdfast(['recover', join(site.home, 'kit.age'), ...options, ...args])
  const listIds = (database: string) =>
    queryColumn(server.connection(database), 'select id from public.invoices order by id').catch(() => undefined)
  return { text: stdout + stderr, listIds }
}

beforeAll(async () => {
  site = await openContinuous()
  cleanup.add(site.close)
  const { query } = site.cluster
  for (const database of ['crm', 'billing', 'archive']) await query(`create database ${database}`)
  for (const database of ['crm', 'billing', 'archive', 'postgres'])
    await query('create table invoices as select 1 as id', database)
  await site.install((config) => {
    config.sources['all-databases'].allDatabases = { exclude: ['old_billing'] }
  })
  await writeFile(join(site.home, 'phrase'), 'a long passphrase for the test\n')
  await site.cli('keys', 'export', join(site.home, 'kit.age'), '--passphrase-file', join(site.home, 'phrase'))

  // Discovery notices only the drop.
  await query('drop database archive with (force)')
  await site.cli('apply')
  await query('alter database crm rename to sales')
  await query('alter database billing rename to old_billing')
  for (const database of ['sales', 'old_billing']) await query('insert into invoices values (2)', database)
  await site.catchUp()
  await site.kill()
  await site.cluster.destroy()

  const { text } = await recover()
  lastCommit = /last one before its drop, add (--time \S+)/.exec(text)?.[1]?.split(' ') ?? [text]
}, 600_000)
afterAll(() => cleanup.end(), 180_000)

it('recover gives each database back once, and reports no loss', { timeout: 400_000 }, async () => {
  const { text, listIds } = await recover(...lastCommit)
  const restored = await Promise.all(['crm', 'sales', 'billing', 'archive', 'postgres'].map(listIds))
  expect.soft(restored, text).toEqual([undefined, [1, 2], [1, 2], [1], [1]])
  expect.soft(text).toMatch(/crm: skipped, because the database of crm was named sales at .*\n.*the source sales/)

  // No other source has its data.
  expect.soft(text).toMatch(/billing: restored.*\n.*was named old_billing at/)

  expect.soft(text).not.toContain('are missing')
  expect.soft(text).not.toContain('with all writes')
})
