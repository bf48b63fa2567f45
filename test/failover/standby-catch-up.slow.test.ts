/** Tests the waits for a standby that replays a slow WAL archive. */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { beforeEach, expect, onTestFinished, test } from 'vitest'
import { createPair, type Pair } from '../../scripts/toolbox/pair.ts'
import { createAccessibleTempDir, createPostgresDir } from '../../scripts/toolbox/postgres.ts'
import { unfenceSite } from '../../src/failover/promote/abort.ts'
import { awaitReplayEnd } from '../../src/failover/promote/drain.ts'
import { promoteStandby } from '../../src/failover/promote/promote.ts'
import { awaitStreaming } from '../../src/failover/rebuild/standby.ts'
import type { Site } from '../../src/failover/site.ts'
import { QUIET, siteOf } from '../support/sites.ts'

/** The archive needs a second for each segment, so a replay of all of them takes much longer than `TIMEOUT_MS`. */
const SEGMENTS = 20
const TIMEOUT_MS = 6_000

let pair: Pair
let standby: Site
beforeEach(async () => {
  const dir = await createAccessibleTempDir('holdfast-catch-up-')
  const archive = await createPostgresDir(join(dir, 'archive'))
  const commands = { archive_command: `cp %p ${archive}/%f`, restore_command: `cp ${archive}/%f %p && sleep 1` }
  pair = await createPair({ settings: { ...QUIET, archive_mode: 'on', ...commands } })
  standby = siteOf(pair, pair.standby)
  return async () => {
    await pair.destroy()
    await rm(dir, { recursive: true, force: true })
  }
})

async function writeSegments(): Promise<void> {
  for (let segment = 0; segment < SEGMENTS; segment++)
    await pair.primary.query(`create table t${segment} (); commit; select pg_switch_wal()`)
}

/** Stops the primary, and starts the standby with all segments still to replay. */
async function startWithBacklog(): Promise<void> {
  await pair.standby.supervise('stop')
  await writeSegments()
  await pair.primary.supervise('stop')
  await pair.standby.supervise('start')
}

const readLastTable = () => pair.standby.query(`select from t${SEGMENTS - 1}`)

test('waits beyond the timeout while the standby catches up, but not for a stopped standby', async () => {
  const wait = (timeoutMs: number) => awaitStreaming(siteOf(pair, pair.primary), standby, { timeoutMs, epoch: 1 })
  await pair.standby.supervise('stop')
  await writeSegments()
  await expect(wait(1_000)).rejects.toMatchObject({ code: 'STANDBY_UNHEALTHY' })

  await pair.standby.supervise('start')
  expect(await wait(10_000)).toMatchObject({ streaming: true })
})

test('the wait for the last WAL goes on while the standby replays a backlog', async () => {
  await startWithBacklog()
  expect(await awaitReplayEnd(standby, { quietMs: 4_000, timeoutMs: TIMEOUT_MS })).toMatchObject({ reached: true })
  expect(await readLastTable()).toEqual([])
})

test('the wait for the last WAL ends if a primary keeps sending more', async () => {
  await awaitStreaming(siteOf(pair, pair.primary), standby, { timeoutMs: 60_000, epoch: 1 })
  await pair.primary.query('create table writes ()')
  const writing = pair.primary
    .query('do $$ begin loop insert into writes default values; commit; perform pg_sleep(0.02); end loop; end $$')
    .catch(() => {})
  onTestFinished(async () => void (await writing))
  const end = await awaitReplayEnd(standby, { quietMs: 4_000, timeoutMs: TIMEOUT_MS })
  expect(end).toMatchObject({ reached: false, isReceiving: true })
})

test('a promotion goes on while the standby replays a backlog', async () => {
  await startWithBacklog()
  const options = { epoch: 1, recordNoReturn: async () => {}, timeoutMs: TIMEOUT_MS }
  expect(await promoteStandby(standby, options)).toMatchObject({ timeline: 2 })
  expect(await readLastTable()).toEqual([])
})

test('a start goes on while the server replays WAL, although the supervisor has given up', async () => {
  // Without a new checkpoint, the next start replays all segments again before it accepts connections.
  await writeSegments()
  await expect.poll(readLastTable, { timeout: 60_000 }).toEqual([])
  await pair.standby.supervise('stop')

  const start = ['timeout', '3', ...standby.supervisor.start]
  const impatient = { ...standby, supervisor: { ...standby.supervisor, start } }
  expect(await unfenceSite(impatient, 1, { timeoutMs: TIMEOUT_MS })).toMatchObject({ role: 'standby' })
})
