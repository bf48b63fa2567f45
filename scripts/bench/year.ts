import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { parse } from 'yaml'
import { FREQUENT_POLICY } from '../../src/cli/init/create-installation.ts'
import { loadConfig } from '../../src/config/load.ts'
import { logicalSource } from '../../src/config/schema.ts'
import type { BackupResult } from '../../src/contract/results.ts'
import { EXIT } from '../../src/core/errors.ts'
import { formatBytes } from '../../src/core/format.ts'
import type { Overview } from '../../src/monitoring/status/health.ts'
import { createVerifier } from '../../src/repository/catalog/signing.ts'
import { run } from '../../src/util/process/run.ts'
import { openServices } from '../../workers/services.ts'
import { freePort } from '../toolbox/ports.ts'
import { AGED_ARCHIVE, ageRepository, type SampleRecords } from './aged-repository.ts'
import type { Bench } from './bench.ts'
import { configureHoldfast, installPackage } from './installation.ts'
import { DATABASE } from './names.ts'
import { createDumpWorkload } from './restic-workloads.ts'
import { buildBytesRow, round } from './rows.ts'
import { type CountedRequest, describeRequests, startCountedBucket } from './s3-requests.ts'
import { loadInventories } from '../../src/config/discovery/load-inventories.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { createKeys } from '../installation.ts'

/** The minutes at rest in each round. Three rounds cover the longest interval of the routine reads. */
const REST_MINUTES = 5
const SCRAPE_INTERVAL_MS = 15_000

type YearStack = Awaited<ReturnType<typeof startYearStack>>
type YearInstallation = Awaited<ReturnType<typeof configureInstallation>>

export async function benchYear(bench: Bench): Promise<void> {
  const stack = await startYearStack(bench)
  const samples = await measureDelta(stack)
  const early = await measureDay(stack, samples, 30)
  await early.up.stop({ graceMs: 60_000 })
  const late = await measureDay(stack, samples, 365)

  const { auditBytes, reportBytes, keepListBytes, points } = late.aged
  const names = {
    name: 'audit log after a year, with its deletion records',
    against: 'the same log with the first 100 kept recovery points in each retention record',
    limit: `signed records without reports would have ${formatBytes(auditBytes - reportBytes)}; ${points.join(' to ')} recovery points are kept`,
  }
  bench.add(buildBytesRow(names, [auditBytes], [auditBytes + keepListBytes], 0.1))
  for (const command of ['backup', 'status', 'audit page'] as const)
    bench.add({
      name: `requests on day 365 against day 30: ${command}`,
      against: `day 30: ${describeTraffic(early.requests[command])}`,
      limit: `day 365: ${describeTraffic(late.requests[command])}`,
      value: round(late.requests[command].length / early.requests[command].length, 2),
      goal: 1.2,
      goalText: '1.2',
    })
  await measureRest(stack, late.installation)
}

const sumBytes = (requests: CountedRequest[]): number => requests.reduce((sum, { bytes }) => sum + bytes, 0)
const describeTraffic = (requests: CountedRequest[]): string =>
  `${requests.length} (${describeRequests(requests)}), ${formatBytes(sumBytes(requests))} down`

async function startYearStack(bench: Bench) {
  const { repository: bucket, folder, count } = await startCountedBucket(bench)
  const { data, changes, reset } = await createDumpWorkload(bench)
  await reset()
  const connection = data.cluster.connection(DATABASE)
  const source = { driver: 'postgres-logical', connection, repository: 'hot', ...parse(FREQUENT_POLICY) }
  const holdfast = await installPackage(bench)
  return { bench, folder, count, bucket, source, holdfast, change: changes[0]?.apply, ...(await createKeys(bench.dir)) }
}

/** Writes a configuration with its own prefix in the bucket. */
async function configureInstallation(
  { bench, bucket, source, holdfast, keys, count, change }: YearStack,
  name: string,
) {
  const port = await freePort()
  const physical = { driver: 'postgres-physical', engine: 'basebackup', wal: { archive: AGED_ARCHIVE } }
  const configured = await configureHoldfast(bench, holdfast, name, {
    temporal: { address: `127.0.0.1:${await freePort()}` },
    repositories: { hot: { ...bucket, prefix: name } },
    archives: { [AGED_ARCHIVE]: { repository: 'hot' } },
    ...keys,
    sources: {
      server: { ...source, allDatabases: { exclude: ['postgres'] } },
      [AGED_ARCHIVE]: { ...physical, connection: source.connection, repository: 'hot' },
    },
  })
  const file = join(bench.dir, name, 'holdfast.yaml')
  const backUp = (...args: string[]) => configured.run<BackupResult>('backup', DATABASE, ...args)
  return {
    config: await loadConfig(file),
    async start() {
      const up = await configured.start(['up', '--port', String(port), '--no-schedules'], ' is up with ')
      const isDiscovered = async () => (await loadInventories(await loadConfig(file))).sources[DATABASE] !== undefined
      await until(isDiscovered, { timeoutMs: 300_000, everyMs: 1_000, label: 'the discovery of the database' })
      return up
    },
    backUp,
    /** Changes one row, and returns the requests of the next backup. */
    async countDelta() {
      await change?.()
      return count(backUp)
    },
    async get(path: string) {
      const response = await fetch(`http://127.0.0.1:${port}${path}`, { signal: bench.signal })
      if (!response.ok) throw new Error(`${path} answered with status ${response.status}`)
      await response.text()
    },
    /** The status is degraded, because there are no schedules. */
    async readStatus() {
      const command = { program: holdfast, args: ['--config', file, '--json', 'status'] }
      const { stdout } = await run(command, { signal: bench.signal, accept: [EXIT.ok, EXIT.degraded] })
      const { sources }: Overview = JSON.parse(stdout)
      if (!sources.some(({ window }) => window?.windows.length)) throw new Error(`The status has no window: ${stdout}`)
    },
  }
}

