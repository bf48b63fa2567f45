/**
 * Quickstart steps 2 to 7: load data, apply schedules, take and verify two backups, and recover from operator
 * mistakes.
 */
import { listTablesToCopyBack } from '../../src/contract/table-preview.ts'
import { describeCandidate } from '../../src/contract/undo.ts'
import { formatCopyBackCommand } from '../../src/core/shell.ts'
import { formatWarning } from '../../src/core/warnings.ts'
import { run } from '../../src/util/process/run.ts'
import { reconcileSchedules } from '../../src/temporal/schedules.ts'
import { registerSearchAttributes } from '../../src/temporal/search-attributes.ts'
import { postgresCommand } from '../toolbox/postgres.ts'
import { runWorkflow, type QuickstartSession, startWriter } from './session.ts'
import { DATABASE } from './names.ts'
import { awaitWrites } from './writer-log.ts'

export async function loadData(session: QuickstartSession): Promise<string> {
  const { primary } = session
  await fillDatabase(session)
  // A light load until the crash. At its full rate, the application would take CPU time from every step.
  await startWriter(session, { pauseMs: 40 })
  const count = await awaitWrites(session.writerLog, 0, 20)
  const rows = await primary.query(`select pg_size_pretty(pg_database_size('${DATABASE}')) as size`)
  return `${String(rows[0]?.['size'])}, the sample application has committed ${count} writes`
}

/**
 * Creates the pgbench tables, the `writes` table for the simulated application, and `price_list`, which a later step
 * drops on purpose.
 */
export async function fillDatabase(session: QuickstartSession): Promise<void> {
  const { primary, scale } = session
  const { address, port } = primary.config
  session.say(`loading pgbench data at scale ${scale}`)
  await run(
    postgresCommand('pgbench', [
      '-i',
      '-q',
      '-s',
      String(scale),
      '-h',
      address,
      '-p',
      String(port),
      '-U',
      'postgres',
      DATABASE,
    ]),
    {
      timeoutMs: 900_000,
      signal: session.signal,
    },
  )
  await primary.query(
    'create table writes (id bigint primary key, note text not null, at timestamptz not null default clock_timestamp())',
  )
  await primary.query(
    'create table price_list as select n as id, md5(n::text) as name, n * 1.5 as price from generate_series(1, 5000) n; alter table price_list add primary key (id)',
  )
}

export async function applySchedules(session: QuickstartSession): Promise<string> {
  const { stack } = session
  await registerSearchAttributes(stack.client)
  const changes = await reconcileSchedules(stack.client, stack.config, { dryRun: false })
  // Run the scheduled WAL switch once now. It writes the canary, a timestamp row that the failover uses to measure data
  // loss.
  const { segment } = await runWorkflow(session, 'walSwitch', { source: 'shop' })
  return `${changes.create.length} schedules created; ${segment} archived`
}

export async function backupSources(session: QuickstartSession): Promise<string> {
  const summaries = ['shop', 'shop-logical'].map(async (source) => {
    session.say(`backing up ${source}`)
    const result = await runWorkflow(session, 'backup', { source, description: 'quickstart' })
    session.report.backups.push({
      source,
      id: result.id,
      driver: result.driver,
      storedBytes: result.storedBytes,
      seconds: result.seconds,
    })
    if (result.warnings.length > 0) session.say(`warnings: ${result.warnings.map(formatWarning).join('; ')}`)
    return `${result.driver} ${(result.storedBytes / 1e6).toFixed(0)} MB in ${result.seconds.toFixed(1)} s`
  })
  return (await Promise.all(summaries)).join(', ')
}

export async function verifyBackups(session: QuickstartSession): Promise<string> {
  const summaries = session.report.backups.map(async ({ source, id }) => {
    session.say(`verifying ${source} ${id}`)
    const verification = await runWorkflow(session, 'verifyRestore', { source, recoveryPoint: id, depth: 'full' })
    session.report.verifications.push({
      source,
      id,
      depth: verification.depth,
      ok: verification.ok,
      checks: verification.checks,
      seconds: verification.seconds,
    })
    const { passed, checks, seconds } = verification
    return `${source}: ${passed} of ${checks} checks passed in ${seconds.toFixed(1)} s`
  })
  return (await Promise.all(summaries)).join('; ')
}

