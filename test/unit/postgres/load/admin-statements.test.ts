import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { extractAdminStatements } from '../../../../src/postgres/load/admin-statements.ts'

it('finds the owner of an object after a statement that was overwritten with spaces', async () => {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-script-'))
  onTestFinished(() => rm(dir, { recursive: true }))
  const owners = ['ALTER SCHEMA public OWNER TO app;', 'ALTER TABLE public.t OWNER TO app;']
  const file = join(dir, 'script.sql')
  await writeFile(file, ['    ', owners[0], 'CREATE TABLE public.t ();    ', owners[1], ''].join('\n'))
  expect((await extractAdminStatements(file, false)).handOver.map(({ statement }) => statement)).toEqual(owners)
})
