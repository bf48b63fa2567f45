/** Tests the PgBouncer step of a failover plan against a real PgBouncer and server. */
import { expect, it, onTestFinished } from 'vitest'
import { startPgBouncer } from '../../scripts/toolbox/pgbouncer.ts'
import { createCluster } from '../../scripts/toolbox/postgres.ts'
import type { PgBouncerStepConfig } from '../../src/config/schema.ts'
import { pgbouncerStep } from '../../src/failover/steps/pgbouncer.ts'
import type { StepJob } from '../../src/failover/steps/step-type.ts'
import { closeSession, connect } from '../../src/postgres/connection/client.ts'
import { until } from '../../src/util/concurrency/wait.ts'

// In PgBouncer 1.26.1, PAUSE, RESUME and RECONNECT do not end the wait of `server_login_retry`, which is 15 seconds by
// default.
it('an unplanned failover serves clients without waiting for the login retry of PgBouncer', async () => {
  const cluster = await createCluster()
  onTestFinished(() => cluster.destroy())
  const database = { host: cluster.address, port: cluster.port, dbname: 'postgres' }
  const pooler = await startPgBouncer({ database, settings: { server_login_retry: '3600' } })
  onTestFinished(() => pooler.stop())
  await pooler.query('select 1')

  await cluster.stop('immediate')
  // The first query after the crash waits in the queue, and later ones are rejected.
  let rejection = ''
  const isRejected = async () => {
    pooler.query('select 1').catch((error: Error) => (rejection = error.message))
    return rejection.includes('server_login_retry')
  }
  await until(isRejected, { timeoutMs: 30_000, label: 'PgBouncer to reject queries' })

  const step = { connection: pooler.connection('pgbouncer'), database: 'postgres' } as PgBouncerStepConfig
  const group = { clientConnection: pooler.connection() }
  const job = {
    mode: 'unplanned',
    group,
    signal: new AbortController().signal,
    requireCurrent: async () => {},
  } as StepJob
  await pgbouncerStep.run(step, job)
  await cluster.start()
  await pgbouncerStep.release?.(step, job, { releaseAt: 0, dnsCacheExpiresAt: 0 })
  expect(await pooler.query('select 1 as one')).toEqual([{ one: 1 }])
})

it('a planned switch does not take a reply to PAUSE for the end of all transactions', async () => {
  const cluster = await createCluster()
  onTestFinished(() => cluster.destroy())
  const pooler = await startPgBouncer({ database: { host: cluster.address, port: cluster.port, dbname: 'postgres' } })
  onTestFinished(() => pooler.stop())
  const application = await connect(pooler.connection(), { isPooled: true })
  onTestFinished(() => closeSession(application))
  await pooler.admin('WAIT_CLOSE postgres')
  await application.query('begin')

  const step = { connection: pooler.connection('pgbouncer'), database: 'postgres' } as PgBouncerStepConfig
  const job = { mode: 'planned', signal: new AbortController().signal, requireCurrent: async () => {} } as StepJob
  await expect(pgbouncerStep.run({ ...step, drainTimeout: '1s' }, job)).rejects.toThrow('a transaction was still open')
  await application.query('commit')
  expect(await pgbouncerStep.run({ ...step, drainTimeout: '60s' }, job)).toMatchObject({ detail: 'postgres is paused' })
  expect(await pooler.admin('SHOW SERVERS')).toEqual([])
})