/**
 * Simulates an operator mistake (a DELETE and a DROP TABLE). Then recovers a new instance to the time just before the
 * mistake, and copies the two tables back into the live database.
 */
export async function recoverFromMistake(session: QuickstartSession): Promise<string> {
  const { primary } = session
  const countRows = async () =>
    Number(
      (
        await primary.query('select (select count(*) from price_list) + (select count(*) from pgbench_branches) as n')
      )[0]?.['n'],
    )
  const expected = await countRows()
  const [{ at }] = (await primary.query(
    'select to_char(clock_timestamp() at time zone \'UTC\', \'YYYY-MM-DD"T"HH24:MI:SS.US"Z"\') as at',
  )) as [{ at: string }]
  await primary.query('begin; delete from pgbench_branches; commit')
  await primary.query('drop table price_list')
  session.say(`deleted rows and dropped a table; recovering to ${at}`)
  const report = await runWorkflow(session, 'pointInTimeRecovery', {
    source: 'shop',
    target: { time: at },
    tables: ['public.price_list', 'public.pgbench_branches'],
  })
  const found = report.tables.reduce((sum, table) => sum + table.rows, 0)
  session.report.pitr = {
    target: at,
    stoppedAt: report.stoppedAt.time ?? report.stoppedAt.lsn ?? '',
    rowsExpected: expected,
    rowsFound: found,
  }
  const tables = report.tables.map(({ name }) => name)
  session.say(formatCopyBackCommand('shop', report.instance, tables))
  await runWorkflow(session, 'copyBack', {
    source: 'shop',
    instance: report.instance,
    tables,
    requestedBy: 'quickstart',
  })
  const restoredRows = await countRows()
  if (restoredRows !== expected)
    throw new Error(`the live database has ${restoredRows} of ${expected} rows after the copy-back`)
  return `${found} of ${expected} rows recovered, WAL replay stopped at ${session.report.pitr.stoppedAt}`
}

/** Deletes a customer that no dump has, and undoes that in three tables without a time. A deliberate deletion stays. */
export async function undoTransaction(session: QuickstartSession): Promise<string> {
  const { primary } = session
  const request = { source: 'shop-logical', tables: ['public.customers'], requestedBy: 'quickstart' }
  await primary.query(`create table customers (id int primary key); insert into customers values (1), (2);
    create table invoices (id int primary key, customer int references customers on delete cascade);
    create table tickets (id int primary key, customer int references customers on delete set null);
    insert into invoices select n, 1 from generate_series(1, 891) n; insert into tickets select n, 1 from generate_series(1, 75) n`)
  await primary.query('delete from tickets where id = 75')
  await primary.query('delete from customers where id = 1')

  session.say(`deleted a new customer; holdfast restore ${request.source} --table ${request.tables[0]}`)
  const { undo, instance, tables, warnings = [] } = await runWorkflow(session, 'restore', request)
  if (!undo) throw new Error(`the transaction was not found: ${warnings.map(formatWarning).join('; ')}`)

  // The tickets get their customer back, which changes live rows and so needs the fingerprint of the database.
  const [database] = await primary.query(`select concat_ws('/', system_identifier, datname, oid) as fingerprint
    from pg_control_system(), pg_database where datname = current_database()`)
  const confirm = String(database?.['fingerprint'])
  await runWorkflow(session, 'copyBack', { ...request, instance, tables: listTablesToCopyBack(tables), confirm })
  const { length } = await primary.query('select from invoices union all select from tickets where customer = 1')
  if (length !== 891 + 74) throw new Error(`${length} of ${891 + 74} rows came back`)
  return `${describeCandidate(undo)}; all of that is undone`
}
