/** Tests the barrier of physical backups while an application changes tables concurrently. */
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { POSTGRES_BIN } from '../../../scripts/toolbox/postgres.ts'
import { createRestorePointWithBarrier } from '../../../src/drivers/postgres-physical/backup-end-barrier.ts'
import { closeLogicalCases, cluster, openLogicalCases, programsWith, root } from '../../support/logical-cases.ts'

beforeAll(() => openLogicalCases())
afterAll(closeLogicalCases)

it('a backup releases its locks and retries if a TRUNCATE queues between its first read and pg_dump', async () => {
  await cluster.query('create table stage as select 1 as n')
  const psql = `${POSTGRES_BIN}/psql -XAtc`
  const binDir = await programsWith(`if mkdir ${join(root, 'once')} 2>/dev/null; then
    ${psql} 'truncate stage' >/dev/null 2>&1 &
    until ${psql} 'select 1 from pg_locks where not granted' | grep -q 1; do sleep 0.1; done
  fi`)
  const options = {
    connection: cluster.connection(),
    binDir,
    signal: new AbortController().signal,
    onProgress: () => {},
  }
  expect(await createRestorePointWithBarrier(options, 'mark')).toMatchObject({
    content: { tables: { 'public.stage': { rows: 0 } } },
  })
})
