/** Rehearses `recover` while the original server still answers. The tests build on each other. */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { parse, stringify } from 'yaml'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { type Cluster, createCluster } from '../../scripts/toolbox/postgres.ts'
import { parseConnection } from '../../src/postgres/connection/conninfo.ts'
import { resolveSecret } from '../../src/util/settings/secrets.ts'
import { holdfast } from '../support/cli.ts'
import { type ContinuousInstallation, openContinuous, SOURCE } from '../support/continuous.ts'

const cleanup = createCleanup()
let site: ContinuousInstallation
let server: Cluster

const at = (path: string) => join(site.home, path)
const readConfig = async (folder: string) => parse(await readFile(at(`${folder}/holdfast.yaml`), 'utf8'))
const readPort = async (connection: string) => Number(parseConnection(await resolveSecret(connection))['port'])

async function run(...args: string[]) {
  const { code, stdout, stderr } = await holdfast(args)
  return { code, text: stdout + stderr }
}

const recover = (folder: string, ...args: string[]) =>
  run('recover', at('kit.age'), '--into', at(folder), '--passphrase-file', at('phrase'), ...args)

beforeAll(async () => {
  site = await openContinuous()
  cleanup.add(site.close)
  server = await createCluster()
  cleanup.add(() => server.destroy())
  await writeFile(at('connection'), `postgres://backup@127.0.0.1:${site.cluster.port}/postgres\n`)
  await site.install((config) => {
    config.sources[SOURCE].connection = `\${file:${at('connection')}}`
  })
  await writeFile(at('phrase'), 'a long passphrase for the test\n')
  await site.cli('keys', 'export', at('kit.age'), '--passphrase-file', at('phrase'))
}, 400_000)
afterAll(() => cleanup.end(), 180_000)

test('does not keep a stream from the old server once a database is on another', { timeout: 300_000 }, async () => {
  const keep = ['--to', `${SOURCE}=keep`]
  await recover('new', ...keep)
  expect((await readConfig('new')).sources[SOURCE].awaitingRecovery).toBeUndefined()

  // The first run restores the database, and the second one finds it restored.
  for (const args of [['--server', server.connection()], keep]) {
    const { text } = await recover('new', ...args)
    expect((await readConfig('new')).sources[SOURCE].awaitingRecovery, text).toBe(true)
    expect(text).toContain('streaming stays off')
  }
})

test('the status and a restore notice that walSource is on another cluster', { timeout: 300_000 }, async () => {
  const config = await readConfig('new')
  delete config.sources[SOURCE].awaitingRecovery
  await writeFile(at('new/wrong.yaml'), stringify(config))
  const cli = (...args: string[]) => run('--config', at('new/wrong.yaml'), ...args)
  await site.cluster.query('insert into invoices values (1)', 'orders')
  const time = new Date().toISOString()
  await site.cluster.query('insert into invoices values (2)', 'orders')
  await site.catchUp()

  expect.soft((await cli('status')).text).toContain('is on another cluster')
  const target = ['--server', server.connection(), '--into', 'copy']
  expect(await cli('restore', 'orders', '--offline', '--time', time, ...target)).toEqual({
    code: 3,
    text: expect.stringContaining('is on another cluster'),
  })
})

test('points a connection that is one secret reference at the new server', { timeout: 300_000 }, async () => {
  const { text } = await recover('new')
  const { connection, awaitingRecovery } = (await readConfig('new')).sources[SOURCE]
  expect([await readPort(connection), awaitingRecovery], text).toEqual([server.port, undefined])
  expect(await readFile(at('connection'), 'utf8')).toContain(`:${site.cluster.port}/`)
})

test('restores to an entry of servers that has no dbname', { timeout: 300_000 }, async () => {
  await server.query('create role restorer login superuser')
  const config = await readConfig('.')
  config.servers = { staging: { connection: `host=127.0.0.1 port=${server.port} user=restorer` } }
  await writeFile(at('staging.yaml'), stringify(config))
  const target = ['--server', 'staging', '--into', 'staged']
  const { code, text } = await run('--config', at('staging.yaml'), 'restore', 'orders', '--offline', ...target)
  expect(code, text).toBe(0)
})
