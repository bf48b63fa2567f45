/** Tests that the report on a period finds databases that no source backs up. */
import { expect, it, onTestFinished } from 'vitest'
import { createCluster } from '../../../scripts/toolbox/postgres.ts'
import { findDatabasesWithoutSource } from '../../../src/monitoring/reports/backup-coverage.ts'
import { createAuditFixture } from '../../support/audit-fixture.ts'

it('names the databases without a source once per server, unless a physical backup covers the server', async () => {
  const cluster = await createCluster({ dbname: 'orders' })
  onTestFinished(() => cluster.destroy())
  for (const name of ['users', 'forgotten']) await cluster.query(`create database ${name}`)
  const logical = (database: string) => ({
    driver: 'postgres-logical',
    connection: cluster.connection(database),
    repository: 'hot',
  })
  const sources = { orders: logical('orders'), users: logical('users') }
  const { config, configure } = await createAuditFixture({ sources })
  expect(await findDatabasesWithoutSource(config)).toEqual([
    'Databases on the server of orders that belong to no source: forgotten, postgres.',
  ])

  const physical = {
    ...logical('postgres'),
    driver: 'postgres-physical',
    host: 'db1',
    stanza: 'main',
    pgbackrestConfig: '/etc/pgbackrest.conf',
  }
  expect(await findDatabasesWithoutSource(await configure({ sources: { ...sources, physical } }))).toEqual([])
})
