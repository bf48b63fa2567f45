/**
 * Backup, verification and restore in place with both engines of the physical PostgreSQL driver. The edge cases are in
 * the slow suite.
 */
import { join } from 'node:path'
import { expect, onTestFinished, test } from 'vitest'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { contextFor, failures } from '../../conformance/driver.ts'
import { expectSandboxed } from '../../conformance/sandbox.ts'
import { type BasebackupSource, createBasebackupSource } from '../../support/basebackup.ts'
import { createPhysicalSource } from '../../support/physical.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'

type Source = Pick<BasebackupSource, 'root' | 'cluster' | 'driver' | 'artifacts' | 'destroy'> & {
  backUp(): Promise<Manifest>
}

/** The defaults of initdb. The slow suite uses smaller clusters. */
const STOCK = { initdb: [], keepTemplates: true }

const UNLOGGED_NOTE = expect.stringMatching(/^unlogged tables are empty .*: \w+\.public\.cache$/)

const SOURCES: Record<string, () => Promise<Source>> = {
  pgbackrest: async () => {
    const source = await createPhysicalSource({ ...STOCK, live: true })
    return { ...source, backUp: () => source.take('20260101_000000_full', 'full') }
  },
  basebackup: async () => {
    const source = await createBasebackupSource(STOCK)
    return { ...source, backUp: () => source.take('full') }
  },
}

test.for(Object.entries(SOURCES))(
  '%s backs up a cluster, verifies the backup and restores it in place',
  async ([, open]) => {
    const { root, cluster, driver, artifacts, backUp, destroy } = await open()
    onTestFinished(destroy)
    await cluster.query(
      'create table orders as select generate_series(1, 100) as id; create unlogged table cache as select 1 as id',
    )
    const manifest = await backUp()

    const dir = join(root, 'instance')
    try {
      const { target, notes } = await driver.restore(contextFor(), manifest, artifacts, { dir })
      expect(notes).toEqual([UNLOGGED_NOTE])
      await expectSandboxed(driver.kind, target)
      const verificationChecks = [{ name: 'has all orders', sql: 'select count(*) = 100 from orders' }]
      const checks = await driver.verify(contextFor(), manifest, target, { depth: 'full', checks: verificationChecks })
      expect(checks.map(({ name }) => name)).toContain('amcheck')
      expect(failures(checks)).toEqual([])
    } finally {
      await driver.destroy({ dir })
    }

    await cluster.query('drop table orders')
    const live = bindInPlace(driver, artifacts, dir)
    const fingerprint = await live.fingerprint()
    await live.check(manifest, fingerprint, {})
    const committed = await live.commit(manifest, fingerprint, (await live.stage(manifest)).staged)
    expect(committed.notes).toContainEqual(UNLOGGED_NOTE)
    await cluster.query('insert into orders values (101)')
    expect(await cluster.query('select count(*)::int as count from orders')).toEqual([{ count: 101 }])
  },
)
