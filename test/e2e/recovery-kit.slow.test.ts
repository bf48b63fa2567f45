/**
 * Deletes the README's installation and its server, and recovers everything from the kit as another user in another
 * folder.
 */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { copyFile, mkdir, readFile, rename, rm, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { parseDocument } from 'yaml'
import { findProgram } from '../../scripts/toolbox/find.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import { run } from '../../src/util/process/run.ts'
import { answer, holdfast, inTerminal } from '../support/cli.ts'
import { postponeInitSchedules } from '../support/postpone-schedules.ts'

const ENTRY = join(import.meta.dirname, '../../workers/holdfast.ts')
const NOBODY = 65_534
const WAIT = { timeout: 120_000, interval: 200 }
const HBA = 'local all all trust\nhost all postgres all trust\nhost all all all scram-sha-256\n'
const PASSPHRASE = 'correct horse battery'

async function createServer(dbname?: string) {
  const cluster = await createCluster({ dbname })
  onTestFinished(() => cluster.destroy())
  await writeFile(join(cluster.dataDir, 'pg_hba.conf'), HBA)
  await cluster.query('select pg_reload_conf()')
  return cluster
}

function start(home: string, uid: number | undefined, ...args: string[]) {
  const { HOLDFAST_WORKFLOW_BUNDLE } = process.env
  const env = {
    HOME: home,
    PATH: `${home}/../bin:/usr/bin:/bin`,
    HOLDFAST_WORKFLOW_BUNDLE,
    HOLDFAST_KIT_PASSPHRASE: PASSPHRASE,
  }
  const child = spawn(process.execPath, [ENTRY, ...args], { cwd: home, env, uid, gid: uid })
  let output = ''
  for (const stream of [child.stdout, child.stderr])
    stream.on('data', (chunk) => {
      output += chunk
    })
  const ended = once(child, 'close').then(([code]) => ({ code, output }))
  const stop = async () => {
    child.kill('SIGTERM')
    await ended
  }
  onTestFinished(stop)
  return { output: () => output, ended, stop }
}

async function converse(terminal: ReturnType<typeof inTerminal>, answers: Record<string, string>): Promise<void> {
  for (const [question, text] of Object.entries(answers)) {
    await expect.poll(terminal.text).toContain(question)
    terminal.type(`${text}\r`)
  }
}

/** Creates the README's installation with a replica and a folder, takes backups, and exports a kit in a terminal. */
async function install(dir: string): Promise<void> {
  const [home, file] = [join(dir, 'old'), join(dir, 'old/holdfast.yaml')]
  const old = await createServer('orders')
  await old.query(`create role backup login bypassrls password 'weak-word' in role pg_read_all_data, pg_read_all_settings;
    create role restore login superuser password 'strong-word'; create role app login password 'app-word'`)
  await old.query(
    'create table invoices as select generate_series(1, 100) id; alter table invoices owner to app',
    'orders',
  )
  const logins = ['--connection', `postgres://backup:weak-word@127.0.0.1:${old.port}/`]
  await answer(['--config', file, 'init', ...logins, '--restore-connection', 'user=restore password=strong-word'])
  await postponeInitSchedules(file)
  await mkdir(join(dir, 'uploads'))
  await writeFile(join(dir, 'uploads/a.txt'), 'upload')
  const config = parseDocument(await readFile(file, 'utf8'))
  config.setIn(['temporal', 'address'], `127.0.0.1:${await freePort()}`)
  config.setIn(['repositories', 'cold'], { type: 'folder', path: join(home, 'cold') })
  config.setIn(['sources', 'uploads'], { driver: 'files', root: join(dir, 'uploads'), repository: 'cold' })
  config.setIn(['sources', 'all-databases', 'allDatabases', 'settings'], { orders: { replicas: ['cold'] } })
  await writeFile(file, String(config))
  await answer(['--config', file, 'repository', 'init', 'cold'])

  const port = await freePort()
  const up = start(home, undefined, 'up', '--port', String(port))
  await expect.poll(up.output, WAIT).toMatch(/(the first backup is verified.*){3}/s)
  await expect
    .poll(async () => (await holdfast(['--config', file, 'status'])).stdout, WAIT)
    .toContain('replicas of orders in cold: 1')
  const { token } = await answer<{ token: string }>([
    '--config',
    file,
    'token',
    'create',
    '--name',
    'reader',
    '--role',
    'viewer',
  ])
  const readPage = async () =>
    (await fetch(`http://127.0.0.1:${port}/`, { headers: { authorization: `Bearer ${token}` } })).text()
  await expect.poll(readPage, WAIT).toContain('No recovery kit exists')

  const terminal = inTerminal(['--config', file, 'keys', 'export', join(dir, 'kit.age')])
  await converse(terminal, { 'Passphrase of the kit:': PASSPHRASE, 'Repeat it:': PASSPHRASE })
  expect([await terminal.ended, terminal.text()]).toEqual([0, expect.not.stringContaining(PASSPHRASE)])
  expect(await readPage()).not.toContain('recovery kit')
  await up.stop()
  await old.stop()
  await rename(join(home, 'cold'), join(dir, 'cold'))
  await rename(join(home, 'repository'), join(dir, 'hot'))
  for (const lost of [home, join(dir, 'uploads')]) await rm(lost, { recursive: true })
}

it('recovers a deleted installation from its kit, and backs it up again', { timeout: 400_000 }, async () => {
  const dir = await createAccessibleTempDir('hf-kit-')
  onTestFinished(() => rm(dir, { recursive: true, force: true }))
  for (const name of ['bin', 'new', 'partial']) await mkdir(join(dir, name))
  await copyFile(findProgram('temporal'), join(dir, 'bin/temporal'))
  await install(dir)
  const probe = { program: 'test', args: ['-r', ENTRY, '-a', '-x', process.execPath], user: 'nobody', cwd: '/' }
  const uid = process.getuid?.() === 0 && (await run(probe, { accept: [0, 1] })).exitCode === 0 ? NOBODY : undefined
  if (uid) await run({ program: 'chown', args: ['-R', `${uid}:${uid}`, dir] })
  const home = join(dir, 'new')
  const fresh = await createServer()
  const recover = [
    'recover',
    '../kit.age',
    '--repository',
    'cold=../cold',
    '--server',
    `host=127.0.0.1 port=${fresh.port} user=postgres`,
  ]

  const { code, output } = await start(
    home,
    uid,
    ...recover,
    '--repository',
    'hot=../hot',
    '--to',
    'uploads=../uploads',
  ).ended
  expect(code, output).toBe(0)
  expect(output.match(/\w+ was created without a password/g)).toEqual(['app was created without a password'])
  expect(output).toContain(`cd ${home} && holdfast up`)
  const sql =
    "select count(*)::int as n, (select tableowner from pg_tables where tablename = 'invoices') as owner from invoices"
  expect(await fresh.query(sql, 'orders')).toEqual([{ n: 100, owner: 'app' }])
  expect(await readFile(join(dir, 'uploads/a.txt'), 'utf8')).toBe('upload')
  for (const file of ['holdfast.yaml', 'keys/identity.txt'])
    expect((await stat(join(home, file))).mode & 0o777).toBe(0o600)
  expect(await readFile(join(home, 'holdfast.yaml'), 'utf8')).not.toContain('awaitingRecovery')

  const up = start(home, uid, 'up', '--port', String(await freePort()))
  await expect.poll(up.output, WAIT).toContain('Ctrl-C')
  expect((await start(home, uid, 'backup', '--all').ended).output).toContain('Backed up 3 of 3 sources')
  await up.stop()

  // Without the primary repository: the existing database is refused, the other sources continue, and a run in a
  // terminal uses the replica.
  const refused = await start(join(dir, 'partial'), uid, ...recover).ended
  expect([refused.code, refused.output]).toEqual([
    1,
    expect.stringMatching(/uploads: restored.*orders: FAILED.*is not empty/s),
  ])
  expect(refused.output).toContain('No schedule runs for holdfast-config, uploads, orders')
  await fresh.query('drop database orders with (force)', 'postgres')
  const terminal = inTerminal(['recover', join(dir, 'kit.age'), '--into', join(dir, 'partial')])
  await converse(terminal, {
    'Passphrase of the kit:': PASSPHRASE,
    'Where is it now?': '',
    'Where should uploads go?': 'keep',
    'Where should orders go?': `host=127.0.0.1 port=${fresh.port} user=postgres`,
  })
  await terminal.ended
  expect(terminal.text()).toMatch(
    /uploads: kept.*orders: restored \S+ from cold.*No schedule runs for holdfast-config\./s,
  )
})
