/**
 * Follows a new user without root and with a read-only role: `init`, `up`, `doctor`, `backup --all`, and restores with
 * a separate login.
 */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { chown, copyFile, mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { historyToJSON } from '@temporalio/common/lib/proto-utils.js'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { parse, stringify } from 'yaml'
import { findProgram } from '../../scripts/toolbox/find.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type Cluster, createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import { run } from '../../src/util/process/run.ts'
import { connectClient } from '../../src/util/network/temporal-connection.ts'
import { answer, holdfast, refusal } from '../support/cli.ts'
import { postponeInitSchedules } from '../support/postpone-schedules.ts'

const ENTRY = join(import.meta.dirname, '../../workers/holdfast.ts')
const NOBODY = 65_534
const WAIT = { timeout: 240_000, interval: 200 }
const HBA = 'local all all trust\nhost all postgres all trust\nhost all all all scram-sha-256\n'

let cluster: Cluster
let home: string
let file: string
let address: string
/**
 * The user of Holdfast's processes. Undefined stands for the current user, if that is not root or nobody else can read
 * the sources.
 */
let uid: number | undefined
let up: ReturnType<typeof start> | undefined

function start(...args: string[]) {
  const env = {
    HOME: home,
    PATH: `${home}/bin:/usr/bin:/bin`,
    TMPDIR: home,
    HOLDFAST_WORKFLOW_BUNDLE: process.env['HOLDFAST_WORKFLOW_BUNDLE'],
  }
  const child = spawn(process.execPath, [ENTRY, ...args], { cwd: home, env, uid, gid: uid })
  let output = ''
  for (const stream of [child.stdout, child.stderr])
    stream.on('data', (chunk) => {
      output += chunk
    })
  return { child, output: () => output, ended: once(child, 'close').then(([code]) => ({ code, output })) }
}

async function editConfig(change: (config: ReturnType<typeof parse>) => void): Promise<void> {
  const config = parse(await readFile(file, 'utf8'))
  change(config)
  await writeFile(file, stringify(config))
}

const countInvoices = async () => (await cluster.query('select count(*)::int as n from invoices', 'orders'))[0]?.['n']

async function buildInPlaceArgs(): Promise<string[]> {
  const [row] = await cluster.query(
    `select system_identifier || '/orders/' || oid as fingerprint from pg_control_system(), pg_database where datname = 'orders'`,
  )
  return ['--config', file, 'restore', 'orders', '--in-place', '--confirm', String(row?.['fingerprint'])]
}

beforeAll(async () => {
  home = await createAccessibleTempDir('hf-home-')
  file = join(home, 'holdfast.yaml')
  address = `127.0.0.1:${await freePort()}`
  const probe = await run(
    { program: 'test', args: ['-r', ENTRY, '-a', '-x', process.execPath], user: 'nobody', cwd: '/' },
    { accept: [0, 1] },
  )
  uid = process.getuid?.() === 0 && probe.exitCode === 0 ? NOBODY : undefined
  if (uid) await chown(home, uid, uid)
  await mkdir(join(home, 'bin'))
  await copyFile(findProgram('temporal'), join(home, 'bin/temporal'))
  cluster = await createCluster({ dbname: 'orders', settings: { log_connections: 'on' } })
  await cluster.query(
    'create table invoices (id int primary key); insert into invoices select generate_series(1, 100)',
    'orders',
  )
  await cluster.query(
    `create role backup login bypassrls password 'weak-word' in role pg_read_all_data, pg_read_all_settings`,
  )
  await cluster.query(`create role restore login superuser password 'strong-word'`)
  await writeFile(join(cluster.dataDir, 'pg_hba.conf'), HBA)
  await cluster.query('select pg_reload_conf()')
})
afterAll(async () => {
  up?.child.kill('SIGTERM')
  await up?.ended
  await cluster?.destroy()
  await rm(home, { recursive: true, force: true })
})

describe('the first run', { timeout: 400_000 }, () => {
  it('init names the next two commands, and keeps both passwords out of the configuration', async () => {
    const connection = `postgres://backup:weak-word@127.0.0.1:${cluster.port}/`
    const { code, output } = await start(
      'init',
      '--connection',
      connection,
      '--restore-connection',
      'user=restore password=strong-word',
    ).ended
    expect([code, output]).toEqual([
      0,
      expect.stringMatching(/Next:\n {2}holdfast up .*\n {2}holdfast service install .*\n$/),
    ])
    expect(output + (await readFile(file, 'utf8'))).not.toContain('-word')
  })

  it('backup --all verifies every source, even while up takes the first backups', async () => {
    await editConfig((config) => Object.assign(config.temporal, { address }))
    await postponeInitSchedules(file)
    up = start('up', '--port', String(await freePort()))
    await expect.poll(up.output, WAIT).toContain('Ctrl-C')
    const { code, stdout, stderr } = await holdfast(['--config', file, 'backup', '--all'])
    expect([code, stdout.match(/Verification \(full\): passed/g)?.length], stdout + stderr).toEqual([0, 2])
    expect(stdout).toContain('Backed up 2 of 2 sources')
  })

  it('doctor prints one line and exits with 0', async () => {
    const output = expect.stringMatching(/^all \d+ checks passed; holdfast doctor --all shows 2 hints\n$/)
    expect(await start('doctor').ended).toEqual({ code: 0, output })
  })

  it('restores in place with restore.connection, and takes the safety backup with the read-only role', async () => {
    await cluster.query('delete from invoices where id > 90', 'orders')
    expect(await answer(await buildInPlaceArgs())).toMatchObject({
      safetyBackup: expect.stringMatching(/pre_restore$/),
    })
    expect(await countInvoices()).toBe(100)
    const dumpers = (await readFile(cluster.logFile, 'utf8')).matchAll(
      /authorized: user=(\w+) database=orders application_name=holdfast \S+pre_restore/g,
    )
    expect(new Set(Array.from(dumpers, ([, user]) => user))).toEqual(new Set(['backup']))
  })

  it('without restore.connection, a restore names that setting, and succeeds with the credentials of one run', async () => {
    await editConfig((config) => delete config.sources['all-databases'].restore)
    await expect.poll(up?.output ?? String, WAIT).toMatch(/reloaded/i)
    const args = await buildInPlaceArgs()
    const refused = await refusal(args)
    expect(refused).toMatchObject({
      code: 'SOURCE_UNFIT',
      next: expect.stringContaining('set sources.orders.restore.connection'),
    })
    expect(await refusal([...args, '--credentials', 'user=restore password=strong-word'])).toMatchObject({
      code: 'INPUT_INVALID',
    })

    await mkdir(join(home, 'credentials'))
    await writeFile(join(home, 'credentials/orders'), 'user=restore password=strong-word\n')
    await cluster.query('delete from invoices', 'orders')
    await answer([...args, '--no-safety-backup', '--credentials', '${file:orders}'])
    expect(await countInvoices()).toBe(100)
  })

  it('copies a dropped table back with the credentials of one run', async () => {
    await cluster.query('drop table invoices', 'orders')
    const { instance, tables } = await answer<{ instance: string; tables: { changes: string[] }[] }>([
      '--config',
      file,
      'restore',
      'orders',
      '--table',
      'invoices',
    ])
    const copyBack = ['--config', file, 'instance', 'copy-back', 'orders', instance, '--table', 'invoices', '--yes']
    try {
      expect(tables[0]?.changes.join()).toContain('set sources.orders.restore.connection')
      expect(await refusal(copyBack)).toMatchObject({ next: expect.stringContaining('restore.connection') })
      expect(await answer([...copyBack, '--credentials', '${file:orders}'])).toMatchObject({ isInstanceRemoved: true })
    } catch (error) {
      await answer(['--config', file, 'instance', 'discard', 'orders', instance])
      throw error
    }
    expect(await countInvoices()).toBe(100)
  })

  it('the API refuses a literal password without repeating it', async () => {
    const { token } = JSON.parse(
      (await start('--json', 'token', 'create', '--name', 'ana', '--role', 'admin').ended).output,
    )
    const response = await fetch(`${/^Page: +(\S+)/m.exec(up?.output() ?? '')?.[1]}/api/v1/admin/restore`, {
      method: 'POST',
      headers: { authorization: `Bearer ${token}`, 'content-type': 'application/json' },
      body: JSON.stringify({
        source: 'orders',
        recoveryPoint: 'latest',
        inPlace: true,
        credentials: 'postgres://restore:strong-word@db/',
      }),
    })
    const body = await response.text()
    expect([response.status, body]).toEqual([400, expect.stringContaining('credentials must be a file reference')])
    expect(body).not.toContain('strong-word')
  })

  it('no workflow history and no log line contains a password', async () => {
    const client = await connectClient({ address, namespace: 'default' })
    const histories = await Array.fromAsync(client.workflow.list().intoHistories()).finally(() =>
      client.connection.close(),
    )
    const json = histories.map(({ history }) => historyToJSON(history as Parameters<typeof historyToJSON>[0])).join()
    const payloads = Array.from(json.matchAll(/"data": "([^"]*)"/g), ([, data = '']) =>
      Buffer.from(data, 'base64').toString(),
    ).join()
    expect(payloads).toContain('${file:orders}')
    expect(`${json}${payloads}${up?.output()}`).not.toMatch(/(weak|strong)-word/)
  })

  it('backup --all continues after a failure, and exits with its code', async () => {
    await cluster.query('revoke connect on database orders from public')
    const { code, stdout } = await holdfast(['--config', file, 'backup', '--all'])
    expect([code, stdout]).toEqual([
      8,
      expect.stringMatching(/next: run as a superuser: grant connect .*\nBacked up 1 of 2 sources/),
    ])
  })
})
