/**
 * Undoes random mistakes with the commands that Holdfast prints, while an application writes and workers are killed. A
 * second server gets only the writes of the application, and all tables are compared with it.
 *
 * `HOLDFAST_TEST_MINUTES=10` repeats the rounds for that long on each version. `HOLDFAST_TEST_SEED` repeats their plans,
 * but not the timing of the writer. A failed round reports the seed that makes it the first round.
 */
import { setTimeout as delay } from 'node:timers/promises'
import { expect, it } from 'vitest'
import { createRandom, type Random } from '../../scripts/rounds/random.ts'
import { type Cluster, createCluster } from '../../scripts/toolbox/postgres.ts'
import type { CopyBackResult, RestoreReport } from '../../src/contract/results.ts'
import type { SampleRows } from '../../src/contract/table-preview.ts'
import { type Client, connect, queryColumn, queryValue } from '../../src/postgres/connection/client.ts'
import { formatWorkflowResult } from '../../src/results/format-result.ts'
import { type ContinuousInstallation, openContinuous, SOURCE } from '../support/continuous.ts'
import { buildForumSql, compareServers } from '../support/undo-rounds/forum.ts'
import { MISTAKES, type Mistake } from '../support/undo-rounds/mistakes.ts'
import { startWriter, type Write, type Writer } from '../support/undo-rounds/writer.ts'

const SEED = Number(process.env['HOLDFAST_TEST_SEED'] ?? Date.now() % 1_000_000)
const DURATION_MS = Number(process.env['HOLDFAST_TEST_MINUTES'] ?? 0) * 60_000
const MIN_ROUNDS = 4

/** Draws everything about a round that does not depend on timing. Consecutive seeds go through all mistakes. */
function planRound(seed: number) {
  const random = createRandom(seed)
  const pick = <const T>(...items: T[]) => items[random(items.length)] as T
  const mistake = MISTAKES[(seed * 8) % MISTAKES.length] as Mistake
  const batchSize = mistake.shape ? pick(undefined, undefined, 12, 1) : undefined
  const others = MISTAKES.filter(({ table, shape }) => shape && (table === 'jobs') !== (mistake.table === 'jobs'))
  return {
    seed,
    mistake,
    /** The rows of each transaction, if there are several. */
    batchSize,
    /** Another mistake in the same transaction. */
    extra: !batchSize && random(4) === 0 ? pick(...others) : undefined,
    /** The last digit of the damaged IDs. */
    digit: pick(1, 3, 5, 7, 9),
    touchesDamage: random(3) > 0,
    request: pick('table', 'table', 'range', 'ids', 'table and range'),
    kill: seed % MIN_ROUNDS === 0 ? pick('preview', 'copy-back', 'open transaction') : undefined,
    owner: pick('postgres', 'app'),
    backup: pick(undefined, undefined, SOURCE, 'orders'),
    rewrites: [random(3) === 0, random(3) === 0],
  }
}
type Plan = ReturnType<typeof planRound>

interface Round {
  site: ContinuousInstallation
  second: Cluster
  schema: string
  plan: Plan
  random: Random
  totals: Record<'rounds' | 'kills' | 'conflicts' | 'exact' | 'counters' | 'proposed' | 'notProposed', number>
  /** The plan, the commands and their output, for the message of a failure. */
  log: string[]
}

/** Commits the mistake, and returns the IDs of its transactions. */
async function makeMistake(client: Client, writer: Writer, { plan, random }: Round): Promise<number[]> {
  const { mistake, extra, digit, batchSize } = plan
  const listIds = ({ table }: Mistake) =>
    queryColumn(
      client,
      `select distinct id from ${table === 'votes' ? '(select post_id from votes) v (id)' : table} where id % 10 = ${digit} order by 1`,
    )
  const ids = await listIds(mistake)
  const xids: number[] = []
  for (let batch = ids.splice(0, batchSize ?? ids.length); batch.length > 0; batch = ids.splice(0, batchSize)) {
    await client.query('begin')
    if (random(3) === 0) await client.query(`savepoint a; delete from users where id % 40 = 2; rollback to a`)
    if (random(2) === 0) await client.query('savepoint b')
    if (extra) await client.query(extra.build((await listIds(extra)).join()))
    const { rowCount } = [await client.query(mistake.build(batch.join()))].flat().at(-1) ?? {}
    if (!batchSize || random(4) === 0) await writer.awaitAttempts(batchSize ? 1 : random(4))
    if (!batchSize && random(2) === 0) await client.query('checkpoint')

    // The application may have deleted the only row of this transaction.
    if (rowCount !== 0) xids.push(Number(await queryValue(client, 'select pg_current_xact_id()::text')))
    await client.query(rowCount === 0 ? 'rollback' : 'commit')
    if (batchSize && random(4) === 0) await writer.awaitAttempts(1)
  }
  return xids
}

