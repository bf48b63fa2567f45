/**
 * Background load for the failover step: many pgbench clients and a long procedure that commits repeatedly. Neither
 * touches the `writes` table, which is used to count lost writes.
 */
import { join } from 'node:path'
import { startDaemon } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { postgresCommand } from '../toolbox/postgres.ts'
import type { QuickstartSession } from './session.ts'
import { DATABASE } from './names.ts'

const PROCEDURE = `
  create table if not exists long_work (n bigint);
  create or replace procedure work_long() language plpgsql as $$
  begin
    for n in 1..10000000 loop
      insert into long_work values (n);
      if n % 10 = 0 then commit; end if;
      perform pg_sleep(0.002);
    end loop;
  end $$`

/**
 * Creates the table and procedure for the background load, and waits until the standby has them. The failback later
 * exports the rows that the failover lost, and can do so only for tables that reached the standby.
 */
export async function prepareLoad({ primary, standby }: QuickstartSession): Promise<void> {
  await primary.query(PROCEDURE)
  const hasProcedure = async () =>
    (await standby.query("select to_regproc('work_long') is not null as there"))[0]?.['there'] === true
  await until(hasProcedure, { timeoutMs: 60_000, label: 'the standby to have the procedure' })
}

/** Starts pgbench and the procedure on the primary. Both exit when that server stops. */
export async function startLoad(session: QuickstartSession): Promise<{ stop(): Promise<void> }> {
  const { primary, stack } = session
  const target = ['-h', primary.config.address, '-p', String(primary.config.port), '-U', 'postgres']
  const clients = await startDaemon(
    postgresCommand('pgbench', ['-n', '-c', '12', '-j', '1', '-T', '600', '-R', '300', ...target, DATABASE]),
    { logFile: join(stack.dir, 'load.log') },
  )
  const procedure = await startDaemon(postgresCommand('psql', [...target, '-c', 'call work_long()', DATABASE]), {
    logFile: join(stack.dir, 'procedure.log'),
  })
  const stop = async () => {
    await clients.stop({ graceMs: 2_000 })
    await procedure.stop({ graceMs: 2_000 })
  }
  stack.onStop(stop)
  return { stop }
}
