/**
 * Compares promoted warm standbys with their source, after random writes, changes of the schema and the roles, and
 * killed workers. The oracle reads the catalogs and the rows of both databases itself. `HOLDFAST_TEST_MINUTES=20`
 * repeats the rounds for that long, and `HOLDFAST_TEST_SEED` repeats a run. `HOLDFAST_TEST_STANDBY_VERSION=18` gives
 * the standby a newer major version than the source.
 */
import { setTimeout as delay } from 'node:timers/promises'
import pg from 'pg'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { createRandom } from '../../scripts/rounds/random.ts'
import type { PostgresVersion } from '../../scripts/toolbox/postgres.ts'
import { SHOP_SQL, type StandbyLab, openStandbyLab } from '../support/warm-standby.ts'

const SEED = Number(process.env['HOLDFAST_TEST_SEED'] ?? Date.now() % 1_000_000)
const DURATION_MS = Number(process.env['HOLDFAST_TEST_MINUTES'] ?? 0) * 60_000
const STANDBY_VERSION = (Number(process.env['HOLDFAST_TEST_STANDBY_VERSION']) || undefined) as
  | PostgresVersion
  | undefined
const BACKUPS_PER_ROUND = 8

const random = createRandom(SEED)
const pick = <T>(choices: readonly T[]): T => choices[random(choices.length)] as T
const counts = { promotions: 0, differences: 0, rebuilds: 0, kills: 0, writes: 0, validations: 0, roleChanges: 0 }
let lab: StandbyLab

/** Holdfast creates these roles on the standby's server, so its updates must keep them equal to the source's. */
const GROUPS = ['clerks', 'auditors']
const USERS = ['alice', 'bob', 'carol']

beforeAll(async () => {
  lab = await openStandbyLab({ version: STANDBY_VERSION, sources: { shop: { shrinkThreshold: 'off' } } })
  // Otherwise the first CLUSTER would change the schema.
  await lab.write('shop', `${SHOP_SQL}; alter table orders cluster on orders_pkey`)
  await lab.primary.query([...GROUPS, ...USERS].map((role) => `create role ${role}`).join(';'))
  await lab.write('shop', `grant select on customers to ${GROUPS.join()}; grant select on notes to ${USERS.join()}`)
})
afterAll(() => lab?.close())

const TEXTS = [
  `null`,
  `''`,
  `'\\N'`,
  `'\\.'`,
  `e'a\\tb\\r\\n\\\\'`,
  `'größer 𝄞'`,
  `repeat('x', 20000)`,
  `md5(random()::text)`,
]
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
  () =>
    `update visits set day = date '2025-12-01' + ${random(60)}, agent = ${pick(TEXTS)} where id = ${random(20_000)}`,
  () => `insert into ${pick(['notes', 'old_notes'])} (id, body) values (${random(50)}, ${pick(TEXTS)})`,
  () => `delete from notes where id = ${random(50)}`,
  () => `update bookings set during = case lower(during) when 1 then '[15,19)'::int4range else '[11,15)' end;
    update bookings set during = int4range(lower(during) - 10, upper(during) - 10)`,
  () =>
    `update documents set content = overlay(content placing md5(random()::text) from ${1 + random(300_000)}) where id = ${1 + random(3)}`,
  () => `insert into orders (customer) values (1); rollback; begin`,
]

/** These keep the schema, but move or remove many rows. */
const MAINTENANCE = [
  'vacuum',
  'vacuum full orders',
  'cluster orders using orders_pkey',
  'truncate audit',
  'vacuum freeze visits',
]
const SCHEMA_CHANGES: ((name: string) => string)[] = [
  (name) => `alter table orders add ${name} int default ${random(9)}`,
  (name) => `alter table audit add ${name} jsonb default '{"b": 1.0, "a": []}'`,
  (name) => `create table ${name} as select id, email from customers`,
  (name) => `create index ${name} on visits (customer)`,
  (name) => `alter table notes add ${name} int; alter table notes drop ${name}; comment on table notes is '${name}'`,
  (name) => `create policy ${name} on orders to reader using (id = ${random(9)})`,
]

/** Tables, each with a constraint that all writes satisfy. */
const CONSTRAINTS = [
  ['orders', 'check (customer > 0)'],
  ['visits', 'check (id > 0)'],
  ['notes', 'check (id >= 0)'],
  ['orders', 'foreign key (customer) references customers'],
] as const

const ROLE_CHANGES: (() => string)[] = [
  () => `grant ${pick(GROUPS)} to ${pick(USERS)}${pick(['', ' with admin option'])}`,
  () => `revoke ${pick(['', 'admin option for '])}${pick(GROUPS)} from ${pick(USERS)}`,
  () => pick(['grant clerks to auditors', 'revoke clerks from auditors']),
  () => `alter role ${pick(USERS)} ${pick(['login', 'nologin', 'inherit', 'noinherit', 'createdb', 'nocreatedb'])}`,
  () => `alter role ${pick(USERS)} connection limit ${random(5) - 1} valid until '${pick(['infinity', '2090-01-01'])}'`,
  () =>
    `alter role ${pick(USERS)} ${pick(['', 'in database shop '])}set search_path to ${pick(['default', 'public', '"$user", other'])}`,
  () => `alter role ${pick(USERS)} set statement_timeout to ${pick(['default', `'${1 + random(9)}min'`])}`,
]

