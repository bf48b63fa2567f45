/**
 * Runs the commands of README.md against an ordinary database. package.slow.test.ts covers the installation, and
 * service.slow.test.ts the third command.
 */
import { readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type Cluster, createCluster, createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import { stopProcessesIn } from '../../src/util/process/find-processes.ts'
import { run, startDaemon } from '../../src/util/process/run.ts'
import { fillShop } from '../support/shop.ts'

const ROOT = fileURLToPath(new URL('../..', import.meta.url))
const CONNECTION = "'postgres://backup:secret@127.0.0.1:5432/'"

let cluster: Cluster
let dir: string
beforeAll(async () => {
  dir = await createAccessibleTempDir('holdfast-own-')
  cluster = await createCluster({ dbname: 'orders' })
  await fillShop(cluster, 'orders')
  const sql = /```sql\n([\s\S]*?)```/.exec(await readFile(join(ROOT, 'README.md'), 'utf8'))?.[1] ?? ''
  await cluster.query(sql, 'postgres')
  // docs/sources.md requires this setting for databases with large objects.
  await cluster.query('alter role backup set lo_compat_privileges = on')
  const hba = ['local all all trust', 'host all postgres 127.0.0.0/8 trust', 'host all all 127.0.0.0/8 scram-sha-256']
  await writeFile(join(cluster.dataDir, 'pg_hba.conf'), `${hba.join('\n')}\n`)
  await cluster.query('select pg_reload_conf()')
})
afterAll(async () => {
  await cluster?.destroy()
  await rm(dir, { recursive: true, force: true })
})

/** Returns the lines of the first shell block after a heading. */
async function readCommands(heading: string): Promise<string[]> {
  const readme = await readFile(join(ROOT, 'README.md'), 'utf8')
  const block = /```sh\n([\s\S]*?)```/.exec(readme.split(`# ${heading}\n`)[1] ?? '')?.[1] ?? ''
  return block.trim().split('\n')
}

it('the commands of the README lead to verified backups, and all exit with 0', { timeout: 600_000 }, async () => {
  const commands = await readCommands('3. Take the first backups')
  expect(commands).toEqual([
    expect.stringContaining(`holdfast init --connection ${CONNECTION}`),
    'holdfast up',
    'holdfast service install',
  ])
  const [init = '', up = ''] = commands
  const env = { PATH: `${join(ROOT, 'scripts')}:${process.env['PATH']}`, TMPDIR: dir }
  const inShell = (command: string) => ({ program: 'sh', args: ['-c', `exec ${command}`], cwd: dir, env })
  const shell = (command: string) => run(inShell(command), { timeoutMs: 300_000 })
  // The only deviations from the README are the ports, because the defaults may be in use.
  await shell(init.replace(CONNECTION, CONNECTION.replace('5432', String(cluster.port))))
  const config = join(dir, 'holdfast.yaml')
  await writeFile(config, (await readFile(config, 'utf8')).replace('127.0.0.1:7233', `127.0.0.1:${await freePort()}`))
  const logFile = join(dir, 'up.log')
  const server = await startDaemon(inShell(`${up} --port ${await freePort()}`), { logFile })
  onTestFinished(async () => {
    await server.stop({ graceMs: 60_000 })
    // Stops the restored instance.
    await stopProcessesIn(dir)
  })
  for (const source of ['orders', 'holdfast-config'])
    await expect
      .poll(() => readFile(logFile, 'utf8'), { timeout: 240_000 })
      .toContain(`${source}: the first backup is verified`)

  const usage = await readCommands('Use it')
  expect(usage).toContainEqual(expect.stringMatching(/^holdfast restore orders /))
  for (const command of usage) expect((await shell(command)).stdout).not.toContain('the backup role could not read')
})
