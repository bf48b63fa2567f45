/** Tests backups through an address that leads to several servers. */
import { once } from 'node:events'
import { type AddressInfo, connect, createServer } from 'node:net'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { type Cluster, createCluster } from '../../../scripts/toolbox/postgres.ts'
import type { Source } from '../../../src/drivers/source.ts'
import { nextRequest, takePoint } from '../../conformance/driver.ts'
import { closeLogicalCases, cluster, driverOf, openLogicalCases, repository } from '../../support/logical-cases.ts'

describe.each([15, 18] as const)('on PostgreSQL %i', (version) => {
  let other: Cluster
  beforeAll(async () => {
    const options = { version: version === 15 ? undefined : version }
    await openLogicalCases(options)
    other = await createCluster(options)
    await cluster.query('create table t as select n, md5(n::text) from generate_series(1, 2000) n')
  })
  afterAll(() => Promise.all([closeLogicalCases(), other?.destroy()]))

  it.each([
    ['every second session', (number: number) => number % 2 === 1, false],
    ['pg_dump', (number: number) => number % 4 === 2, false],
    ['the session for pages', (number: number) => number % 4 === 2, true],
    ['only the monitor', (number: number) => number === 0, true],
  ])('a backup names the cause if %s reaches another server', async (_, isDiverted, skipPages) => {
    let sessions: number | undefined
    const balancer = createServer((client) => {
      const { port, address } = sessions !== undefined && isDiverted(sessions++) ? other : cluster
      const server = connect(port, address)
      for (const socket of [client, server])
        socket.on('error', () => {}).on('close', () => [client, server].map((end) => end.destroy()))
      client.pipe(server).pipe(client)
    }).listen(0, '127.0.0.1')
    onTestFinished(() => void balancer.close())
    await once(balancer, 'listening')

    const connection = `host=127.0.0.1 port=${(balancer.address() as AddressInfo).port} user=postgres dbname=postgres sslmode=disable`
    const driver = driverOf({ binDir: cluster.binDir, skipPages, jobs: 1 }, connection, {
      splitSizes: { own: 32_768, object: 262_144 },
    })
    const backup: Source['backup'] = (...args) => {
      sessions = 0
      return driver.backup(...args)
    }
    await expect(takePoint({ ...driver, backup }, repository, nextRequest())).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('this address has led to different servers'),
      next: expect.stringContaining('the address of one server'),
    })
  })
})
