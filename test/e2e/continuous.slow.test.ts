/** Follows an installation of `init --continuous` from its first day to the removal of streaming. */
import { readdir, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { type ContinuousInstallation, openContinuous, SOURCE } from '../support/continuous.ts'
import { loseSlot } from '../support/wal-stream.ts'
import { loadConfig } from '../../src/config/load.ts'

const WAIT = { timeout: 180_000, interval: 2_000 }
let site: ContinuousInstallation
const sql = (text: string) => site.cluster.query(text, 'orders')

beforeAll(async () => {
  site = await openContinuous()
})
afterAll(() => site?.close())

describe('init --continuous', { timeout: 400_000 }, () => {
  it('offers --frequent at a provider', async () => {
    await sql('create role rds_superuser; create role rdsadmin')
    expect((await site.init()).stderr).toMatch(/allows no physical replication.*--frequent/s)
    await sql('drop role rds_superuser, rdsadmin')
  })

  it('lists all that the server lacks, and changes nothing', async () => {
    const hbaFile = join(site.cluster.dataDir, 'pg_hba.conf')
    const hba = await readFile(hbaFile, 'utf8')
    await writeFile(hbaFile, hba.replaceAll(/^host +replication.*/gm, ''))
    await sql('select pg_reload_conf()')
    await expect
      .poll(async () => (await site.init()).stderr, WAIT)
      .toMatch(/alter role backup replication.*pg_switch_wal.*host replication backup 127.0.0.1\/32.*alter system/s)
    expect([await readdir(site.home), await sql('select from pg_replication_slots')]).toEqual([[], []])
    await writeFile(hbaFile, hba)
  })

  it('verifies a base backup, and recovers an idle server to a time after its last commit', async () => {
    await site.install()
    await sql('insert into invoices values (1)')
    expect(await site.readStatus()).toMatchObject({ health: 'recoverable' })
    expect(await site.recover('--time', new Date().toISOString())).toEqual([1])
  })

  it('reports a receiver that can read the archive but not add to it, and resumes by itself', async () => {
    const setRecipients = async (recipients: string[]) =>
      site.editConfig(({ encryption }) => Object.assign(encryption, { recipients }))
    const { recipients } = (await loadConfig(join(site.home, 'holdfast.yaml'))).encryption
    // age rejects the checksum of this key.
    await setRecipients([`age1${'q'.repeat(58)}`])
    const writeAndReport = () => sql(`update invoices set note = ''`).then(() => site.cli('status'))
    await expect.poll(async () => (await writeAndReport()).stdout, WAIT).toMatch(/no WAL was streamed since.*age/s)
    await setRecipients(recipients)
    await expect.poll(site.readStatus, WAIT).toMatchObject({ health: 'recoverable' })
  })

  it('starts a base backup after a killed worker has lost its slot', async () => {
    await site.kill()
    await loseSlot(site.cluster)
    await sql('insert into invoices values (2)')
    await site.start()
    await expect.poll(site.readStatus, WAIT).toMatchObject({ window: { windows: [{}, {}], gaps: [{}] } })
    expect(await site.recover('--target', 'end-of-log')).toEqual([1, 2])
  })

  it('drops only its own slot when the source is removed', async () => {
    await sql(`select pg_create_physical_replication_slot('holdfast_of_another_installation')`)
    await site.editConfig((config) => {
      delete config.sources[SOURCE]
      delete config.sources['all-databases'].walSource
      delete config.archives
    })
    await expect
      .poll(() => sql('select slot_name from pg_replication_slots'), WAIT)
      .toEqual([{ slot_name: 'holdfast_of_another_installation' }])
  })
})
