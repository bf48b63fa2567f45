/**
 * Tests restores to a server with a small /dev/shm, as in a Docker container. Needs root, for the server's mount
 * namespace.
 */
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { type Cluster, createCluster, OS_USER } from '../../../scripts/toolbox/postgres.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { startDaemon } from '../../../src/util/process/run.ts'
import { nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  repository,
  runInPlace,
} from '../../support/logical-cases.ts'
import { storingScripts } from '../../support/script-source.ts'

const VERSION = '17-extensions'

/** Starts the server in a mount namespace whose /dev/shm has 64 MB. Returns a function that stops it. */
async function startWithSmallSharedMemory(server: Cluster): Promise<() => Promise<unknown>> {
  // The working directory keeps the cluster's files reachable if the tests have their temporary folder in /dev/shm.
  const script = `cd "$1" && mount -t tmpfs -o size=64m small /dev/shm && mkdir -p "$1" && mount --no-canonicalize --bind . "$1" &&
    exec setpriv --reuid ${OS_USER} --regid ${OS_USER} --init-groups --pdeathsig INT "$0/postgres" -D "$1/data"`
  const command = { program: 'unshare', args: ['--mount', 'sh', '-c', script, server.binDir, server.dir] }
  const daemon = await startDaemon(command, { logFile: server.logFile })
  await until(() => server.query('select 1').catch(() => false as const), {
    timeoutMs: 60_000,
    label: 'the server with a small /dev/shm',
  })
  return () => {
    process.kill(daemon.pid, 'SIGINT')
    return daemon.exited
  }
}

describe.skipIf(OS_USER === undefined || !lookUpProgram(`postgres-${VERSION}`))(
  'HNSW indexes on a server with 64 MB of /dev/shm',
  () => {
    let small: Cluster
    let stop: (() => Promise<unknown>) | undefined
    beforeAll(async () => {
      await openLogicalCases({ version: VERSION })
      small = await createCluster({ version: VERSION, start: false, settings: { dynamic_shared_memory_type: 'posix' } })
      stop = await startWithSmallSharedMemory(small)
      // A parallel build reserves all of maintenance_work_mem, whatever the size of the table.
      await createDatabase(
        'vectors',
        `create extension vector; create table items (v vector(3)) with (parallel_workers = 2);
       insert into items select array[i, i % 7, i % 11] from generate_series(1, 200) i;
       create index on items using hnsw (v vector_l2_ops); create index on items using hnsw (v vector_cosine_ops);
       create materialized view recent with (parallel_workers = 2) as table items; create index on recent using hnsw (v vector_l2_ops)`,
      )
    })
    afterAll(async () => {
      await stop?.()
      await small?.destroy()
      await closeLogicalCases()
    })

    it.each([
      ['archive', '64MB'],
      ['script', '64MB'],
      ['archive', '1GB'],
    ])('are restored from the %s, if the server has a maintenance_work_mem of %s', async (form, memory) => {
      await small.query(`alter role all set maintenance_work_mem = '${memory}'`)
      const driver = driverOf({ binDir: cluster.binDir }, cluster.connection('vectors'))
      const manifest = await takePoint(
        form === 'script' ? storingScripts(driver, cluster.binDir) : driver,
        repository,
        nextRequest(),
      )
      const database = `${form}_${memory.toLowerCase()}`

      const steps = inPlaceOf(driverOf({ binDir: small.binDir, jobs: 2 }, small.connection()))
      const { warnings } = await runInPlace(steps, manifest, { server: { name: 'docker', database, isSource: false } })
      expect(warnings).toEqual([])
      const sql = `select count(*)::int, (select count(*)::int from recent) as rows from pg_indexes where indexdef ~ 'hnsw'`
      expect(await small.query(sql, database)).toEqual([{ count: 3, rows: 200 }])
    })
  },
)
