/** Tests what `holdfast up` prints if Temporal or the worker fails during the start. */
import { mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished, vi } from 'vitest'
import { parse, stringify } from 'yaml'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { answer } from '../support/cli.ts'
import { spawnServer } from '../support/up.ts'

async function spawnWithFault(fault: 'temporal' | 'worker') {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-up-'))
  onTestFinished(() => rm(dir, { recursive: true, force: true }))
  const file = join(dir, 'holdfast.yaml')
  await answer(['init', '--no-connection', '--config', file])
  const temporal = { address: `127.0.0.1:${await freePort()}` }
  await writeFile(file, stringify({ ...parse(await readFile(file, 'utf8')), temporal }))
  vi.stubEnv('START_FAULT', fault)
  vi.stubEnv('NODE_OPTIONS', `--import ${new URL('../support/start-faults.ts', import.meta.url)}`)
  const up = spawnServer(['up', '--config', file, '--port', '0'])
  vi.unstubAllEnvs()
  onTestFinished(async () => void (await up.stop('SIGTERM')))
  return up
}

it('says that it is up only after Temporal has its schedules', async () => {
  const up = await spawnWithFault('temporal')
  await up.waitFor(' is up ')
  expect(up.output()).toMatch(/Temporal answers again.* is up /s)
})

it('reports the failure of the worker instead of crashing', async () => {
  const up = await spawnWithFault('worker')
  await up.closed
  expect(up.output()).toMatch(/injected failure.*next:/s)
  expect(up.output()).not.toMatch(/^Node\.js v| is up /m)
})
