/** What the jobs of pg_restore print at the same time. The program is a stand-in: the real one mixes its lines only by chance. */
import { expect, it } from 'vitest'
import { runRestore } from '../../../src/drivers/postgres-logical/refused.ts'

const INDEX = 'could not execute query: ERROR:  no function\nCommand was: CREATE INDEX i;\n\n\n'
const ROWS = 'COPY failed for table "t": ERROR:  bad row\n'

function refusedBy(said: string) {
  const stdin = `${said}pg_restore: warning: errors ignored on restore: 2\n`
  return runRestore({ program: 'sh', args: ['-c', 'cat >&2; exit 1'], stdin }, new AbortController().signal)
}

it.each([
  ['one prefix comes early', `pg_restore: error: pg_restore: ${INDEX}error: ${ROWS}`],
  ['both prefixes come first', `pg_restore: pg_restore: error: error: ${INDEX}${ROWS}`],
  [
    'entries are named in between',
    `pg_restore: error: ${INDEX}pg_restore: from TOC entry 7; 0 1 TABLE DATA t app\npg_restore: error: ${ROWS}`,
  ],
])('each refusal is found when %s', async (_, said) => {
  expect(await refusedBy(said)).toEqual([
    { error: 'no function', statement: 'CREATE INDEX i;' },
    { error: 'bad row', table: 't' },
  ])
})