/** Measures the download of a small delta in a new repository, and returns its records. */
async function measureDelta(stack: YearStack): Promise<SampleRecords> {
  const { bench } = stack
  const { config, start, backUp, countDelta } = await configureInstallation(stack, 'new')
  const up = await start()
  bench.say('taking and verifying a full backup')
  const { id } = await backUp('--verify', 'full')

  // Both deltas build on the full backup. The first one fills the cache.
  const [uncached, cached] = [await countDelta(), await countDelta()]
  const names = {
    name: 'bytes downloaded by the delta of one row',
    against: 'the same with an empty cache',
    limit: describeTraffic(cached),
  }
  bench.add(buildBytesRow(names, [sumBytes(cached)], [sumBytes(uncached)], 0.1))
  await up.stop({ graceMs: 60_000 })

  const services = openServices(config)
  bench.cleanup.add(() => services.close())
  const catalog = await services.catalog('hot')
  const audits = await Promise.all((await catalog.listAuditKeys()).map((key) => catalog.readAuditEntry(key)))
  const findAudit = (workflow: string) => audits.find(({ record }) => record?.workflow === workflow)?.record
  return {
    full: await catalog.findManifest(DATABASE, id),
    delta: await catalog.findManifest(DATABASE, (await catalog.listPoints(DATABASE)).at(-1)?.id ?? ''),
    verification: (await catalog.listVerifications(DATABASE, id))[0],
    backupAudit: findAudit('backup'),
    verificationAudit: findAudit('verifyRestore'),
  } as SampleRecords
}

async function measureDay(stack: YearStack, samples: SampleRecords, days: number) {
  const { bench, count, signer } = stack
  const installation = await configureInstallation(stack, `day-${days}`)
  const { config, backUp, countDelta, readStatus, get } = installation
  bench.say(`aging a repository by ${days} days`)
  const folder = join(stack.folder, `day-${days}`)
  const keys = {
    signer,
    verifier: createVerifier(config.signing.publicKeys),
    repositoryId: config.repositories['hot']?.id,
  }
  const settings = logicalSource.parse(stack.source)
  const aged = await ageRepository({ ...keys, folder, days, settings, samples, signal: bench.signal })
  const up = await installation.start()
  await backUp()

  // The first use fills the caches. The result is the median of the other uses, because background requests can
  // coincide.
  const measure = async (name: string, action: () => Promise<CountedRequest[]>) => {
    const all: CountedRequest[][] = []
    for (let use = 0; use < 4; use++) all.push(await action())
    bench.say(`day ${days}, ${name}: ${all.map(describeTraffic).join('; ')}`)
    return all.slice(1).sort((a, b) => a.length - b.length)[1] ?? []
  }
  const requests = {
    status: await measure('status', () => count(readStatus)),
    'audit page': await measure('audit page', () => count(() => get('/audit'))),
    backup: await measure('backup', countDelta),
  }
  return { installation, up, aged, requests }
}

async function measureRest({ bench, count }: YearStack, { get }: YearInstallation): Promise<void> {
  const minutes = bench.rounds * REST_MINUTES
  bench.say(`counting requests at rest for ${minutes} min`)
  await get('/metrics')
  const requests = await count(async () => {
    for (let waited = 0; waited < minutes * 60_000; waited += SCRAPE_INTERVAL_MS)
      await Promise.all([get('/metrics'), delay(SCRAPE_INTERVAL_MS, undefined, { signal: bench.signal })])
  })
  bench.add({
    name: 'requests per minute at rest on day 365',
    against: `none; counted for ${minutes} min with a metrics scrape every ${SCRAPE_INTERVAL_MS / 1000} s`,
    limit: describeTraffic(requests),
    value: round(requests.length / minutes, 1),
    goal: 2,
    goalText: '2',
  })
}
