/** Tests the errors for a restored instance that exits during replay. */
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { followLog, replayFailure } from '../../../../src/drivers/postgres-physical/replay.ts'

it.each([
  [
    ['FATAL:  could not map anonymous shared memory: Cannot allocate memory', 'HINT:  Reduce shared_buffers.'],
    'PROCESS_FAILED',
    false,
  ],
  [
    ['FATAL:  database files are incompatible with server', 'DETAIL:  It was initialized with BLCKSZ 4096.'],
    'PROCESS_FAILED',
    false,
  ],
  [['LOG:  startup process (PID 7) was terminated by signal 9: Killed'], 'PROCESS_FAILED', true],
  [
    ['FATAL:  could not extend file "base/5/1": No space left on device', 'CONTEXT:  WAL redo at 0/1 for Heap/INSERT'],
    'SPACE_SHORT',
    false,
  ],
  [
    ['FATAL:  invalid page in block 0 of relation base/5/1', 'CONTEXT:  WAL redo at 0/1 for Heap/INSERT'],
    'INTEGRITY',
    false,
  ],
])('quotes %j as %s', async (lines, code, retryable) => {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-replay-'))
  onTestFinished(() => rm(dir, { recursive: true }))
  const log = [
    'FATAL:  the database system is starting up',
    ...lines,
    'FATAL:  the database system is in recovery mode',
  ]
  await writeFile(join(dir, 'log'), log.map((line) => `2026-01-15 12:00:00.000 UTC [7] ${line}\n`).join(''))
  const message = expect.stringContaining(lines.join(' ').replace('LOG:  ', ''))
  expect(replayFailure(await followLog(join(dir, 'log'))(), dir)).toMatchObject({ code, retryable, message })
})

it('takes positions and times only from the start of a message', async () => {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-replay-'))
  onTestFinished(() => rm(dir, { recursive: true }))
  const log = [
    'LOG:  redo done at 0/10',
    'WARNING:  page is not marked all-visible',
    'CONTEXT:  WAL redo at 0/20 for Transaction/PREPARE: gid [1] LOG:  redo done at 0/FF, archive recovery complete',
  ]
  await writeFile(join(dir, 'log'), log.map((line) => `2026-01-15 12:00:00.000 UTC [7] ${line}\n`).join(''))
  const { redoDone, promoted } = await followLog(join(dir, 'log'))()
  expect([redoDone, promoted]).toEqual(['0/10', undefined])
})
