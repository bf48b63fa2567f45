/** Runs Holdfast as a user who has no entry in /etc/passwd, no HOME and no USER, as on a NAS. */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { copyFile, mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { findProgram } from '../../scripts/toolbox/find.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { run } from '../../src/util/process/run.ts'

const UID = '1568'
const ENTRY = join(import.meta.dirname, '../../workers/holdfast.ts')

it.skipIf(process.getuid?.() !== 0)('starts, and verifies its first backup', { timeout: 400_000 }, async () => {
  const cluster = await createCluster({ dbname: 'shop' })
  onTestFinished(() => cluster.destroy())
  await cluster.query('create table orders as select 1 as id', 'shop')

  // That user cannot read the programs in root's cache.
  const home = await createAccessibleTempDir('hf-account-')
  onTestFinished(() => rm(home, { recursive: true }))
  await mkdir(join(home, 'bin'))
  for (const program of [findProgram('temporal'), findProgram('age'), findProgram('age-keygen'), findProgram('zstd')])
    await copyFile(program, join(home, 'bin', basename(program)))
  await run({ program: 'chown', args: ['-R', `${UID}:${UID}`, home] })

  const file = join(home, 'holdfast.yaml')
  const asUser = ['--reuid', UID, '--regid', UID, '--clear-groups', 'env', '-i', `PATH=${home}/bin:/usr/bin:/bin`]
  const holdfast = [...asUser, `TMPDIR=${home}`, process.execPath, ENTRY, '--config', file]
  await run({ program: 'setpriv', args: [...holdfast, 'init', '--connection', cluster.connection('shop')], cwd: home })
  await writeFile(file, (await readFile(file, 'utf8')).replace(':7233', `:${await freePort()}`))

  const up = spawn('setpriv', [...holdfast, 'up', '--port', String(await freePort())], { cwd: home })
  const closed = once(up, 'close')
  onTestFinished(async () => void (up.kill() && (await closed)))
  let output = ''
  for (const stream of [up.stdout, up.stderr]) stream.on('data', (chunk) => (output += chunk))
  await until(() => output.includes('The first backups ') || up.exitCode !== null, { timeoutMs: 300_000, label: 'up' })
  expect(output).toContain('shop: the first backup is verified')
})
