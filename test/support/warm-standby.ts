/**
 * Two PostgreSQL servers and a worker, for sources that have a warm standby. Holdfast has no superuser unless a test
 * asks for one.
 */
import type { BackupResult } from '../../src/contract/results.ts'
import {
  type Cluster,
  type PostgresVersion,
  createAccessibleTempDir,
  createCluster,
} from '../../scripts/toolbox/postgres.ts'
import type { Snapshot } from '../../scripts/applications/oracle.ts'
import type { WarmStandbyPromotion, WarmStandbyUpdate } from '../../src/contract/warm-standby.ts'
import { compareSnapshots, takeSnapshot } from '../../scripts/applications/oracle.ts'
import { createCleanup, startWorkerProcess } from '../../scripts/quickstart/stack.ts'
import { holdfast } from './cli.ts'
import { openSourceStack } from './source-stack.ts'
import { vi } from 'vitest'
import { rm } from 'node:fs/promises'

/** The roles that both servers have. `app` owns the databases, and `reader` has privileges in them. */
const ROLES_SQL = `create role app login; create role reader login`
/**
 * The logins of the standby's server, by the name of their entry in `servers`. `owner` cannot create a temporary role.
 */
const LOGINS = { dr: 'admin', owner: 'creator', root: 'postgres' }

interface LabOptions {
  /** The further settings of each source. Its database has the same name. */
  sources: Record<string, object>
  /** The version of the standby's server. */
  version?: PostgresVersion
  sourceVersion?: PostgresVersion
  /** The `postgresql.conf` settings of both servers. */
  settings?: Record<string, string>
  repositories?: object
  sections?: object
}

export type StandbyLab = Awaited<ReturnType<typeof openStandbyLab>>

export async function openStandbyLab({
  sources,
  version,
  sourceVersion,
  settings,
  repositories,
  sections,
}: LabOptions) {
  const cleanup = createCleanup()
  try {
    const dir = await createAccessibleTempDir('hfw-')
    cleanup.add(() => rm(dir, { recursive: true, force: true }))
    const primary = await createCluster({ version: sourceVersion, settings })
    cleanup.add(() => primary.destroy())
    const dr = await createCluster({ version, settings })
    cleanup.add(() => dr.destroy())
    // The worker and the offline commands need the programs of both versions.
    vi.stubEnv('PATH', `${process.env['PATH']}:${dr.binDir}`)
    cleanup.add(async () => void vi.unstubAllEnvs())
    await primary.query(`${ROLES_SQL}; create role backup login bypassrls in role pg_read_all_data`)
    await dr.query(
      `${ROLES_SQL}; create role admin login createdb createrole in role app; create role creator login createdb in role app`,
    )

    const connect = ({ address, port }: Cluster, user: string, database: string) =>
      `host=${address} port=${port} user=${user} dbname=${database}`
    const configured: Record<string, object> = {}
    for (const [name, own] of Object.entries(sources)) {
      await primary.query(`create database ${name} owner app`)
      const common = {
        driver: 'postgres-logical',
        repository: 'hot',
        scratchDir: dir,
        freshness: 'off',
        rolePasswords: false,
      }
      configured[name] = {
        ...common,
        connection: connect(primary, 'backup', name),
        warmStandby: { server: 'dr' },
        ...own,
      }
    }
    const servers = Object.fromEntries(
      Object.entries(LOGINS).map(([name, user]) => [name, { connection: connect(dr, user, 'postgres') }]),
    )
    const stack = await openSourceStack({}, { repositories, sections: { sources: configured, servers, ...sections } })
    cleanup.add(() => stack.close())

    /** Runs a command, and returns its JSON result or its error. */
    const run = async <Result>(...args: string[]): Promise<Result> => {
      const { code, stdout, stderr } = await holdfast(['--config', stack.configFile, '--json', ...args])
      if (stdout === '') throw new Error(`holdfast ${args.join(' ')} exited with ${code}: ${stderr}`)
      return JSON.parse(stdout)
    }
    const startBackup = async (source: string, ...args: string[]) => {
      const { workflowId } = await run<{ workflowId: string }>('backup', source, '--detach', ...args)
      const backup: BackupResult = await stack.client.workflow.getHandle(workflowId).result()
      return { backup, update: stack.client.workflow.getHandle(`${workflowId}/warm-standby`) }
    }

    // The stack stops its first worker, and the cleanup stops the later ones.
    let worker = { pid: stack.workerPid, exited: stack.workerEnded }
    const replaceWorker = async () => {
      process.kill(worker.pid, 'SIGKILL')
      await worker.exited
      const started = await startWorkerProcess(dir, stack.configFile, { roles: 'control,data' })
      cleanup.add(() => started.stop())
      worker = started
    }

    return {
      replaceWorker,
      ...{ dir, primary, dr, stack, run, startBackup, close: cleanup.end },
      /** Runs SQL as the owner of the source's database. */
      write: (source: string, sql: string) => primary.query(`set role app; ${sql}`, source),
      /** Takes a backup, and waits for the update that it has started. */
      backUp: async (source: string, ...args: string[]): Promise<WarmStandbyUpdate> =>
        (await startBackup(source, ...args)).update.result(),
      promote: (source: string, ...args: string[]) =>
        run<WarmStandbyPromotion>('warm-standby', 'promote', source, ...args, '--confirm', source),
      /** Lists the differences between the promoted database and `expected`, by default the source as it is now. */
      compare: async (source: string, expected?: Snapshot) =>
        compareSnapshots(expected ?? (await takeSnapshot(primary, {}, source)), await takeSnapshot(dr, {}, source))
          .differences,
    }
  } catch (error) {
    await cleanup.end()
    throw error
  }
}

