/** Compares the commits that the receiver finds in real WAL with those that pg_waldump prints. */
import { readdir, readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { createCluster } from '../../../scripts/toolbox/postgres.ts'
import { CommitScanner } from '../../../src/postgres/replication/commit-scanner.ts'
import { run } from '../../../src/util/process/run.ts'

it.each([undefined, 18] as const)(
  'finds each commit of PostgreSQL %s, wherever the stream is cut',
  { timeout: 120_000 },
  async (version) => {
    const settings = { wal_keep_size: '1GB', max_prepared_transactions: '1', autovacuum: 'off' }
    const cluster = await createCluster({ version, initdb: ['--wal-segsize=1'], settings })
    onTestFinished(() => cluster.destroy())
    await cluster.query('select pg_switch_wal()')
    for (const statement of [
      'create table t (id int)',
      `select pg_logical_emit_message(true, 'large', repeat('x', 2500000))`,
      'do $$ begin for i in 1..5000 loop begin insert into t values (i); exception when others then end; end loop; end $$',
      `begin; insert into t values (0); prepare transaction 'p'`,
      `commit prepared 'p'`,
      'begin; insert into t values (0); rollback; select pg_switch_wal()',
      `select pg_replication_origin_create('o'); select pg_replication_origin_session_setup('o'); insert into t values (0)`,
      'do $$ begin for i in 1..500 loop insert into t values (i); commit; end loop; end $$',
    ])
      await cluster.query(statement)
    const [{ last } = {}] = await cluster.query('select pg_walfile_name(pg_switch_wal()) as last')

    const dir = join(cluster.dataDir, 'pg_wal')
    const segments = (await readdir(dir)).filter((name) => name.length === 24 && name <= String(last)).sort()
    const scanner = new CommitScanner()
    const found = new Set<string | null>()
    for (const segment of segments) {
      const bytes = await readFile(join(dir, segment))
      scanner.startSegment()
      for (let end = 0; end < bytes.length + 29; end += 29) {
        scanner.scan(bytes.subarray(0, end))
        found.add(scanner.lastCommitAt)
      }
    }

    const args = ['--rmgr=Transaction', '-p', dir, segments[0] ?? '', String(last)]
    const { stdout } = await run(
      { program: join(cluster.binDir, 'pg_waldump'), args, env: { TZ: 'UTC' } },
      { accept: [0, 1], maxOutputBytes: 2 ** 26 },
    )
    const expected = [...stdout.matchAll(/desc: COMMIT(?:_PREPARED \d+:)? (\S+) (\S{12})(\d{3}) UTC/g)].map(
      ([, day, clock, micros]) => new Date(Date.parse(`${day}T${clock}Z`) + Math.sign(Number(micros))).toISOString(),
    )
    expect(expected.length).toBeGreaterThan(500)
    expect([...found]).toEqual([null, ...new Set(expected)])
  },
)
