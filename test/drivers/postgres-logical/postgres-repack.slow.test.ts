/** Tests backups that are taken while pg_repack runs, and so have its work objects. */
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import type { BackupResult } from '../../../src/contract/results.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { restoreFiles } from '../../../src/restore/download/plain-files.ts'
import { run } from '../../../src/util/process/run.ts'
import { contextFor, failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import { importWithDriver } from '../../support/import.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  repository,
  root,
  runInPlace,
  source,
} from '../../support/logical-cases.ts'
import { pgEnvironment, queryRows } from '../../support/session.ts'
import { openStandbyLab } from '../../support/warm-standby.ts'

/** The user's objects, some of which are named like work objects. */
const SHOP_SQL = `create table orders (id int primary key, note text); create index by_note on orders (note);
  insert into orders select n, repeat(md5(n::text), 8) from generate_series(1, 2000) n;
  create table log_1 (id int); insert into log_1 values (1); create index index_1 on log_1 (id);
  create function noop() returns trigger language plpgsql as 'begin return new; end';
  create trigger repack_trigger before insert on log_1 for each row execute function noop()`

/** Runs the statements that pg_repack runs before its swap, for a whole table and for `--only-indexes`. */
const START_REPACK_SQL = `create extension pg_repack;
  do $$ declare t record; own oid; begin
    select * into t from repack.tables where relid = 'orders'::regclass;
    execute t.create_pktype; execute t.create_log; execute t.create_trigger; execute t.enable_trigger;
    execute format('create table repack.table_%s as table orders', t.relid);
    for own in select indexrelid from pg_index where indrelid = t.relid loop
      execute repack.repack_indexdef(own, t.relid, null, false);
      execute replace(repack.repack_indexdef(own, t.relid, null, true), ' CONCURRENTLY', '');
    end loop;
  end $$;
  update orders set note = note where id <= 500`

const STATE_SQL = `select array(select c.oid::regclass::text from pg_class c join pg_namespace n on n.oid = relnamespace
      where nspname = 'repack' and relkind <> 'v') as work,
    array(select relname::text from pg_class where relnamespace = 'public'::regnamespace and relkind = 'i' order by 1) as indexes,
    array(select relname::text from pg_trigger join pg_class c on c.oid = tgrelid) as triggers,
    (select count(*)::int from public.orders) as orders`
const CLEAN = { work: [], indexes: ['by_note', 'index_1', 'orders_pkey'], triggers: ['log_1'], orders: 2000 }
/** An SQL script does not record the OIDs that identify the copies of indexes. They do no harm. */
const CLEAN_WITH_COPIES = { ...CLEAN, indexes: expect.arrayContaining(CLEAN.indexes) }
const NOTE = expect.stringMatching(/work objects of .* pg_repack\. They are left out.*trigger /)

describe.skipIf(!lookUpProgram('pg_repack.so'))('a backup during pg_repack (needs its Debian package)', () => {
  const driver = (database = 'shop') => driverOf({}, cluster.connection(database))
  let manifest: Manifest
  beforeAll(async () => {
    await openLogicalCases()
    for (const name of ['shop', 'live']) await createDatabase(name, `${SHOP_SQL}; ${START_REPACK_SQL}`)
    manifest = await takePoint(driver(), repository, nextRequest())
  })
  afterAll(closeLogicalCases)

  async function restoreToInstance(point: Manifest, options: { tables?: string[] } = {}) {
    const dir = join(root, 'instance')
    try {
      const { target, notes, warnings } = await driver().restore(contextFor(), point, source(), { dir, options })
      const depths = options.tables ? [] : (['restore', 'full'] as const)
      const checks = await Array.fromAsync(depths, (depth) =>
        driver().verify(contextFor(), point, target, { depth, checks: [] }),
      )
      const [state] = await queryRows(target.connection, STATE_SQL)
      return { state, notes, warnings, failed: failures(checks.flat()) }
    } finally {
      await driver().destroy({ dir })
    }
  }
  const listWorkTables = () => Object.keys(manifest.content?.tables ?? {}).filter((name) => name.startsWith('repack.'))

  it('has the work tables, and is verified without the work objects', async () => {
    expect([listWorkTables().length, manifest.omissions ?? []]).toEqual([2, []])
    expect(await restoreToInstance(manifest)).toEqual({ state: CLEAN, notes: [NOTE], failed: [] })
  })

  it('restores a selected table without the trigger, and a work table if it is named', async () => {
    expect((await restoreToInstance(manifest, { tables: ['public.orders'] })).state).toEqual(CLEAN)
    const { state } = await restoreToInstance(manifest, { tables: listWorkTables() })
    expect(state).toMatchObject({ work: expect.arrayContaining(listWorkTables()) })
  })

  it('is restored in place to a table that accepts writes', async () => {
    const point = await takePoint(driver('live'), repository, nextRequest())
    const steps = inPlaceOf(driver('live'))
    expect((await steps.preview(point)).difference).toMatchObject({ added: 0, changed: 2, removed: 0 })
    const { limits, notes, warnings } = await runInPlace(steps, point)
    expect(await cluster.query(STATE_SQL, 'live')).toEqual([CLEAN])
    expect([limits, notes, warnings]).toEqual([[NOTE], expect.arrayContaining([NOTE]), []])
    await cluster.query('insert into orders values (0)', 'live')
  })

  it('is restored from an imported SQL script without the work objects', async () => {
    const file = join(root, 'shop.sql')
    const env = pgEnvironment(cluster.connection('shop'))
    await run({ program: join(cluster.binDir, 'pg_dump'), args: [`--file=${file}`], env })
    const [point] = (await importWithDriver(driver(), repository, [file])) as [Manifest]
    const { state, notes, failed } = await restoreToInstance(point)
    expect([state, notes, failed]).toEqual([CLEAN_WITH_COPIES, expect.arrayContaining([NOTE]), []])
  })

  it('prints manual steps that remove the work objects', async () => {
    const into = join(root, 'files')
    await mkdir(into)
    const { next } = await restoreFiles(manifest, source(), { into, ...contextFor() })
    await cluster.query('alter database shop rename to original')
    const env = { ...pgEnvironment(cluster.connection()), PATH: `${cluster.binDir}:${process.env['PATH']}` }
    await run({ program: 'sh', args: ['-ec', next.join('\n')], env })
    expect(await cluster.query(STATE_SQL, 'shop')).toEqual([CLEAN_WITH_COPIES])
  })

  it('reports no loss when the work tables are gone, and keeps them out of a warm standby', async ({
    onTestFinished,
  }) => {
    const lab = await openStandbyLab({
      sources: { shop: { warmStandby: { server: 'root' } }, plain: { warmStandby: undefined } },
    })
    onTestFinished(() => lab.close())
    for (const name of ['shop', 'plain']) {
      await lab.write(name, SHOP_SQL)
      await lab.primary.query(START_REPACK_SQL, name)
    }
    const backUp = () => lab.run<BackupResult>('backup', 'plain')
    await backUp()
    await lab.primary.query('drop extension pg_repack cascade', 'plain')
    expect.soft(JSON.stringify([await backUp(), await lab.run('status')])).not.toMatch(/shrank|vanished/)

    await lab.backUp('shop')
    await lab.write('shop', `update orders set note = 'changed' where id = 1`)
    expect(await lab.backUp('shop')).toMatchObject({ method: 'difference' })
    const { notes, warnings } = await lab.promote('shop')
    expect(await lab.dr.query(STATE_SQL, 'shop')).toEqual([CLEAN])
    expect([notes, warnings]).toEqual([expect.arrayContaining([NOTE]), []])
  })
})