/**
 * A schema with objects that react to writes, and tables that are hard to match. `orders` is large enough for a dump in
 * several objects, and for foreign keys that are validated after the promotion.
 */
export const SHOP_SQL = `
  create extension citext; create extension btree_gist;
  create table customers (id int generated always as identity primary key, email citext not null unique, rank int unique, seen timestamptz);
  insert into customers (email, rank) select 'Customer' || n || '@example.com', n from generate_series(1, 200) n;
  create table orders (id bigserial primary key, customer int not null references customers on delete cascade, amount numeric, note text,
    doubled numeric generated always as (amount * 2) stored);
  insert into orders (customer, amount, note) select 1 + n % 200, n, repeat(md5(n::text), 3) from generate_series(1, 50000) n;
  create table audit (what text, amount float8);
  insert into audit select 'same', 0.1 from generate_series(1, 5);
  create function log_order() returns trigger language plpgsql as $$ begin insert into public.audit values (tg_op, new.amount); return new; end $$;
  create trigger log_order after insert on orders for each row execute function log_order();
  alter table orders enable always trigger log_order;
  create rule log_customer as on delete to customers do also insert into audit values ('left', old.id);
  alter table orders enable row level security;
  create policy small_orders on orders to reader using (amount < 10);
  grant select on orders to reader;
  create table visits (id int, day date, customer int references customers on delete set null, agent text, primary key (id, day)) partition by range (day);
  create table visits_old partition of visits for values from (minvalue) to ('2026-01-01');
  create table visits_new partition of visits default;
  insert into visits select n, date '2025-12-01' + n % 60, 1 + n % 200, md5(n::text) from generate_series(1, 20000) n;
  create table notes (id int primary key, body text); create table old_notes (body text, flag boolean, id int not null);
  alter table old_notes inherit notes;
  insert into notes values (1, e'tab\\there'), (2, ''), (3, null), (4, '\\.'); insert into old_notes values ('old', true, 9);
  alter table notes add constraint long_enough check (id > 2) not valid;
  create table bookings (room int, during int4range, exclude using gist (room with =, during with &&));
  insert into bookings values (1, '[1,5)'), (1, '[5,9)');
  create table documents (id int primary key, version int, content text);
  insert into documents select n, 1, (select string_agg(md5(n || '.' || i), '') from generate_series(1, 10000) i) from generate_series(1, 3) n;
  create materialized view totals as select count(*) as orders, sum(amount) as amount from orders;
  create publication shop for table only notes;
  comment on trigger log_order on orders is 'keeps the audit table'`
