/** The installation of the worst day, with the facts that its steps have established. */
import { writeFile } from 'node:fs/promises'
import { join, resolve } from 'node:path'
import { createCleanup } from '../../../../scripts/quickstart/stack.ts'
import type { Cluster } from '../../../../scripts/toolbox/postgres.ts'
import { parseLsn } from '../../../../src/core/wal/lsns.ts'
import { repositorySchema } from '../../../../src/repository/config.ts'
import { initRepository } from '../../../../src/repository/stores/open.ts'
import { until } from '../../../../src/util/concurrency/wait.ts'
import { holdfast } from '../../cli.ts'
import { openContinuous, SOURCE } from '../../continuous.ts'
import { getPostponedCalendar } from '../../postpone-schedules.ts'
import { type Change, type LostHistory, readContents } from './commit-log.ts'

/** The state of one random run. All times are epoch milliseconds. */
export type Day = Awaited<ReturnType<typeof openDay>>

/** The statement that reads the rows which the log describes. */
export const IDS_SQL = 'select id from public.invoices order by id'

/**
 * Starts a server with streamed WAL, a repository and a replica, and takes the first backups.
 *
 * @param say - Receives every command with its output.
 */
export async function openDay(cleanups: (() => unknown)[], say: (line: string) => void) {
  const cleanup = createCleanup()
  cleanups.push(() => cleanup.end())
  const site = await openContinuous()
  cleanup.add(site.close)

  // Only a dump of some size is stored as a delta.
  await site.cluster.query('create table ballast as select md5(n::text) from generate_series(1, 100000) n', 'orders')

  const folders = { hot: '', dr: join(site.home, 'dr') }
  const replica = { type: 'folder', path: folders.dr }
  const id = await initRepository(repositorySchema.parse(replica))
  await site.install(({ repositories, sources }) => {
    folders.hot = resolve(site.home, repositories.hot.path)
    repositories.dr = { ...replica, id }
    for (const name of [SOURCE, 'all-databases']) {
      sources[name].replicas = [{ to: 'dr', schedule: { calendar: getPostponedCalendar() } }]
      sources[name].retention = { keepLast: 2 }
    }
  })
  const kit = { file: join(site.home, 'kit.age'), passphraseFile: join(site.home, 'phrase') }
  await writeFile(kit.passphraseFile, 'a long passphrase for the test\n')
  await site.cli('keys', 'export', kit.file, '--passphrase-file', kit.passphraseFile)

  /** Runs a command with `--json`. `isDone` is true for the exit codes that claim that the work was done. */
  async function run(...args: string[]) {
    const { code, stdout, stderr } = await holdfast([...args, '--json'])
    const text = stdout.replace(/\n */g, ' ') + stderr
    say(`${args.join(' ')}: exit ${code}\n${text.slice(0, 8000)}`)
    if (/looks like a bug|"UNEXPECTED"/.test(text)) throw new Error(`An error blames a bug: ${text}`)
    return { code, isDone: code === 0 || code === 3, value: JSON.parse(stdout || '{}'), text }
  }

  const day = {
    ...{ site, cleanup, folders, kit, run, say },
    command: (...args: string[]) => run('--config', join(site.home, 'holdfast.yaml'), ...args),
    primary: site.cluster as Cluster,
    timeline: 1,
    /** The current history, and the histories that failovers have discarded. */
    changes: [] as Change[],
    lost: [] as LostHistory[],
    /** Times between two changes. */
    moments: [] as number[],
    /** The base backups that the steps have taken, and the start of the last failover. */
    bases: [] as { from: number; to: number }[],
    failedOverAt: 0,
    /** The replica has all WAL up to this time, and a base backup before it. */
    replicatedAt: 0,
    /** Numbers the rows, the databases and the folders. */
    counter: 0,
    comparisons: 0,

    /** Runs `act`, logs the rows that the database has afterwards, and marks a moment. */
    async change(database: string, ids: number[] | undefined, act: () => Promise<unknown>) {
      const from = Date.now()
      await act()
      const to = Date.now() + 1
      day.changes.push({ database, from, to, ids, lsn: parseLsn(await day.readLsn()) })
      await until(() => Date.now() > to + 4, { timeoutMs: 1_000, everyMs: 1, label: 'the next moment' })
      day.moments.push(to + 2)
    },
    readLsn: async (): Promise<string> =>
      String((await day.primary.query('select pg_current_wal_flush_lsn() as lsn'))[0]?.['lsn']),
    listDatabases: (): string[] => [...readContents(day.changes).keys()],

    /** Waits until the server has seen that the receiver stored all its WAL. */
    async awaitStored() {
      const sql = `select from pg_stat_replication where write_lsn >= '${await day.readLsn()}'`
      const isStored = async () => (await day.primary.query(sql)).length > 0
      await until(isStored, { timeoutMs: 180_000, everyMs: 300, label: 'the WAL' })
    },
  }

  // A restore cannot reach the first second after a base backup.
  const readyAt = Date.now() + 1_000
  await until(() => Date.now() > readyAt, { timeoutMs: 5_000, label: 'the start of the window' })
  await day.change('orders', [], async () => {})
  return day
}
