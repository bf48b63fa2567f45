/** The command line against a worker as in a container: root without CAP_SYS_PTRACE, and a repository that is mounted read-only. */
import { spawnSync } from 'node:child_process'
import { readdir } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import type { OpenSample, SampleSource } from '../../scripts/sources/sample.ts'
import { createCluster } from '../../scripts/toolbox/postgres.ts'
import { withClient } from '../../src/drivers/postgres-common/connect.ts'
import { processesIn } from '../../src/process/in-folder.ts'
import { run } from '../../src/process/run.ts'
import { holdfast } from '../support/cli.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'

const openShop: OpenSample = async () => {
  const cluster = await createCluster({ dbname: 'shop' })
  await cluster.query('create table orders as select 7 as n', 'shop')
  const sample: Partial<SampleSource> = {
    driver: 'postgres-logical',
    config: { connection: '${env:SHOP}' },
    env: { SHOP: cluster.connection('shop') },
    close: () => cluster.destroy(),
  }
  return sample as SampleSource
}

const canMount = spawnSync('unshare', ['--mount', 'true']).status === 0
const LONG = { timeout: 300_000 }

describe.skipIf(process.getuid?.() !== 0)('a worker without CAP_SYS_PTRACE', () => {
  let stack: SourceStack
  const pathOf = (name: string) => join(dirname(stack.configFile), name)
  const cli = async (...args: string[]) => {
    const { code, stdout, stderr } = await holdfast(['--config', stack.configFile, ...args])
    return { code, output: stdout + stderr }
  }
  const query = (sql: string) =>
    withClient(stack.samples['shop']?.env?.['SHOP'] ?? '', {}, async (client) => (await client.query(sql)).rows)

  beforeAll(async () => {
    // In its own mount namespace, so that the read-only mount ends with the worker.
    const wrapper = [...(canMount ? ['unshare', '--mount'] : []), 'setpriv', '--bounding-set', '-sys_ptrace']
    stack = await openSourceStack({ shop: openShop }, { wrapper })
  }, LONG.timeout)
  afterAll(() => stack?.close())

  it('verifies a backup, and stops the scratch server', LONG, async () => {
    expect(await cli('backup', 'shop', '--verify', 'full')).toMatchObject({ code: 0, output: expect.stringContaining('passed') })
    expect(await processesIn(pathOf('scratch'))).toEqual([])
    expect(await readdir(pathOf('scratch'))).toEqual([])
  })

  it.skipIf(!canMount)('verifies and restores from a read-only mount, in place only with --no-safety-backup', LONG, async () => {
    const mount = ['mount', '--bind', '-o', 'ro', pathOf('hot'), pathOf('hot')]
    await run({ program: 'nsenter', args: ['--target', String(stack.workerPid), '--mount', ...mount] })
    const notRecorded = { code: 3, output: expect.stringMatching(/no record of the verification of \S+ was written: .*EROFS/) }
    expect(await cli('verify', 'shop')).toMatchObject(notRecorded)

    await query('update public.orders set n = 8')
    const confirm = /--confirm '?([^\s']+)/.exec((await cli('restore', 'shop', '--in-place')).output)?.[1] ?? ''
    const inPlace = ['restore', 'shop', '--in-place', '--confirm', confirm]
    expect(await cli(...inPlace)).toMatchObject({ code: 4, output: expect.stringContaining('--no-safety-backup') })
    expect(await query('table public.orders')).toEqual([{ n: 8 }])
    expect(await cli(...inPlace, '--no-safety-backup')).toMatchObject(notRecorded)
    expect(await query('table public.orders')).toEqual([{ n: 7 }])
  })
})
