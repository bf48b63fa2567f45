/** Tests the synchronous replication settings and the closing of a site to clients on a real failover group. */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { createPair, type Pair, SYNCHRONOUS_STANDBY_NAMES } from '../../scripts/toolbox/pair.ts'
import { openToClients } from '../../src/failover/rebuild/close-to-clients.ts'
import { awaitStreaming, rejoinAsStandby } from '../../src/failover/rebuild/standby.ts'
import {
  inspectSynchronous,
  liftStandbyNames,
  readSynchronousState,
  restoreStandbyNames,
} from '../../src/failover/synchronous/state.ts'
import { formatConnection, queryValue } from '../../src/postgres/connection/client.ts'
import { failOver, type Side, sideOf } from '../support/failback.ts'

let pair: Pair
let east: Side
let west: Side
beforeAll(async () => {
  pair = await createPair({ synchronous: true, settings: { cluster_name: '15/Main' } })
  ;[east, west] = [sideOf(pair, pair.primary), sideOf(pair, pair.standby)]
})
afterAll(() => pair?.destroy())

test('finds each database and role whose commits do not wait for the standby', async () => {
  await east.place.query(
    `create role "Bü ""ro""" login; create role app login; alter role app set synchronous_commit = 'Remote_Apply'`,
  )
  expect((await readSynchronousState(east.site)).exceptions).toEqual([])
  await east.place.query('alter role app in database postgres set synchronous_commit = off')
  await east.place.query('alter database template1 set synchronous_commit = remote_write')
  expect((await readSynchronousState(east.site)).exceptions.sort()).toEqual([
    'synchronous_commit is off for the role app in the database postgres',
    'synchronous_commit is remote_write for the database template1',
  ])
})

test('restores a lifted setting after ALTER SYSTEM has rewritten the file, and leaves nothing behind', async () => {
  for (const _attempt of [1, 2]) expect(await liftStandbyNames(east.site)).toBe(SYNCHRONOUS_STANDBY_NAMES)
  expect(await east.place.query('show synchronous_standby_names')).toEqual([{ synchronous_standby_names: '' }])
  await east.place.query("alter system set work_mem = '5MB'")
  expect(await restoreStandbyNames(east.site)).toMatchObject({ names: SYNCHRONOUS_STANDBY_NAMES, isLifted: false })
  const autoConf = await readFile(join(east.site.dataDir, 'postgresql.auto.conf'), 'utf8')
  expect(autoConf).toContain('work_mem')
  expect(autoConf).not.toContain('standby_names')
})

test('rejoins under the cluster_name that the primary lists, and rejects clients until the site is opened', async () => {
  const names = 'FIRST 1 ("15/main")'
  await west.place.query(`alter system set synchronous_standby_names = '${names}'`)
  await west.place.query('select pg_reload_conf()')
  const hbaFile = join(east.site.dataDir, 'pg_hba.conf')
  const hba = await readFile(hbaFile, 'utf8')
  await failOver(east, west, 1)
  expect(await inspectSynchronous(east.site, 'down')).toMatchObject({
    storedSynchronous: { names: SYNCHRONOUS_STANDBY_NAMES, exceptions: [] },
  })
  await liftStandbyNames(west.site)
  expect(await restoreStandbyNames(west.site)).toMatchObject({ isLifted: true })

  expect(await rejoinAsStandby({ site: east.site, primary: west.site, epoch: 1, isClosed: true })).toEqual({})
  await awaitStreaming(west.site, east.site, { timeoutMs: 60_000, epoch: 1 })
  expect(await restoreStandbyNames(west.site)).toMatchObject({
    names,
    isLifted: false,
    standbys: [{ name: '15/Main', isOtherSite: true }],
  })
  await west.place.query('create table confirmed ()')

  const connect = () =>
    queryValue(
      formatConnection({ host: east.site.address, port: String(pair.port), user: 'Bü "ro"', dbname: 'postgres' }),
      'select 1',
    )
  await openToClients(east.site, 0)
  await expect(connect()).rejects.toThrow('pg_hba.conf rejects')
  await openToClients(east.site, 1)
  await expect.poll(connect).toBe(1)
  expect(await readFile(hbaFile, 'utf8')).toBe(hba)
})
