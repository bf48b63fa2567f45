/** Tests what `init`, the status and `doctor` say about the server of a physical source. The tests build on each other. */
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { createPostgresDir } from '../../scripts/toolbox/postgres.ts'
import type { Overview } from '../../src/monitoring/status/health.ts'
import { type ContinuousInstallation, openContinuous, SOURCE } from '../support/continuous.ts'
import { buildWalLibrary } from '../support/wal-library.ts'

const WAIT = { timeout: 120_000, interval: 3_000 }
const DROP = /another installation.*pg_drop_replication_slot\('holdfast_0123456789ab'\)/s

let site: ContinuousInstallation
const sql = (text: string) => site.cluster.query(text)
const readOverview = async (): Promise<Overview> => JSON.parse((await site.cli('status', '--json')).stdout)
const readReasons = async () => (await readOverview()).reasons.filter(({ subject }) => subject === SOURCE)

beforeAll(async () => {
  site = await openContinuous()
})
afterAll(() => site?.close())

describe('the server of a physical source', { timeout: 300_000 }, () => {
  it('names the slot of a lost installation in init, the status and doctor, and keeps it', async () => {
    await sql(`select pg_create_physical_replication_slot('holdfast_0123456789ab', true)`)
    await sql('create table grown (); select pg_switch_wal(); checkpoint')
    expect((await site.install()).stdout).toMatch(DROP)
    await expect.poll(readReasons, WAIT).toMatchObject([{ code: 'slotIdle', detail: expect.stringMatching(DROP) }])
    expect((await site.cli('doctor', '--only', 'sources')).stdout).toMatch(DROP)
    await sql(`select pg_drop_replication_slot('holdfast_0123456789ab')`)
  })

  it('warns of a new tablespace, and does not blame the archiving', async () => {
    await sql(`create tablespace fast location '${await createPostgresDir(join(site.cluster.dir, 'fast'))}'`)
    await expect
      .poll(readReasons, WAIT)
      .toMatchObject([{ code: 'baseBackupBlocked', detail: expect.stringContaining('tablespaces: fast') }])
    await sql('drop tablespace fast')
  })

  it('starts a base backup for a new library with WAL records, and says that the worker lacks it', async () => {
    const [row] = await sql(`select current_setting('server_version_num')::int / 10000 as major`)
    const library = await buildWalLibrary(site.cluster.dir, Number(row?.['major']))
    await sql(`alter system set shared_preload_libraries = '${library}'`)
    await site.cluster.stop()
    await site.cluster.start()
    // A second reason, about the base backup, stays until a new one exists.
    await expect
      .poll(readReasons, WAIT)
      .toMatchObject([{ code: 'replayBlocked', detail: expect.stringContaining('the worker lacks sample_wal') }])
  })

  it('asks a data worker about a source that does not stream', async () => {
    await site.editConfig(({ sources }) => delete sources[SOURCE].wal.stream)
    await sql('alter role backup noreplication')
    const blocked = { code: 'baseBackupBlocked', detail: expect.stringContaining('alter role backup replication') }
    await expect.poll(readReasons, WAIT).toContainEqual(expect.objectContaining(blocked))
  })
})
