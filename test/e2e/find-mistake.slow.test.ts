/** Searches streamed WAL for scripts, cascades and imports, and refuses to guess. */
import { readdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { describeChange, type UndoCandidate, type WalSearch } from '../../src/contract/undo.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { type ContinuousInstallation, openContinuous, SOURCE } from '../support/continuous.ts'

let site: ContinuousInstallation

/** Runs each text in a transaction of its own. */
async function sql(...texts: string[]): Promise<void> {
  for (const text of texts) await site.cluster.query(text, 'orders')
}
const create = (table: string, rows: number) =>
  `create table ${table} (id int primary key, note text); insert into ${table} select generate_series(1, ${rows})`
const loop = (times: number, statement: string) =>
  `do $$ begin for n in 1..${times} loop ${statement}; commit; end loop; end $$`

async function search(...table: string[]): Promise<WalSearch & { proposed?: UndoCandidate }> {
  const { stdout, stderr } = await site.cli('point', 'history', 'orders', ...table, '--json')
  expect(stdout, stderr).not.toBe('')
  const { wal } = JSON.parse(stdout)
  return { ...wal, proposed: wal.candidates.find(({ xid }: UndoCandidate) => xid === wal.proposed) }
}

beforeAll(async () => {
  site = await openContinuous()
  await sql(
    ...Object.entries({ events: 9000, queue: 100, users: 60, mirrored: 50, mixed: 100, twins: 100, late: 100 }).map(
      (pair) => create(...pair),
    ),
    `create table docs (owner int references users on delete cascade);
     insert into docs select id from users, generate_series(1, case id when 50 then 229 else 2 end)`,
    `create table logs (day int) partition by list (day); create table logs_1 partition of logs for values in (1);
     create table logs_2 partition of logs for values in (2); create table logs_3 partition of logs for values in (3);
     insert into logs select day from generate_series(1, 3) day, generate_series(1, case day when 3 then 900 else 5 end)`,
  )
  await site.install()
  await sql(
    loop(7, 'delete from events where id > (n - 1) * 1000 and id <= least(n * 1000, 6200)'),
    loop(40, 'delete from queue where id = n'),
    ...[1, 2, 3, 50, 4, 5, 6].map((id) => `delete from users where id = ${id}`),
    'delete from logs where ctid in (select ctid from logs_3 limit 800) and day = 3',
    'drop table logs_1, logs_2',
    'delete from twins where id <= 30',
    'delete from twins where id > 60',
    'insert into invoices select generate_series(1, 300)',
    `select pg_replication_origin_create('publisher')`,
    `select pg_replication_origin_session_setup('publisher'); delete from mirrored where id <= 20`,
    ...[10, 20, 30, 40, 50].flatMap((id) => [
      `delete from mixed where id = ${id}`,
      `update mixed set note = 'x' where id = ${id + 1}`,
    ]),
  )
  await site.catchUp()
  await until(async () => (await search('mixed')).totals.updated === 5, { timeoutMs: 60_000, label: 'the WAL' })
}, 400_000)
afterAll(() => site?.discardInstances('orders').finally(site.close))

describe('point history', { timeout: 120_000 }, () => {
  it.each([
    ['events', 7, 'deleted 6,200 rows of public.events'],
    ['queue', 40, 'deleted 40 rows of public.queue'],
    ['users', 1, 'deleted 1 row of public.users; by cascade, deleted 229 rows of public.docs'],
    ['logs', 1, 'deleted 800 rows of public.logs'],
    ['invoices', 1, 'inserted 300 rows of public.invoices'],
  ])('proposes the mistake in %s', async (table, transactions, change) => {
    const { proposed } = await search(table)
    expect([proposed?.transactions, proposed && describeChange(proposed)]).toEqual([transactions, change])
  })

  it('lists the largest changes of the database, and marks that of a subscription', async () => {
    const { code, stdout } = await site.cli('point', 'history', 'orders')
    expect(code).toBe(0)
    expect(stdout).toMatch(/^\d+\.\.\d+ .* 7 transactions deleted 6,200 rows of public.events \(stands out\)$/m)
    expect(stdout).toContain('dropped 2 partitions of public.logs')
    expect(stdout.match(/.*from a subscription.*/g)).toEqual([expect.stringContaining('20 rows of public.mirrored')])
    expect(stdout).toMatch(/holdfast restore orders --undo \d+\.\.\d+$/m)
  })
})

describe('a restore that cannot choose', { timeout: 120_000 }, () => {
  it('lists the shapes of a range of times, without --table', async () => {
    const { from, to } = await search()
    const { code, stderr } = await site.cli('restore', 'orders', '--undo', `${from}..${to}`)
    expect([code, stderr]).toEqual([2, expect.stringMatching(/several shapes.*6,200 rows.*--undo \d+\.\.\d+/s)])
  })

  it('lists two changes that both fit, and leaves no instance', async () => {
    const { code, stderr } = await site.cli('restore', 'orders', '--table', 'twins')
    expect([code, stderr]).toEqual([2, expect.stringMatching(/Several.*40 rows.*--undo \d+.*30 rows.*--undo \d+/s)])
    expect(JSON.parse((await site.cli('instance', 'list', 'orders', '--json')).stdout).instances).toEqual([])
  })

  it('prints the command for the dump instead of using it', async () => {
    const { code, stderr } = await site.cli('restore', 'orders', '--table', 'mixed')
    expect([code, stderr]).toEqual([
      2,
      expect.stringMatching(/all the same: holdfast restore orders \d\S+ --table mixed/),
    ])
  })
})

it('warns of a subscription, and not of a script that has ended', { timeout: 120_000 }, async () => {
  await sql(loop(20, 'delete from late where id = n'))
  const late = await site.cli('restore', 'orders', '--table', 'late')
  expect(late.stdout, late.stderr).toMatch(/20 transactions .* deleted 20 rows of public.late\./)
  const { code, stdout } = await site.cli('restore', 'orders', '--table', 'mirrored')
  expect([code, stdout]).toEqual([3, expect.stringContaining('Undo it on the publisher')])
})

it('advises a search of the WAL after a table has shrunk', { timeout: 120_000 }, async () => {
  const backup = await site.cli('backup', 'orders')
  const status = await site.cli('status')
  for (const { stdout, stderr } of [backup, status]) {
    expect(stdout + stderr).toMatch(/holdfast restore orders --table public.events/)
    expect(stdout + stderr).not.toMatch(/holdfast restore orders \S+ --table/)
  }
})

it('does not turn to the dump if the replay fails', { timeout: 120_000 }, async () => {
  const files = await readdir(site.home, { recursive: true })
  for (const file of files.filter((path) => path.includes(SOURCE) && path.endsWith('base.tar.zst.age')))
    await rm(join(site.home, file))
  const { stderr } = await site.cli('restore', 'orders', '--table', 'users')
  expect(stderr).toMatch(/Cannot replay the mistake.*holdfast restore orders \d\S+ --table users/s)
})
