/** Measures how long a logical backup blocks the readers of a table that is truncated and refilled twice a second. */
import { setTimeout as pause } from 'node:timers/promises'
import pg from 'pg'
import { run } from '../../src/util/process/run.ts'
import { OS_USER, postgresCommand } from '../toolbox/postgres.ts'
import type { Bench } from './bench.ts'
import { connectionArgs } from './logical.ts'
import { measureInRounds, type Variant } from './rounds.ts'
import { buildComparisonRow } from './rows.ts'
import { type BenchSource, openLogicalSource } from './source.ts'

const DATABASE = 'busy'
const TABLES = 200
/** Number of backups (or plain `pg_dump` runs) in one measurement. */
const BACKUPS = 4
const REFILL_MS = 500
const REFILL = 'begin; truncate stage; insert into stage select generate_series(1, 100); commit'

export async function benchReaders(bench: Bench, source: BenchSource): Promise<void> {
  const { cluster } = source
  await cluster.query(`create database ${DATABASE}`)
  const tables = Array.from(
    { length: TABLES },
    (_, n) => `create table t${n} as select generate_series(1, 5000) n; `,
  ).join('')
  await cluster.query(`${tables} create table stage (n int)`, DATABASE)
  const connection = cluster.connection(DATABASE)
  const driver = openLogicalSource(connection, { connection: 'given', repository: 'hot', osUser: OS_USER })
  const longest: Record<string, number[]> = { 'pg_dump alone': [], backup: [] }
  const variant = (name: string, backup: () => Promise<unknown>): Variant => ({
    name,
    run: async () => {
      const waits = await measureSlowestRead(cluster, async () => {
        for (let taken = 0; taken < BACKUPS; taken++) {
          // Start each backup after a different delay. Otherwise the periodic table refills would synchronize with the
          // backups, and would rarely overlap with a short dump.
          await pause((REFILL_MS * taken) / BACKUPS)
          await backup()
        }
      })
      longest[name]?.push(waits)
    },
  })
  const dump = postgresCommand('pg_dump', [
    '-Fc',
    '-Z0',
    '--no-sync',
    '-f',
    '/dev/null',
    ...connectionArgs(source, DATABASE),
  ])
  await measureInRounds(
    [variant('pg_dump alone', () => run(dump)), variant('backup', () => source.take(driver).then(source.forget))],
    {
      ...bench,
      warm: false,
    },
  )
  bench.add(
    buildComparisonRow(
      {
        name: 'longest wait of a reader during a logical backup',
        against: `the longest wait during pg_dump to /dev/null; ${BACKUPS} runs per round, ${TABLES} tables, one of them refilled twice a second`,
        limit:
          'pg_dump holds its table locks until it ends; the TRUNCATE waits for pg_dump, and readers queue behind the TRUNCATE',
      },
      longest['backup'] ?? [],
      longest['pg_dump alone'] ?? [],
      // The extra second is allowed because a backup compresses, encrypts and uploads while it holds its locks.
      { factor: 1, plusSeconds: 1 },
    ),
  )
}

/**
 * Measures how long `work` blocks readers. While `work` runs, one client repeatedly refills the table `stage` and
 * another client reads the table. Returns the duration of the slowest read in seconds.
 */
async function measureSlowestRead(
  { address, port, user }: BenchSource['cluster'],
  work: () => Promise<void>,
): Promise<number> {
  const [writer, reader] = [0, 1].map(() => new pg.Client({ host: address, port, user, database: DATABASE })) as [
    pg.Client,
    pg.Client,
  ]
  await Promise.all([writer.connect(), reader.connect()])
  let working = true
  let longest = 0
  const write = async () => {
    while (working) {
      await writer.query(REFILL)
      await pause(REFILL_MS)
    }
  }
  const read = async () => {
    while (working) {
      const from = performance.now()
      await reader.query('select count(*) from stage')
      longest = Math.max(longest, (performance.now() - from) / 1000)
      await pause(5)
    }
  }
  const clients = [write(), read()]
  try {
    await work()
  } finally {
    working = false
    await Promise.allSettled(clients)
    await Promise.all([writer.end(), reader.end()])
  }
  return longest
}
