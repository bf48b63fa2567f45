/** Brings back large objects that were unlinked while their rows stayed, with a real server, Temporal and a worker. */
import { expect, it, onTestFinished } from 'vitest'
import { holdfast } from '../support/cli.ts'
import { openPageStack } from '../support/page-stack.ts'

it('notes the loss of large objects, and restores those that live rows refer to', { timeout: 400_000 }, async () => {
  const { cluster, stack, close } = await openPageStack()
  onTestFinished(close)
  const sql = (text: string) => cluster.query(text, 'shop')
  const cli = async (...args: string[]) => {
    const { code, stdout, stderr } = await holdfast(['--config', stack.configFile, ...args])
    expect(code, stdout + stderr).toBe(0)
    return stdout + stderr
  }
  const copyBack = (preview: string) =>
    cli(...(/to copy back: holdfast (.*)/.exec(preview)?.[1]?.split(' ') ?? []), '--yes')
  const readDocuments = () => sql('select id, lo_get(body) from docs where body is not null order by id')

  // The table is so large that a restore leaves out the rows that equal the live ones.
  await sql(`create table docs (id int primary key, body oid, padding text default repeat('.', 200));
    insert into docs (id, body) select n, case when n <= 50 then lo_from_bytea(0, int4send(n)) end from generate_series(1, 24000) n`)
  const documents = await readDocuments()
  const { id } = await stack.run('backup', { source: 'shop' })
  await sql('select lo_unlink(body) from docs where id <= 40')
  expect(await cli('backup', 'shop')).toMatch(
    new RegExp(`large objects fell from 50 to 10.*restore shop ${id} --table`),
  )
  expect(await cli('restore', 'shop', 'latest', '--table', 'docs')).toMatch(
    /40 large objects .* earlier recovery point/,
  )

  const some = await cli('restore', 'shop', id, '--table', 'docs', '--where', 'id <= 5')
  expect(await copyBack(some)).toContain('restored 5 large objects')
  const rest = await cli('restore', 'shop', id, '--table', 'docs')
  expect(await copyBack(rest)).toMatch(/restored 35 large objects.*removed the restored instance/s)
  expect(await readDocuments()).toEqual(documents)
  expect(await cli('backup', 'shop')).not.toContain('large objects')
})
