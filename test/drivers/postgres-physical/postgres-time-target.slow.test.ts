/** Tests the search for the stop position of a target time, on the WAL of real servers. */
import { copyFile, open, readdir } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { type Cluster, createCluster } from '../../../scripts/toolbox/postgres.ts'
import type { PitrBase } from '../../../src/core/wal/pitr-plan.ts'
import { parseLsn } from '../../../src/core/wal/lsns.ts'
import { findTimeStop } from '../../../src/drivers/postgres-physical/time-target.ts'
import { quiet } from '../../support/physical.ts'
import { withClient } from '../../support/session.ts'

const NOW = `select to_char(clock_timestamp() at time zone 'UTC' + interval '2 h', 'YYYY-MM-DD"T"HH24:MI:SS.US"+02:00"') as time,
  pg_current_wal_insert_lsn()::text as lsn`
const fill = (bytes: number) => `select pg_logical_emit_message(true, 'test', repeat('x', ${bytes}))`
const insert = 'insert into orders values (1)'
/**
 * Each transaction is its statements and its end. The commit record after 280,000 subtransactions is larger than a
 * segment.
 */
const TRANSACTIONS = [
  [insert, 'commit'],
  [fill(3_500_000), 'commit'],
  [`${insert}; select pg_switch_wal()`, 'rollback'],
  [
    `do $$ begin for i in 1..280000 loop begin perform pg_logical_emit_message(true, '', ''); exception when others then end; end loop; end $$`,
    'commit',
  ],
  [insert, `prepare transaction 'a: b'`],
  // pg_waldump prints this name as it is.
  [insert, `prepare transaction E'marker: 2999-01-01 00:00:00.000000 UTC\\nsecond line'`],
  [insert, 'commit'],
] as const

describe.each([
  ['the default version', undefined],
  ['version 19', 19],
] as const)('%s of PostgreSQL', (_, version) => {
  describe.skipIf(version && !lookUpProgram(`postgres-${version}`))('findTimeStop', () => {
    let cluster: Cluster
    let segments: string[]
    let backupEnd: string
    /** A time after each transaction, and the positions between which its last record starts. */
    const moments: { time: string; from: bigint; to: bigint }[] = []
    let searches = 0
    beforeAll(async () => {
      const settings = { wal_keep_size: '1GB', autovacuum: 'off', max_prepared_transactions: '2' }
      cluster = await createCluster({ version, settings, initdb: ['--wal-segsize=1'] })
      await withClient(cluster.connection(), {}, async (client) => {
        const now = async () =>
          (await client.query<{ time: string; lsn: string }>(NOW)).rows[0] as { time: string; lsn: string }
        await client.query('create table orders (id int)')
        backupEnd = (await now()).lsn
        for (const [statements, end] of TRANSACTIONS) {
          await client.query(`begin; ${statements}`)
          const from = parseLsn((await now()).lsn)
          await client.query(end)
          const { time, lsn } = await now()
          moments.push({ time, from, to: parseLsn(lsn) })
        }
      })
      const [last] = await cluster.query('select pg_walfile_name(pg_switch_wal()) as name')
      segments = (await readdir(join(cluster.dataDir, 'pg_wal'))).filter(
        (name) => name.length === 24 && name <= String(last?.['name']),
      )
    })
    afterAll(() => cluster?.destroy())

    function search(time: string, storedAt: string, afterFetch: (to: string) => Promise<void> = async () => {}) {
      const listing = { segmentBytes: 2 ** 20, histories: {}, segments: segments.map((wal) => ({ wal, storedAt })) }
      const fetch = async (wal: string, to: string) => {
        if (segments.includes(wal)) await copyFile(join(cluster.dataDir, 'pg_wal', wal), to).then(() => afterFetch(to))
        return segments.includes(wal)
      }
      const [walDir, base] = [join(cluster.dir, `search-${++searches}`), { lsnStop: backupEnd } as PitrBase]
      const search = { ...quiet(), listing, timeline: 1, base, fetch, walDir, binDir: cluster.binDir }
      return findTimeStop(search, { time }).then(({ lsn }) => lsn)
    }

    it.each(['2001-01-01T00:00:00Z', '2999-01-01T00:00:00Z'])(
      'finds each transaction, even if the archiving time is %s',
      async (storedAt) => {
        for (const { time, from, to } of moments.slice(0, -1)) {
          const stop = parseLsn(await search(time, storedAt))
          expect([stop > from, stop <= to]).toEqual([true, true])
        }
      },
    )

    it('refuses a target after the last transaction', async () => {
      await expect(search(String(moments.at(-1)?.time), '2001-01-01T00:00:00Z')).rejects.toMatchObject({
        code: 'TARGET_NOT_REACHED',
        message: expect.stringContaining('its last transaction is from'),
      })
    })

    it('reports a damaged segment instead of stopping earlier', async () => {
      const damage = async (file: string) => {
        const handle = await open(file, 'r+')
        await handle.write('damage', 5000).finally(() => handle.close())
      }
      await expect(search(String(moments[3]?.time), '2001-01-01T00:00:00Z', damage)).rejects.toMatchObject({
        code: 'INTEGRITY',
      })
    })
  })
})
