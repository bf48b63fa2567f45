/**
 * Compares promoted warm standbys with their source, after random writes, schema changes and killed workers. The oracle reads the catalogs
 * and the rows of both databases itself. `HOLDFAST_TEST_MINUTES=20` repeats the rounds for that long, and `HOLDFAST_TEST_SEED` repeats a run.
 */
import { setTimeout as delay } from 'node:timers/promises'
import pg from 'pg'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { createRandom } from '../../scripts/rounds/random.ts'
import { SHOP_SQL, type StandbyLab, openStandbyLab } from '../support/warm-standby.ts'

const SEED = Number(process.env['HOLDFAST_TEST_SEED'] ?? Date.now() % 1_000_000)
const DURATION_MS = Number(process.env['HOLDFAST_TEST_MINUTES'] ?? 0) * 60_000
const BACKUPS_PER_ROUND = 8

const random = createRandom(SEED)
const pick = <T>(choices: readonly T[]): T => choices[random(choices.length)] as T
const counts = { promotions: 0, differences: 0, rebuilds: 0, kills: 0, writes: 0 }
let lab: StandbyLab

beforeAll(async () => {
  lab = await openStandbyLab({ sources: { shop: { shrinkThreshold: 'off' } } })
  // Otherwise the first CLUSTER would change the schema.
  await lab.write('shop', `${SHOP_SQL}; alter table orders cluster on orders_pkey`)
})
afterAll(() => lab?.close())

const TEXTS = [`null`, `''`, `'\\N'`, `'\\.'`, `e'a\\tb\\r\\n\\\\'`, `'größer 𝄞'`, `repeat('x', 20000)`, `md5(random()::text)`]
const NUMBERS = ['null', '0', `'-0'`, '1.0', '1.00', `'NaN'`, '1e-30', 'random()']
const someOrders = () => `id between ${random(50_000)} and ${random(50_000)} and id % ${50 + random(500)} = 0`

/** Each returns one transaction. A constraint may reject it. */
const WRITES: (() => string)[] = [
  () => `insert into orders (customer, amount, note) values (${1 + random(200)}, ${pick(NUMBERS)}, ${pick(TEXTS)})`,
  () => `update orders set amount = ${pick(NUMBERS)}, note = ${pick(TEXTS)} where id = ${random(50_000)}`,
  () => `update orders set amount = amount + 1 where ${someOrders()}`,
  () => `update orders set id = -id where id = ${random(50_000)}`,
  () => `delete from orders where id = ${random(50_000)}`,
  () => `insert into audit select ${pick(TEXTS)}, ${pick(NUMBERS)} from generate_series(1, 3)`,
  () => `delete from audit where ctid in (select ctid from audit offset ${random(100)} limit 4)`,
  () =>
    `update customers set email = swap.email from (select upper(email) as email, id from customers) swap where swap.id = customers.id and swap.id = ${random(200)}`,
  () => `update customers set rank = -rank where rank in (1, 2); update customers set rank = 3 + rank where rank < 0`,
  () => `update customers set seen = ${pick(['now()', `'infinity'`, `'0044-03-15 BC'`])} where id = ${random(200)}`,
  () => `update visits set day = date '2025-12-01' + ${random(60)}, agent = ${pick(TEXTS)} where id = ${random(20_000)}`,
  () => `insert into ${pick(['notes', 'old_notes'])} (id, body) values (${random(50)}, ${pick(TEXTS)})`,
  () => `delete from notes where id = ${random(50)}`,
  () => `update bookings set during = case lower(during) when 1 then '[15,19)'::int4range else '[11,15)' end;
    update bookings set during = int4range(lower(during) - 10, upper(during) - 10)`,
  () =>
    `update documents set content = overlay(content placing md5(random()::text) from ${1 + random(300_000)}) where id = ${1 + random(3)}`,
  () => `insert into orders (customer) values (1); rollback; begin`,
]