/** Runs a command with `--json`. If `killAt` resolves first, it kills the worker and starts another. */
async function runCommand(round: Round, args: string[], killAt?: (signal: AbortSignal) => Promise<unknown>) {
  const { site, totals, log } = round
  const ended = new AbortController()
  const running = site.cli(...args, '--json').finally(() => ended.abort())
  log.push(`$ holdfast ${args.join(' ')}`)
  await killAt?.(ended.signal).catch((error) => ended.signal.aborted || Promise.reject(error))
  if (killAt && !ended.signal.aborted) {
    await site.kill()
    await site.start()
    totals.kills += 1
    log.push('(the worker was killed)')
  }
  const result = await running
  log.push(`exit ${result.code} ${result.stderr}`)
  return result
}

/** Previews the repair. Like a user, it checks a proposal, and names the transactions if that is not the mistake. */
async function preview(round: Round, xids: readonly number[]): Promise<RestoreReport> {
  const { site, schema, plan, random, totals, log } = round
  const table = ['--table', `${schema}.${plan.mistake.table}`]
  const ids = xids.flatMap((xid) => ['--undo', String(xid)])
  const range = xids.length > 1 && plan.mistake.table !== 'votes' ? ['--undo', `${xids[0]}..${xids.at(-1)}`] : ids
  const restore = async (options: string[], killAt?: (signal: AbortSignal) => Promise<void>) => {
    const { stdout } = await runCommand(round, ['restore', 'orders', ...options], killAt)
    const report = stdout === '' ? undefined : (JSON.parse(stdout) as RestoreReport)
    if (report) log.push(...formatWorkflowResult('restore', report))
    return report
  }
  const isMistake = ({ undo }: RestoreReport) =>
    [undo?.first?.xid ?? undo?.xid, undo?.xid, undo?.transactions].join() === [xids[0], xids.at(-1), xids.length].join()

  const options = { table, range, ids, 'table and range': [...table, ...range] }[plan.request]
  const killAt = (signal: AbortSignal) => delay(random(3000), undefined, { signal })
  let report = await restore(options, plan.kill === 'preview' ? killAt : undefined)
  if (plan.request === 'table') {
    const isProposed = report !== undefined && isMistake(report)
    totals[isProposed ? 'proposed' : 'notProposed'] += 1
    if (!isProposed && report) await site.cli('instance', 'discard', 'orders', report.instance)
    if (!isProposed) report = await restore([...table, ...range])
  }
  if (!report || !isMistake(report)) throw new Error('The preview is not that of the mistake')
  return report
}

/** Runs the copy-back that a preview prints, and confirms it. */
async function copyBack(round: Round, report: RestoreReport) {
  const { site, plan, random, log } = round
  const text = formatWorkflowResult('restore', report).join('\n')
  const [, command] = /^to copy back: holdfast (.*)$/m.exec(text) ?? []
  if (!command) throw new Error('The preview prints no copy-back')
  const [database] = await site.cluster.query(
    `select system_identifier || '/orders/' || oid as id from pg_control_system(), pg_database where datname = 'orders'`,
  )

  const isWriting = `select from pg_stat_activity where datname = 'orders' and backend_xid is not null and application_name <> 'forum'`
  const moments = {
    'copy-back': (signal: AbortSignal) => delay(random(3000), undefined, { signal }),
    async 'open transaction'(signal: AbortSignal) {
      while ((await site.cluster.query(isWriting)).length === 0) await delay(10, undefined, { signal })
      await delay(random(500), undefined, { signal })
    },
  }
  const args = [...command.split(' '), `--confirm=${database?.['id']}`]
  const { code, stdout } = await runCommand(
    round,
    args,
    plan.kill && plan.kill !== 'preview' ? moments[plan.kill] : undefined,
  )
  if (stdout === '') throw new Error('The copy-back has failed')
  const result = JSON.parse(stdout) as CopyBackResult & { samples?: SampleRows[] }
  log.push(...formatWorkflowResult('copyBack', result))
  return { code, conflicts: result.samples?.filter(({ kind }) => kind === 'conflicts') ?? [] }
}

