/** A copy-back does not fill the disk of the live server. Stand-in: the server's `df`, since a test cannot count on mounting a small disk. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { beforeAll, expect, it, vi } from 'vitest'
import { cluster, copyBack, mistake, useDatabases, values } from '../support/copy-back.ts'

useDatabases()
beforeAll(async () => {
  await cluster.stop()
  vi.stubEnv('PATH', `${cluster.socketDir}:${process.env['PATH']}`)
  await cluster.start()
  vi.unstubAllEnvs()
})

const df = (script: string) => writeFile(join(cluster.socketDir, 'df'), `#!/bin/sh\n${script}\n`, { mode: 0o755 })
const ONE_MEGABYTE = 'echo heading; echo disk 9000 8000 1000 89% /'
const table = (name: string) =>
  `create table ${name} (id int primary key, t text); insert into ${name} select n, md5(n::text) from generate_series(1, 2500) n`
const TABLES = `${table('a')}; ${table('b')}`

it('tables that fit one by one, but not together, are refused before anything is written', async () => {
  await df(ONE_MEGABYTE)
  await mistake(TABLES, 'drop table a, b')
  await expect(copyBack(['a', 'b'])).rejects.toMatchObject({ code: 'SPACE_SHORT', object: cluster.dataDir })
  expect(await values(`select count(*) from pg_tables where schemaname = 'public'`)).toEqual(['0'])
  expect(await copyBack('a')).toMatchObject({ tables: [{ rows: 2500 }] })
})

it('only the missing rows need space, and each table gets its own', async () => {
  await df(ONE_MEGABYTE)
  await mistake(TABLES, 'delete from a where id <= 10; delete from b where id > 2480')
  expect(await copyBack(['a', 'b'])).toMatchObject({ tables: [{ rows: 10 }, { rows: 20 }] })
})

it('a server that cannot tell its free space gets its rows', async () => {
  await df('exit 1')
  await mistake(TABLES, 'drop table a')
  expect(await copyBack('a')).toMatchObject({ tables: [{ rows: 2500 }] })
})
