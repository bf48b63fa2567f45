/**
 * Tests the first run with the administrator's login of an imitated managed server: `init`, `up`, `doctor` and a second
 * backup.
 */
import { readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { expect, it, onTestFinished } from 'vitest'
import { startPgBouncer } from '../../scripts/toolbox/pgbouncer.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import { findServer } from '../../src/monitoring/doctor/find-server-and-databases.ts'
import { run, startDaemon } from '../../src/util/process/run.ts'
import { imitateRds, imitateSupabase } from '../support/managed-postgres.ts'

const HOLDFAST = fileURLToPath(new URL('../../scripts/holdfast', import.meta.url))

async function startImitation(imitate: typeof imitateRds) {
  const cluster = await createCluster()
  onTestFinished(() => cluster.destroy())
  return { cluster, ...(await imitate(cluster)) }
}

async function startSessionPooler({ cluster, database }: Awaited<ReturnType<typeof startImitation>>): Promise<string> {
  const pooler = await startPgBouncer({
    database: { host: cluster.address, port: cluster.port, dbname: database },
    settings: { pool_mode: 'session' },
  })
  onTestFinished(() => pooler.stop())
  return pooler.connection()
}

it.each([
  ['RDS', imitateRds, false],
  ['Supabase behind a pooler', imitateSupabase, true],
])('the first run at %s has no warning', { timeout: 300_000 }, async (_, imitate, isPooled) => {
  const server = await startImitation(imitate)
  const dir = await createAccessibleTempDir('holdfast-managed-')
  onTestFinished(() => rm(dir, { recursive: true, force: true }))
  const command = (...args: string[]) => ({ program: HOLDFAST, args, cwd: dir, env: { TMPDIR: dir } })
  const succeed = async (...args: string[]) => {
    const { exitCode, stdout, stderr } = await run(command(...args), { accept: [0, 1, 3] })
    expect(exitCode, stdout + stderr).toBe(0)
    expect(stdout).not.toContain('warning')
    return stdout
  }

  const summary = await succeed('init', '--connection', isPooled ? await startSessionPooler(server) : server.connection)
  expect(summary).toContain(`left out: it belongs to ${server.provider.name}`)
  expect(summary.match(/ source \S+$/gm)).toEqual([` source ${server.database}`])
  const config = join(dir, 'holdfast.yaml')
  await writeFile(config, (await readFile(config, 'utf8')).replace('127.0.0.1:7233', `127.0.0.1:${await freePort()}`))
  const logFile = join(dir, 'up.log')
  const up = await startDaemon(command('up', '--port', String(await freePort())), { logFile })
  onTestFinished(async () => void (await up.stop({ graceMs: 60_000 })))
  for (const source of [server.database, 'holdfast-config'])
    await expect
      .poll(() => readFile(logFile, 'utf8'), { timeout: 70_000 })
      .toContain(`${source}: the first backup is verified`)

  await succeed('status')
  await succeed('doctor')
  expect(await succeed('backup', server.database)).toContain(`only ${server.provider.name} can recreate it`)
})

it('init writes no source for a database that the pooler does not offer', async () => {
  const server = await startImitation(imitateRds)
  await server.cluster.query('create database hidden')
  const found = await findServer({ connection: await startSessionPooler(server), env: {} })
  expect(found?.databases.find(({ name }) => name === 'hidden')?.leftOut).toContain('no such database')
})
