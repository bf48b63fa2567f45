import { mkdtemp, readdir, readFile, rm, truncate, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { afterEach, beforeEach, expect, it, onTestFinished } from 'vitest'
import { prepareStateFile } from '../../../src/temporal/state-file.ts'

let dir: string
let file: string

beforeEach(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-state-file-'))
  file = join(dir, 'temporal.db')
  const database = new DatabaseSync(file)
  database.exec('create table namespaces (data); insert into namespaces values (zeroblob(100000))')
  database.close()
})
afterEach(() => rm(dir, { recursive: true, force: true }))

it('keeps an intact file', async () => {
  expect(await prepareStateFile(file)).toBeUndefined()
  expect(await readdir(dir)).toEqual(['temporal.db'])
})

it.each([
  ['is not a database', () => writeFile(file, 'x'.repeat(5000))],
  ['is truncated', () => truncate(file, 16_384)],
  ['is empty', () => truncate(file, 0)],
])('sets a file aside that %s', async (_, damage) => {
  await damage()
  const damaged = await readFile(file)
  expect(await prepareStateFile(file)).toMatch(/^was damaged \(.+\), and was moved to /)
  expect((await readdir(dir)).sort()).toEqual(['temporal.db.damaged', 'temporal.db.incomplete'])
  expect(await readFile(`${file}.damaged`)).toEqual(damaged)
})

it('does not take a locked file for a damaged one', async () => {
  const database = new DatabaseSync(file)
  onTestFinished(() => database.close())
  database.exec('begin exclusive')
  await expect(prepareStateFile(file)).rejects.toMatchObject({
    code: 'TEMPORAL_UNREACHABLE',
    message: expect.stringContaining('locked'),
  })
  expect(await readdir(dir)).toEqual(['temporal.db'])
})