/** Describes the roles by their effective rights and by the settings that their sessions get in the database. */
const ROLES_SQL = `select rolname, rolcanlogin, rolinherit, rolcreatedb, rolconnlimit, coalesce(rolvaliduntil, 'infinity')::text as expiry,
    array(select concat_ws(' ', name, pg_has_role(r.oid, name, 'member'), pg_has_role(r.oid, name, 'usage'),
      pg_has_role(r.oid, name, 'member with admin option')) from unnest('{${GROUPS}}'::name[]) name where name <> rolname) as groups,
    array(select distinct on (split_part(item, '=', 1)) item from pg_db_role_setting, unnest(setconfig) item where setrole = r.oid
      order by split_part(item, '=', 1), setdatabase desc) as settings
  from pg_roles r where rolname = any('{${[...GROUPS, ...USERS]}}') order by 1`

/** A writer can cause a deadlock, so the statement is repeated. */
const retry = (sql: string) => expect.poll(() => lab.primary.query(sql, 'shop'), { timeout: 60_000 }).toBeDefined()

/** Adds a constraint as NOT VALID, and returns the statement that validates it. */
async function addConstraint(): Promise<string> {
  const [table, definition] = pick(CONSTRAINTS)
  const name = `added_${random(1e9)}`
  await retry(`set role app; alter table ${table} add constraint ${name} ${definition} not valid`)
  return `set role app; alter table ${table} validate constraint ${name}`
}

async function changeRoles(): Promise<void> {
  for (let left = random(5); left > 0; left -= 1) {
    await lab.primary.query(pick(ROLE_CHANGES)())
    counts.roleChanges += 1
  }
}

/** Writes until `signal` aborts. The pause limits the size of the differences. */
async function runWriter(signal: AbortSignal): Promise<void> {
  const client = new pg.Client({ host: lab.primary.address, port: lab.primary.port, user: 'app', database: 'shop' })
  await client.connect()
  for (; !signal.aborted; await delay(random(200)))
    await client.query(`begin; ${pick(WRITES)()}; commit`).then(
      () => (counts.writes += 1),
      // A violated constraint and a deadlock are expected.
      (error: pg.DatabaseError) =>
        /^(?:23|40)/.test(error.code ?? '') ? client.query('rollback') : Promise.reject(error),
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
async function backUpOnce({ mayRebuild, isKilled }: { mayRebuild: boolean; isKilled: boolean }): Promise<void> {
  await changeRoles()
  const isSchemaChanged = random(7) === 0
  if (isSchemaChanged) await retry(`set role app; ${pick(SCHEMA_CHANGES)(`added_${random(1e9)}`)}`)
  const maintenance = random(3) === 0 ? pick(MAINTENANCE) : undefined
  if (maintenance) await retry(maintenance)

  const { update } = await lab.startBackup('shop', '--kind', random(4) === 0 ? 'full' : 'incremental')
  const result = update.result()
  if (isKilled) await killWorkerDuring(result)
  const { method, reason, warnings, differences } = await result
  expect(warnings).toEqual([])
  expect(differences).not.toContainEqual(expect.not.objectContaining({ isAccepted: true }))
  if (!mayRebuild && !isSchemaChanged) expect(reason, maintenance).toBeUndefined()
  if (method !== 'none') counts[method === 'rebuild' ? 'rebuilds' : 'differences'] += 1
}

async function runRound(): Promise<void> {
  // The last number stands for the promotion.
  const killedAt = random(BACKUPS_PER_ROUND + 2)
  // The last number stands for the backup that meets the promotion.
  const validatedAt = 1 + random(BACKUPS_PER_ROUND)
  const validation = await addConstraint()
  const validateIfDue = async (number: number) => {
    if (number !== validatedAt) return
    await retry(validation)
    counts.validations += 1
  }

  const stop = new AbortController()
  const writers = Promise.all([runWriter(stop.signal), runWriter(stop.signal)])
  try {
    for (let number = 0; number < BACKUPS_PER_ROUND; number += 1) {
      await validateIfDue(number)
      await backUpOnce({ mayRebuild: number === 0 || number === validatedAt, isKilled: number === killedAt })
    }
  } finally {
    stop.abort()
    await writers
  }

  // The promotion meets the update of the last backup.
  await validateIfDue(BACKUPS_PER_ROUND)
  await changeRoles()
  await lab.startBackup('shop', '--kind', 'incremental')
  const promotion = lab.promote('shop')
  if (killedAt >= BACKUPS_PER_ROUND) await killWorkerDuring(promotion)
  expect((await promotion).warnings).toEqual([])
  expect(await lab.compare('shop')).toEqual([])
  expect(await lab.dr.query(ROLES_SQL)).toEqual(await lab.primary.query(ROLES_SQL))
  counts.promotions += 1

  // The roles of a promoted standby are no longer Holdfast's, so the next standby needs new ones.
  await lab.dr.query('drop database shop')
  await lab.dr.query(`drop role ${[...GROUPS, ...USERS].join()}`)
}

it(`promotes standbys that are equal to their source (seed ${SEED})`, { timeout: DURATION_MS + 600_000 }, async () => {
  const endsAt = Date.now() + DURATION_MS
  do await runRound()
  while (Date.now() < endsAt)
  console.log(counts)
  expect(counts.differences).toBeGreaterThan(0)
})
