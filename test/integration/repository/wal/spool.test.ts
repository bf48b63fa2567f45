/** Runs `wal push` and `wal fetch` through the launcher, in a directory that looks like a data directory. */
import { appendFile, mkdir, mkdtemp, readdir, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, expect, it } from 'vitest'
import { segmentName } from '../../../../src/core/wal/lsns.ts'
import { run } from '../../../../src/util/process/run.ts'
import { segmentBytes } from '../../../support/archive.ts'
import { filesBelow, writeArchiveConfig } from '../../../support/wal-shipping.ts'

const LAUNCHER = join(import.meta.dirname, '../../../../scripts/holdfast')
/** Node exits with 9 for an unknown option, so only the launcher itself can succeed with this environment. */
const WITHOUT_NODE = { NODE_OPTIONS: '--no-such-option' }
const NEEDS_NODE = 9
let dir: string
let config: string

const getName = (number: number) => segmentName({ timeline: 1, number })
const getPath = (number: number) => join(dir, 'pg_wal', getName(number))
const wal = async (args: string[], env = {}) =>
  (
    await run(
      { program: LAUNCHER, args: ['--config', config, 'wal', ...args], cwd: dir, env },
      { accept: [0, 1, 2, 4, 9] },
    )
  ).exitCode
const push = (number: number, env = {}, archive = 'shop') => wal(['push', archive, `pg_wal/${getName(number)}`], env)
const fetch = (number: number, env = {}) => wal(['fetch', 'shop', getName(number), 'pg_wal/RECOVERYXLOG'], env)
const listStored = async () => (await filesBelow(join(dir, 'store/holdfast'))).filter((file) => !file.includes('/.'))

beforeEach(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-spool-'))
  for (const folder of ['store', 'base', 'global', 'pg_wal/archive_status'])
    await mkdir(join(dir, folder), { recursive: true })
  await writeFile(join(dir, 'global/pg_control'), '')
  config = await writeArchiveConfig(dir, { type: 'folder', path: join(dir, 'store') })
  for (const number of [1, 2, 3, 4, 5]) {
    await writeFile(getPath(number), segmentBytes())
    if (number < 5) await writeFile(join(dir, `pg_wal/archive_status/${getName(number)}.ready`), '')
  }
})
afterEach(() => rm(dir, { recursive: true }))

it('confirms a ready segment once without Node, unless the file, archive or configuration has changed', async () => {
  expect(await push(1)).toBe(0)
  expect(await listStored()).toHaveLength(8)
  expect(await push(2, WITHOUT_NODE, 'other')).toBe(NEEDS_NODE)
  expect([await push(2, WITHOUT_NODE), await push(2, WITHOUT_NODE)]).toEqual([0, NEEDS_NODE])

  await run({
    program: 'sh',
    args: ['-ec', 'touch -r "$0" time; echo other 1<> "$0"; touch -r time "$0"', getPath(3)],
    cwd: dir,
  })
  expect(await push(3, WITHOUT_NODE)).toBe(NEEDS_NODE)
  await appendFile(config, '\n')
  expect(await push(4, WITHOUT_NODE)).toBe(NEEDS_NODE)
})

it('archives nothing beyond a segment that fails, and reports that failure only for its own call', async () => {
  await writeFile(getPath(3), 'truncated')
  expect([await push(1), await push(2, WITHOUT_NODE), await push(3)]).toEqual([0, 0, 2])
  expect(await listStored()).toHaveLength(4)
})

it('fetches ahead, asks the store for a missing segment, and empties the spool at the end of a recovery', async () => {
  await push(1)
  expect([await fetch(1), await fetch(2, WITHOUT_NODE), await fetch(5, WITHOUT_NODE)]).toEqual([0, 0, NEEDS_NODE])
  expect((await readFile(join(dir, 'pg_wal/RECOVERYXLOG'))).equals(await readFile(getPath(2)))).toBe(true)
  expect(await wal(['fetch', 'shop', '00000002.history', 'pg_wal/RECOVERYHISTORY'])).toBe(1)
  expect(await readdir(join(dir, 'base/pgsql_tmp'))).toEqual(['pgsql_tmp_holdfast_push'])
})
