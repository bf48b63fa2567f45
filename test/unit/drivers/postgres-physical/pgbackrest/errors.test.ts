import { expect, it } from 'vitest'
import { HoldfastError } from '../../../../../src/core/errors.ts'
import { translatePgbackrestError } from '../../../../../src/drivers/postgres-physical/pgbackrest/errors.ts'

const WRITE_ERROR = "ERROR: [064]: raised from local-1 protocol: unable to write '/srv/data/base/1/1255'"

// pgBackRest 2.45 prints no reason after a short write: findings/pgbackrest-short-write.sh.
it.each([
  ['', 'SPACE_SHORT'],
  [': [28] No space left on device', 'SPACE_SHORT'],
  [': [5] Input/output error', 'PROCESS_FAILED'],
])('a write error with the suffix [%s] is reported as %s', (reason, code) => {
  const error = new HoldfastError('PROCESS_FAILED', 'failed', {
    details: { exitCode: 64, stderr: `${WRITE_ERROR}${reason}\n` },
  })
  expect(translatePgbackrestError(error, 'orders')).toMatchObject({ code })
})

it.each([
  [101, 'NULL result required to complete request', 'SOURCE_UNREACHABLE', /why the server ended/],
  [
    26,
    "raised from local-1 protocol: error restoring '/d/1': actual checksum 'a' does not match expected checksum 'b'",
    'INTEGRITY',
    /not restore/,
  ],
  [95, 'raised from local-1 protocol: unable to flush', 'INTEGRITY', /not restore/],
  [
    55,
    "raised from local-1 protocol: unable to open missing file '/r/backup/orders/1F/pg_data/1.lz4' for read",
    'INTEGRITY',
    /not restore/,
  ],
  [
    55,
    "unable to open missing file '/srv/data/global/pg_control' for read",
    'SOURCE_UNFIT',
    /pg1-path.*\/srv\/data has/,
  ],
  [
    50,
    "unable to acquire lock on file '/tmp/pgbackrest/orders-backup.lock': Permission denied",
    'SOURCE_UNFIT',
    /access \/tmp\/pgbackrest/,
  ],
  [
    41,
    "unable to open file '/r/backup/orders/backup.info' for read: [13] Permission denied",
    'STORE_DENIED',
    /write \/r\/backup/,
  ],
  [46, 'unexpected control version = 1800 and catalog version = 202506291', 'VERSION_UNFIT', /release of pgBackRest/],
  [70, "link '/srv/data/a' destination '/srv/data/b' is in PGDATA", 'SOURCE_UNFIT', /pgBackRest reports/],
])('exit code %i with "%s" is reported as %s', (exitCode, text, code, next) => {
  const stderr = `ERROR: [${String(exitCode).padStart(3, '0')}]: ${text}`
  const error = translatePgbackrestError(
    new HoldfastError('PROCESS_FAILED', 'failed', { details: { exitCode, stderr } }),
    'orders',
  )
  expect(error).toMatchObject({ code, message: `pgBackRest: ${stderr}`, next: expect.stringMatching(next) })
})
