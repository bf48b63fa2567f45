/**
 * Runs `holdfast up`, a backup, a verification and a promotion, and checks that nothing that works is called broken.
 * The load would disturb other test files, so it is opt-in: `BUSY_PROCESSES=20 npm run test:slow -- busy-machine`.
 */
import { spawn } from 'node:child_process'
import { readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { parse, stringify } from 'yaml'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type Cluster, createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import { connectClient } from '../../src/util/network/temporal-connection.ts'
import { answer, holdfast, OWN_PROCESS } from '../support/cli.ts'
import { spawnServer } from '../support/up.ts'

const LIMIT_SECONDS = 1_200
const FALSE_STATEMENTS =
  /no worker|start (it: )?holdfast up|does not answer|refuses connections|umount|retired|rebuild it|CONFIG_INVALID|after SIGKILL|looks like a bug|IllegalStateError|Temporal (runs no workflows|was restarted)/i

/** Starts processes that spin until the time limit, or until this process has ended. */
function startBusyProcesses(count: number): void {
  const script = `while ((SECONDS < ${LIMIT_SECONDS})) && kill -0 ${process.pid}; do :; done`
  for (let index = 0; index < count; index++) {
    const child = spawn('bash', ['-c', script], { stdio: 'ignore' })
    onTestFinished(() => void child.kill('SIGKILL'))
  }
}

it('up, a backup, a verification and a promotion finish without a false statement', {
  timeout: LIMIT_SECONDS * 1000,
}, async () => {
  const dir = await createAccessibleTempDir('hfb-')
  onTestFinished(() => rm(dir, { recursive: true, force: true }))
  const primary = await createCluster()
  onTestFinished(() => primary.destroy())
  const dr = await createCluster()
  onTestFinished(() => dr.destroy())
  await primary.query('create database shop')
  await primary.query(
    'create table orders (id int primary key); insert into orders select generate_series(1, 1000)',
    'shop',
  )

  const file = join(dir, 'holdfast.yaml')
  await answer(['init', '--no-connection', '--config', file])
  const connect = ({ address, port }: Cluster, database: string) =>
    `host=${address} port=${port} user=postgres dbname=${database}`
  const shop = {
    driver: 'postgres-logical',
    connection: connect(primary, 'shop'),
    repository: 'hot',
    scratchDir: dir,
    warmStandby: { server: 'dr' },
  }
  const temporal = { address: `127.0.0.1:${await freePort()}`, namespace: 'default' }
  const servers = { dr: { connection: connect(dr, 'postgres') } }
  await writeFile(file, stringify({ ...parse(await readFile(file, 'utf8')), temporal, servers, sources: { shop } }))

  const run = async (...args: string[]) => {
    const { code, stdout, stderr } = await holdfast(['--config', file, ...args], OWN_PROCESS)
    const output = stderr + stdout
    expect(code, output).toBe(0)
    expect.soft(output).not.toMatch(FALSE_STATEMENTS)
    return output
  }

  const up = spawnServer(['up', '--config', file, '--port', '0'])
  onTestFinished(async () => void (await up.stop('SIGTERM')))
  startBusyProcesses(Number(process.env['BUSY_PROCESSES'] ?? 0))
  await expect
    .poll(() => up.output().includes('The first backups') || up.getExitCode() !== null, {
      timeout: LIMIT_SECONDS * 500,
      interval: 500,
    })
    .toBe(true)
  expect(up.output()).toMatch(/ is up .*The first backups are done/s)

  const backupId = /Started (\S+)/.exec(await run('backup', 'shop'))?.[1]
  await run('verify', 'shop')
  const client = await connectClient(temporal)
  await client.workflow.result(`${backupId}/warm-standby`).finally(() => client.connection.close())
  expect(await run('warm-standby', 'promote', 'shop', '--confirm', 'shop')).toMatch(
    /STILL ANSWERS|MAY STILL ACCEPT WRITES/,
  )
  expect(await dr.query('select from orders', 'shop')).toHaveLength(1000)
  expect(await up.stop('SIGTERM'), up.output()).toBe(0)
  expect(up.output()).not.toMatch(FALSE_STATEMENTS)
})
