/**
 * Tests backups during which a migration commits between the snapshot and pg_dump's locks, or while pg_dump reads the
 * rows.
 */
import { readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { POSTGRES_BIN } from '../../../scripts/toolbox/postgres.ts'
import type { Source } from '../../../src/drivers/source.ts'
import { failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  openLogicalCases,
  programsWith,
  repository,
  root,
  roundTrip,
} from '../../support/logical-cases.ts'

beforeAll(() => openLogicalCases())
afterAll(closeLogicalCases)

const SCHEMA = `create type state as enum ('open', 'paid'); create type pair as (a int, b int);
  create function one() returns int language sql as 'select 1';
  create table item (id int primary key, price int, cost int default one(), code varchar(5), state state, pair pair);
  insert into item select g, g * 10, g, 'c', 'open', row(1, 2)::pair from generate_series(1, 1000) g; create index by_cost on item (cost);
  create table log (n int) partition by list (n); create table log_1 partition of log for values in (1); insert into log values (1);
  create table filler as select repeat('x', 1000) as text from generate_series(1, 300);
  create schema other; create type other.kind as enum ('a'); create table other.t (kind other.kind)`
const REPLACE_PRICE =
  'alter table item rename price to price_old; alter table item add price numeric; update item set price = price_old / 100.0'
const swap = (rename: string, a: string, b: string) =>
  `${rename} ${a} to tmp; ${rename} ${b} to ${a}; ${rename} tmp to ${b}`

let databases = 0

/** Creates a database, and programs whose pg_dump waits until `migration` was committed after the first snapshot. */
async function prepareMigration(migration: string) {
  const database = `migrated_${++databases}`
  await createDatabase(database, SCHEMA)
  const connection = cluster.connection(database)
  const [script = '', done = '', log = ''] = ['migration.sql', 'done', 'snapshots'].map((name) => join(root, name))
  await writeFile(script, migration)
  const migrate = `test -e ${done} || { ${POSTGRES_BIN}/psql -q1 -v ON_ERROR_STOP=1 "${connection}" -f ${script} && touch ${done}; }`
  const binDir = await programsWith(
    `case "$PGAPPNAME $*" in "holdfast verify"*) ;; *--snapshot*) echo "$*" >> ${log}; flock ${script} -c '${migrate}' || exit 1;; esac`,
  )
  onTestFinished(async () => {
    for (const path of [binDir, script, done, log]) await rm(path, { recursive: true, force: true })
  })
  const countSnapshots = async () => new Set((await readFile(log, 'utf8')).match(/--snapshot=\S+/g)).size
  return { database, connection, binDir, countSnapshots }
}

describe('a migration between the snapshot and the locks', () => {
  it.each([
    ['one pg_dump', { jobs: 1 }, {}],
    ['a parallel dump', { jobs: 2 }, { minParallelBytes: 10_000 }],
  ] as const)('does not make %s store values that never existed', async (_, config, tuning) => {
    const { connection, binDir } = await prepareMigration(REPLACE_PRICE)
    const driver = driverOf({ binDir, parts: ['database'], scratchDir: root, ...config }, connection, tuning)
    const { rows, checks } = await roundTrip(driver, 'select sum(price)::int as total from item')
    expect([rows, failures(checks)]).toEqual([[{ total: 50_050 }], []])
  })

  it.each([
    ['swaps two columns', swap('alter table item rename', 'price', 'cost')],
    ['adds a column', 'alter table item add note text'],
    ['drops a column', 'alter table item drop price'],
    ['drops a column and adds it again', 'alter table item drop price; alter table item add price int'],
    ['changes a type without a rewrite', 'alter table item alter code type text'],
    ['changes a default', 'alter table item alter cost set default 2'],
    ['drops an index', 'drop index by_cost'],
    ['detaches a partition', 'alter table log detach partition log_1'],
    [
      'changes the bound of a partition',
      'alter table log detach partition log_1; alter table log attach partition log_1 for values in (1, 2)',
    ],
    [
      'replaces a partitioned table',
      'alter table log rename to log_old; create table log (n int) partition by list (n)',
    ],
    ['renames an enum value', `alter type state rename value 'open' to 'new'`],
    ['drops an attribute of a composite type', 'alter type pair drop attribute a'],
    ['renames the function of a default', 'alter function one rename to first'],
  ])('starts the backup again if it %s', async (_, migration) => {
    const { connection, binDir, countSnapshots } = await prepareMigration(migration)
    await takePoint(driverOf({ binDir, parts: ['database'] }, connection), repository, nextRequest())
    expect(await countSnapshots()).toBe(2)
  })

  it('starts the backup again if it makes pg_dump fail', async () => {
    const { connection, binDir, countSnapshots } = await prepareMigration('alter table item rename price to amount')
    await takePoint(driverOf({ binDir, parts: ['database'], scratchDir: root }, connection), repository, nextRequest())
    expect(await countSnapshots()).toBe(2)
  })

  it('keeps the snapshot if it only adds objects, or changes objects that are not dumped', async () => {
    const { connection, binDir, countSnapshots } = await prepareMigration(
      `create table log_2 partition of log for values in (2); create index on item (price); alter type state add value 'sent'; analyze;
       grant select on item to public; alter table other.t add n int; alter type other.kind rename value 'a' to 'b'`,
    )
    await takePoint(
      driverOf({ binDir, parts: ['database'], schemas: ['public'] }, connection),
      repository,
      nextRequest(),
    )
    expect(await countSnapshots()).toBe(1)
  })
})

it('fails the attempt if an enum value is renamed while the rows are read', async () => {
  await createDatabase('relabelled', SCHEMA)
  const driver = driverOf({ parts: ['database'] }, cluster.connection('relabelled'))
  // The settings are stored after the locks were checked.
  const backup: Source['backup'] = (context, request, sink) =>
    driver.backup(context, request, {
      ...sink,
      storeBytes: (part) =>
        cluster.query(`alter type state rename value 'open' to 'new'`, 'relabelled').then(() => sink.storeBytes(part)),
    })
  await expect(takePoint({ ...driver, backup }, repository, nextRequest())).rejects.toMatchObject({
    code: 'SOURCE_LOCKED',
    retryable: true,
    object: 'public.state',
  })
})
