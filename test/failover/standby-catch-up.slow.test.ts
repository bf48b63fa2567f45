/** Tests the wait for a standby that replays a slow WAL archive before it streams. */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, onTestFinished, test } from 'vitest'
import { createPair } from '../../scripts/toolbox/pair.ts'
import { createAccessibleTempDir, createPostgresDir } from '../../scripts/toolbox/postgres.ts'
import { awaitStreaming } from '../../src/failover/rebuild/standby.ts'
import { QUIET, siteOf } from '../support/sites.ts'

test('waits beyond the timeout while the standby catches up, but not for a stopped standby', async () => {
  const dir = await createAccessibleTempDir('holdfast-catch-up-')
  onTestFinished(() => rm(dir, { recursive: true, force: true }))
  const archive = await createPostgresDir(join(dir, 'archive'))
  // The archive needs a second for each segment.
  const commands = { archive_command: `cp %p ${archive}/%f`, restore_command: `cp ${archive}/%f %p && sleep 1` }
  const pair = await createPair({ settings: { ...QUIET, archive_mode: 'on', ...commands } })
  onTestFinished(() => pair.destroy())
  const wait = (timeoutMs: number) =>
    awaitStreaming(siteOf(pair, pair.primary), siteOf(pair, pair.standby), { timeoutMs, epoch: 1 })

  await pair.standby.supervise('stop')
  for (let segment = 0; segment < 20; segment++)
    await pair.primary.query(`create table t${segment} (); select pg_switch_wal()`)
  await expect(wait(1_000)).rejects.toMatchObject({ code: 'STANDBY_UNHEALTHY' })

  await pair.standby.supervise('start')
  expect(await wait(10_000)).toMatchObject({ streaming: true })
})