/** These keep the schema, but move or remove many rows. */
const MAINTENANCE = ['vacuum', 'vacuum full orders', 'cluster orders using orders_pkey', 'truncate audit', 'vacuum freeze visits']
const SCHEMA_CHANGES: ((name: string) => string)[] = [
  (name) => `alter table orders add ${name} int default ${random(9)}`,
  (name) => `alter table audit add ${name} jsonb default '{"b": 1.0, "a": []}'`,
  (name) => `create table ${name} as select id, email from customers`,
  (name) => `create index ${name} on visits (customer)`,
  (name) => `alter table notes add ${name} int; alter table notes drop ${name}; comment on table notes is '${name}'`,
  (name) => `create policy ${name} on orders to reader using (id = ${random(9)})`,
]

/** Writes until `signal` aborts. The pause limits the size of the differences. */
async function runWriter(signal: AbortSignal): Promise<void> {
  const client = new pg.Client({ host: lab.primary.address, port: lab.primary.port, user: 'app', database: 'shop' })
  await client.connect()
  for (; !signal.aborted; await delay(random(200)))
    await client.query(`begin; ${pick(WRITES)()}; commit`).then(
      () => (counts.writes += 1),
      // A violated constraint and a deadlock are expected.
      (error: pg.DatabaseError) => (/^(?:23|40)/.test(error.code ?? '') ? client.query('rollback') : Promise.reject(error)),
    )
  await client.end()
}

/** Kills the worker at a random time after `action` has begun to use the standby, unless the action ends first. */
async function killWorkerDuring(action: Promise<unknown>): Promise<void> {
  let isDone = false
  const done = Promise.allSettled([action]).then(() => (isDone = true))
  const isLocked = async () => (await lab.dr.query(`select from pg_locks where locktype = 'advisory'`)).length > 0
  await expect.poll(async () => isDone || (await isLocked()), { timeout: 60_000, interval: 20 }).toBe(true)
  await Promise.race([done, delay(random(1_500))])
  if (isDone) return
  counts.kills += 1
  await lab.replaceWorker()
}

/** Takes a backup while the writers run. A rebuild without a reason would hide a fault of the difference. */
async function backUpOnce({ isFirst, isKilled }: { isFirst: boolean; isKilled: boolean }): Promise<void> {
  const isSchemaChanged = random(7) === 0
  const retry = (sql: string) => expect.poll(() => lab.primary.query(sql, 'shop'), { timeout: 60_000 }).toBeDefined()
  if (isSchemaChanged) await retry(`set role app; ${pick(SCHEMA_CHANGES)(`added_${random(1e9)}`)}`)
  const maintenance = random(3) === 0 ? pick(MAINTENANCE) : undefined
  if (maintenance) await retry(maintenance)

  const { update } = await lab.startBackup('shop', '--kind', random(4) === 0 ? 'full' : 'incremental')
  const result = update.result()
  if (isKilled) await killWorkerDuring(result)
  const { method, reason, warnings } = await result
  expect(warnings).toEqual([])
  if (!isFirst && !isSchemaChanged) expect(reason, maintenance).toBeUndefined()
  if (method !== 'none') counts[method === 'rebuild' ? 'rebuilds' : 'differences'] += 1
}

async function runRound(): Promise<void> {
  // The last number stands for the promotion.
  const killedAt = random(BACKUPS_PER_ROUND + 2)
  const stop = new AbortController()
  const writers = Promise.all([runWriter(stop.signal), runWriter(stop.signal)])
  try {
    for (let number = 0; number < BACKUPS_PER_ROUND; number += 1) await backUpOnce({ isFirst: number === 0, isKilled: number === killedAt })
  } finally {
    stop.abort()
    await writers
  }

  // The promotion meets the update of the last backup.
  await lab.startBackup('shop', '--kind', 'incremental')
  const promotion = lab.promote('shop')
  if (killedAt >= BACKUPS_PER_ROUND) await killWorkerDuring(promotion)
  expect((await promotion).warnings).toEqual([])
  expect(await lab.compare('shop')).toEqual([])
  counts.promotions += 1
  await lab.dr.query('drop database shop')
}

it(`promotes standbys that are equal to their source (seed ${SEED})`, { timeout: DURATION_MS + 600_000 }, async () => {
  const endsAt = Date.now() + DURATION_MS
  do await runRound()
  while (Date.now() < endsAt)
  console.log(counts)
  expect(counts.differences).toBeGreaterThan(0)
})
