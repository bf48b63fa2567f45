import { expect, it } from 'vitest'
import { HoldfastError } from '../../../src/core/errors.ts'
import { translatePgbackrestError } from '../../../src/drivers/postgres-physical/pgbackrest/errors.ts'

const WRITE_ERROR = "ERROR: [064]: raised from local-1 protocol: unable to write '/srv/data/base/1/1255'"

// pgBackRest 2.45 prints no reason after a short write: findings/pgbackrest-short-write.sh.
it.each([
  ['', 'SPACE_SHORT'],
  [': [28] No space left on device', 'SPACE_SHORT'],
  [': [5] Input/output error', 'PROCESS_FAILED'],
])('a write error with the suffix [%s] is reported as %s', (reason, code) => {
  const error = new HoldfastError('PROCESS_FAILED', 'failed', { details: { exitCode: 64, stderr: `${WRITE_ERROR}${reason}\n` } })
  expect(translatePgbackrestError(error, 'orders')).toMatchObject({ code })
})