/** Makes the mistake and repairs it, while the application writes. */
async function damageAndRepair(round: Round, [admin, first, second]: readonly [Client, Client, Client]) {
  const { site, plan, random } = round
  const { mistake, batchSize, digit, touchesDamage } = plan
  const rewrite = async (isDue?: boolean) => {
    const tables = await queryColumn(
      admin,
      `select tablename from pg_tables where schemaname = current_schema and tablename in ('${mistake.table}', 'votes')`,
    )
    if (isDue) await admin.query(`vacuum full ${tables.join()}`)
  }

  // Only a list of IDs can tell a script from the application's transactions of the same shape.
  const isDistinct = ({ shape }: Write) => !batchSize || plan.request === 'ids' || shape !== mistake.shape
  const choose = createRandom(plan.seed + 1)
  const pickAny = (count: number) => (choose(2) === 0 ? 10 * choose(count / 10) + digit : choose(count) + 1)
  const pickEven = (count: number) => 2 * choose(count / 2) + 2
  const allow = (pickId: typeof pickAny, ...effects: Write['effect'][]) => ({
    pickId,
    allows: (write: Write) => effects.includes(write.effect) && isDistinct(write),
  })
  const apart = mistake.shape ? allow(pickEven, 'adds', 'changes') : allow(pickEven, 'adds')

  const writer = startWriter(first, second, choose, allow(pickAny, 'adds', 'changes'))
  try {
    await writer.awaitAttempts(10 + random(20))
    if (plan.backup) expect([0, 3]).toContain((await site.cli('backup', plan.backup)).code)
    await rewrite(plan.rewrites[0])
    if (!touchesDamage) await writer.setScope(apart)
    const xids = await makeMistake(admin, writer, round)
    round.log.push(`transactions ${xids.join()}`)

    if (touchesDamage) await writer.setScope(allow(pickAny, 'adds', 'changes', 'takes'))
    await rewrite(plan.rewrites[1])
    await admin.query(`begin; update users set note = 'rolled back'; rollback`)
    await writer.awaitAttempts(random(20))
    const report = await preview(round, xids)
    const leftOut = report.tables?.flatMap(({ name, isLeftOut }) => (isLeftOut ? name : [])) ?? []
    return { leftOut, ...(await copyBack(round, report)) }
  } finally {
    await writer.stop()
  }
}

async function runRound(round: Round): Promise<void> {
  const { site, second, schema, plan, totals } = round
  const servers = { repaired: site.cluster, expected: second }
  for (const server of Object.values(servers))
    await server.query(
      `create schema ${schema} authorization ${plan.owner}; set role ${plan.owner}; set search_path = ${schema}; ${buildForumSql()}`,
      'orders',
    )
  await second.query(`alter table ${schema}.reviews drop constraint reviewed`, 'orders')

  const open = async (server: Cluster, actor: string) => {
    const client = await connect(server.connection('orders'))
    await client.query(`set search_path = ${schema}; set forum.actor = ${actor}; set application_name = forum`)
    return client
  }
  const clients = [
    await open(site.cluster, 'mistake'),
    await open(site.cluster, 'application'),
    await open(second, 'application'),
  ] as const
  const { code, ...explanations } = await damageAndRepair(round, clients).finally(() =>
    Promise.all(clients.map((client) => client.end())),
  )

  // Each difference needs a listed conflict, and each conflict needs the exit code 3.
  const { unexplained = [], conflict = [], counter = [] } = await compareServers(servers, schema, explanations)
  const conflicts = explanations.conflicts.flatMap(({ table, rows }) => rows.map(([key]) => `${table} ${key}`))
  expect(unexplained.slice(0, 5), `${unexplained.length} differences are not explained`).toEqual([])
  expect(code, 'the exit code').toBe(conflicts.length > 0 ? 3 : 0)
  if (!plan.touchesDamage) expect(conflicts, 'conflicts in rows that nobody has touched').toEqual([])
  totals.conflicts += new Set(conflicts).size
  totals.counters += counter.length
  totals.exact += Number(conflict.length + counter.length === 0)

  await site.discardInstances('orders')
  for (const server of Object.values(servers)) await server.query(`drop schema ${schema} cascade`, 'orders')
}

it.concurrent.for([14, 18] as const)(
  'undoes exactly the mistake, in every table, on PostgreSQL %i',
  { timeout: DURATION_MS + 900_000 },
  async (version, { onTestFinished }) => {
    const second = await createCluster({ version, dbname: 'orders' })
    onTestFinished(() => second.destroy())
    const site = await openContinuous({ version, segmentMb: 4 })
    onTestFinished(() => site.discardInstances('orders').finally(site.close))
    for (const server of [site.cluster, second]) await server.query('create role app')
    await site.install()

    const totals = { rounds: 0, kills: 0, conflicts: 0, exact: 0, counters: 0, proposed: 0, notProposed: 0 }
    for (const end = Date.now() + DURATION_MS; totals.rounds < MIN_ROUNDS || Date.now() < end; totals.rounds += 1) {
      const plan = planRound(SEED + totals.rounds + 1000 * version)
      const log = [`HOLDFAST_TEST_SEED=${SEED + totals.rounds}: ${JSON.stringify(plan)}`]
      const round = {
        site,
        second,
        schema: `forum${plan.seed}`,
        plan,
        random: createRandom(plan.seed + 2),
        totals,
        log,
      }
      await runRound(round).catch((error: Error) => {
        error.message += `\n${log.join('\n')}`
        throw error
      })
    }
    const { rounds, kills, conflicts, exact, counters, proposed, notProposed } = totals
    process.stdout.write(
      `PostgreSQL ${version}, seed ${SEED}: ${rounds} rounds (${exact} without a difference), ${kills} kills, ${conflicts} conflicts, ` +
        `${counters} counters of rows with a conflict. The search proposed ${proposed} of ${proposed + notProposed} mistakes\n`,
    )
  },
)
