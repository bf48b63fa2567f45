/** A database that needs a library which the worker lacks, by the command line. */
import { globSync } from 'node:fs'
import { readFile, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import type { OpenSample, SampleSource } from '../../scripts/sources/sample.ts'
import { createCluster } from '../../scripts/toolbox/postgres.ts'
import { withClient } from '../../src/drivers/postgres-common/connect.ts'
import { holdfast } from '../support/cli.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'

const openShop: OpenSample = async () => {
  const cluster = await createCluster({ dbname: 'shop' })
  await cluster.query(
    `create table orders as select 7 as n; create function gone(text) returns text language c as '$libdir/unaccent', 'unaccent_dict';
     update pg_proc set probin = '$libdir/no_such_library' where proname = 'gone'`,
    'shop',
  )
  const sample: Partial<SampleSource> = {
    driver: 'postgres-logical',
    config: { connection: '${env:SHOP}' },
    env: { SHOP: cluster.connection('shop') },
    close: () => cluster.destroy(),
  }
  return sample as SampleSource
}

let stack: SourceStack
const cli = (...args: string[]) => holdfast(['--config', stack.configFile, ...args])
beforeAll(async () => {
  stack = await openSourceStack({ shop: openShop })
  expect(await cli('backup', 'shop')).toMatchObject({ code: 0 })
}, 300_000)
afterAll(() => stack?.close())

it.each([
  ['restore shop', 3],
  ['verify shop --keep', 7],
])('%s names what is missing, where the rest is, and how to remove it', { timeout: 300_000 }, async (command, exitCode) => {
  const { code, stdout, stderr } = await cli(...command.split(' '))
  const said = stdout + stderr
  const instance = /holdfast discard shop (\S+)/.exec(said)?.[1] ?? ''
  onTestFinished(async () => expect(await cli('discard', 'shop', instance)).toMatchObject({ code: 0 }))
  expect([code, said]).toEqual([exitCode, expect.stringMatching(/missing: function public\.gone.*install this library/)])
  const connection = /"(host=[^"]+)"/.exec(said)?.[1] ?? ''
  expect((await withClient(connection, {}, (client) => client.query('table public.orders'))).rows).toEqual([{ n: 7 }])
})

it('a dump that a restore found damaged is passed over by the next restore', { timeout: 300_000 }, async () => {
  const files = () => globSync(join(dirname(stack.configFile), 'hot/**/database*.age'))
  // The verification of the first backup has failed.
  expect(await cli('backup', 'shop')).toMatchObject({ code: 0 })
  const before = files()
  expect(await cli('backup', 'shop')).toMatchObject({ code: 0 })
  const [file = ''] = files().filter((one) => !before.includes(one))
  const bytes = await readFile(file)
  await writeFile(file, bytes.fill(0, bytes.length - 16))
  expect(await cli('restore', 'shop')).toMatchObject({ code: 7, stderr: expect.stringContaining('is now marked as failed') })
  const { stdout, stderr } = await cli('restore', 'shop')
  const instance = /holdfast discard shop (\S+)/.exec(stdout + stderr)?.[1] ?? ''
  expect(await cli('discard', 'shop', instance)).toMatchObject({ code: 0 })
  expect(stdout + stderr).toContain('is newer, but was not used')
})
