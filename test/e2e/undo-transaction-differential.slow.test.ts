/**
 * Undoes random transactions from the WAL while writers run, and compares the table with a model. The model gets every
 * change but the mistake. `HOLDFAST_TEST_MINUTES=10` repeats the rounds for that long on each version, and
 * `HOLDFAST_TEST_SEED` repeats their mistakes.
 */
import { setTimeout as delay } from 'node:timers/promises'
import { expect, it } from 'vitest'
import { createRandom, type Random } from '../../scripts/rounds/random.ts'
import { withClient } from '../../src/postgres/connection/client.ts'
import { type ContinuousInstallation, openContinuous } from '../support/continuous.ts'
import { confirmRepair, previewRepair } from '../support/undo.ts'

const SEED = Number(process.env['HOLDFAST_TEST_SEED'] ?? Date.now() % 1_000_000)
const DURATION_MS = Number(process.env['HOLDFAST_TEST_MINUTES'] ?? 0) * 60_000
const ROWS = 3000
const KINDS = ['delete', 'update', 'truncate'] as const
/** Limits the rate of the writers, which share the machine with the repair. */
const WRITE_INTERVAL_MS = 25

/** Changes one row at a time, in the table and in the model. */
function write(site: ContinuousInstallation, table: string, firstId: number, signal: AbortSignal) {
  return withClient(site.cluster.connection('orders'), {}, async (client) => {
    await client.query('set search_path = public')
    for (let step = 0; !signal.aborted; step += 1) {
      const row = `id = ${Math.ceil(Math.random() * ROWS)}`
      const change = [
        `with c as (update ${table} set note = random() where ${row} returning *) update model m set note = c.note from c where m.id = c.id`,
        `with c as (insert into ${table} values (${firstId + step}, 'new') returning *) insert into model table c`,
        `with c as (delete from ${table} where ${row} returning id) delete from model where id in (table c)`,
      ][step % 3]
      const text = `begin; savepoint a; delete from ${table} where ${row}; rollback to a; ${change}; ${step % 5 ? 'commit' : 'rollback'}`
      // The mistake may have moved the row to another partition.
      await client
        .query(text)
        .catch((error) => (error.code === '40001' ? client.query('rollback') : Promise.reject(error)))
      await delay(WRITE_INTERVAL_MS)
    }
  })
}

async function runRound(site: ContinuousInstallation, round: number, random: Random): Promise<void> {
  const sql = (text: string) => site.cluster.query(text, 'orders')
  const sometimes = (text: string) => (random(2) === 0 ? text : '')
  const table = `t${String.fromCharCode(97 + (round % 26)).repeat(8)}${round}`
  const kind = KINDS[round % KINDS.length]
  const partitions =
    sometimes(`partition by range (id); create table ${table}_low partition of ${table} for values from (minvalue) to (${ROWS / 2});
    create table ${table}_high partition of ${table} default`)
  const key = kind === 'update' ? 'primary key' : sometimes('primary key')
  await sql(`create table ${table} (id int ${key}, note text) ${partitions}; truncate model;
    insert into model select n, md5(n::text) from generate_series(1, ${ROWS}) n; insert into ${table} table model`)
  if (random(4) === 0) await site.cli('backup', 'whole-server')

  const stop = new AbortController()
  const writers = Promise.all([1e6, 2e6].map((firstId) => write(site, table, firstId, stop.signal)))
  const hit = `id % 7 = ${random(7)}`
  const mistakes = {
    delete: `${sometimes(`update ${table} set note = 'doomed' where ${hit}`)}; delete from ${table} where ${hit}`,
    update: `update ${table} set note = 'wrong' where ${hit}`,
    truncate: `truncate ${table}`,
  }
  const renumber = `with c as (update ${table} set id = -id where id % 100 = 0 and not ${hit} returning id) update model set id = -id where -id in (table c)`
  const steps = [
    sometimes(`vacuum full ${table}`),
    `begin; ${sometimes(`savepoint a; lock ${table}; delete from ${table}; rollback to a`)}; ${sometimes('savepoint b')}; ${mistakes[kind ?? 'delete']};
      ${sometimes(renumber)}; ${sometimes('checkpoint')}; commit`,
    sometimes(`vacuum full ${table}`),
    sometimes(`begin; update ${table} set note = 'rolled back'; rollback`),
  ]
  const context = `seed ${SEED}, round ${round}, ${key} ${partitions}: ${steps.join('\n')}`
  try {
    for (const step of steps) await sql(step)
    const found = await previewRepair(site, table, ...(kind === 'update' ? ['--revert', 'note'] : []))
    expect(found.undo, `${context}\n${found.text}`).toBeDefined()
    await confirmRepair(site, found)
  } finally {
    stop.abort()
    await writers
  }
  const differences = `(table ${table} except all table model) union all (table model except all table ${table}) limit 5`
  expect(await sql(differences), context).toEqual([])
}

it.concurrent.for([14, 18] as const)(
  'changes exactly the rows of the mistake on PostgreSQL %i',
  { timeout: DURATION_MS + 900_000 },
  async (version, { onTestFinished }) => {
    const site = await openContinuous({ version, segmentMb: 4 })
    onTestFinished(() => site.discardInstances('orders').finally(site.close))
    await site.cluster.query('create table model (id int primary key, note text)', 'orders')
    await site.install()

    const random = createRandom(SEED + version)
    const end = Date.now() + DURATION_MS
    let round = 0
    while (round < KINDS.length || Date.now() < end) await runRound(site, round++, random)
    process.stdout.write(`PostgreSQL ${version}: ${round} rounds with the seed ${SEED}\n`)
  },
)
