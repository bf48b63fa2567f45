/** Verifies the WAL that a real server has archived with pgBackRest, across a promotion. */
import { glob, readFile, writeFile } from 'node:fs/promises'
import { afterAll, beforeAll, expect, it } from 'vitest'
import type { SampleSource } from '../../scripts/sources/sample.ts'
import type { PointSummary } from '../../src/core/records/schemas.ts'
import { holdfast } from '../support/cli.ts'
import { createPhysicalSource, type PhysicalSource } from '../support/physical.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'
import { promoteInPlace } from '../support/wal-stream.ts'

const source = 'cluster'
let stack: SourceStack
let physical: PhysicalSource

const cli = (...args: string[]) => holdfast(['--config', stack.configFile, ...args])

async function readPoint(id: string): Promise<PointSummary | undefined> {
  const { points } = JSON.parse((await cli('point', 'list', source, '--json')).stdout) as { points: PointSummary[] }
  return points.find((point) => point.id === id)
}

beforeAll(async () => {
  physical = await createPhysicalSource({ live: true, keepTemplates: true })
  const { stanza, pgbackrestConfig, dataDir, service } = physical.config
  const sample = {
    driver: 'postgres-physical',
    config: { connection: '${env:CLUSTER}', host: 'here', stanza, pgbackrestConfig, dataDir, service },
    env: { CLUSTER: physical.cluster.connection() },
    close: async () => {},
  }
  stack = await openSourceStack({ [source]: async () => sample as unknown as SampleSource })
}, 300_000)

afterAll(async () => {
  await stack?.close()
  await physical?.destroy()
})

it('replays across a promotion, fails at a damaged segment, and passes after its repair', async () => {
  const { cluster, driver, root } = physical
  await stack.run('backup', { source })
  await cluster.query('create table orders as select 1 as id')
  await driver.pointInTime.switchWal()
  await cluster.query('insert into orders values (2)')
  const segment = await driver.pointInTime.switchWal()
  await promoteInPlace(cluster)
  await cluster.query('insert into orders values (3)')
  const { id, warnings } = await stack.run('backup', { source, verify: 'restore' })
  expect(warnings ?? []).toEqual([])
  expect(await readPoint(id)).toMatchObject({ position: { timeline: 2 }, walReplay: { ok: true } })

  const [file = ''] = await Array.fromAsync(glob(`${root}/**/archive/**/${segment}-*`))
  const intact = await readFile(file)
  await writeFile(file, intact.subarray(0, intact.length / 2))
  const failed = await cli('verify', source, '--depth', 'restore')
  expect(failed).toMatchObject({ code: 7, stderr: expect.stringContaining('is verified, but the replay') })
  expect(await readPoint(id)).toMatchObject({
    verified: true,
    walReplay: { ok: false, damagedAfter: expect.any(String) },
  })

  await writeFile(file, intact)
  expect(await stack.run('verifyRestore', { source, depth: 'restore' })).toMatchObject({ walReplay: { ok: true } })
}, 400_000)
