/** Runs the commands of the README.md section "Back up your own database" against an ordinary database. */
import { spawn } from 'node:child_process'
import { readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type Cluster, createCluster, createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import { run } from '../../src/process/run.ts'
import { until } from '../../src/process/wait.ts'
import { fillShop } from '../support/shop.ts'

const ROOT = fileURLToPath(new URL('../..', import.meta.url))
const CONNECTION = "'postgres://backup:secret@127.0.0.1:5432/'"

let cluster: Cluster
let dir: string
beforeAll(async () => {
  dir = await createAccessibleTempDir('holdfast-own-')
  cluster = await createCluster({ dbname: 'orders' })
  await fillShop(cluster, 'orders')
  await cluster.query(`create role backup login bypassrls password 'secret' in role pg_read_all_data`)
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

async function commandsOfReadme(): Promise<string[]> {
  const readme = await readFile(join(ROOT, 'README.md'), 'utf8')
  const block = /^## Back up your own database\n[\s\S]*?```sh\n([\s\S]*?)```/m.exec(readme)?.[1] ?? ''
  return block.trim().split('\n')
}

it('the four commands of the README lead from a clone to a verified backup of a database', { timeout: 600_000 }, async () => {
  const commands = await commandsOfReadme()
  expect(commands).toEqual([
    expect.stringMatching(/^git clone /),
    expect.stringContaining(` init --connection ${CONNECTION}`),
    expect.stringMatching(/^\S+ dev\b/),
    expect.stringMatching(/^\S+ backup orders --verify full\b/),
  ])
  const [, init = '', dev = '', backup = ''] = commands
  const config = join(dir, 'holdfast.yaml')
  // The only deviations from the README are the file locations and the ports, because the defaults may be in use.
  const env = { ...process.env, HOLDFAST_CONFIG: config }
  const shell = (command: string) => run({ program: 'sh', args: ['-c', command], cwd: ROOT, env }, { timeoutMs: 300_000 })
  await shell(init.replace(CONNECTION, CONNECTION.replace('5432', String(cluster.port))))
  const port = await freePort()
  await writeFile(config, (await readFile(config, 'utf8')).replace('127.0.0.1:7233', `127.0.0.1:${port}`))

  const devOnFreePort = dev.replace(/\bdev\b/, `dev --ui-port ${await freePort()}`)
  const server = spawn('sh', ['-c', `exec ${devOnFreePort}`], { cwd: ROOT, env, stdio: ['ignore', 'pipe', 'pipe'] })
  let said = ''
  for (const stream of [server.stdout, server.stderr])
    stream.on('data', (chunk) => {
      said += chunk
    })
  const ended = new Promise<number | null>((resolve) => server.once('close', resolve))
  try {
    await until(() => said.includes('Ctrl-C') || server.exitCode !== null, { timeoutMs: 180_000, label: `${dev} to be ready` })
    expect(server.exitCode, said).toBeNull()
    const { stdout } = await shell(backup)
    expect(stdout).toMatch(/^Verification \(full\): passed$/m)
  } finally {
    server.kill('SIGINT')
    await ended
  }
})
