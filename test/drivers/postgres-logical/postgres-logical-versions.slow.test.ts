/** Tests logical backups with PostgreSQL versions other than the default test version. */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it, onTestFinished, vi } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import {
  type Cluster,
  createAccessibleTempDir,
  createCluster,
  createPostgresDir,
  POSTGRES_BIN,
  postgresBin,
  type PostgresVersion,
} from '../../../scripts/toolbox/postgres.ts'
import { logicalSource } from '../../../src/config/schema.ts'
import type { Manifest, VerificationCheck } from '../../../src/core/records/schemas.ts'
import { parseMinorVersion } from '../../../src/postgres/programs.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import {
  contextFor,
  failures,
  nextRequest,
  openRepository,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'
import { inPlaceOf, openLogicalSource } from '../../support/logical-cases.ts'
import { FEW_ORDERS, fillShop } from '../../support/shop.ts'

let repository: Repository
let root: string
/** A cluster of the PostgreSQL version installed on this machine. */
let older: Cluster
beforeAll(async () => {
  repository = await openRepository()
  root = await createAccessibleTempDir('holdfast-versions-')
  older = await createShop()
})
afterAll(async () => {
  await older?.destroy()
  for (const dir of [repository?.dir, root]) if (dir) await rm(dir, { recursive: true, force: true })
})

async function createShop(version?: PostgresVersion): Promise<Cluster> {
  const cluster = await createCluster({ dbname: 'shop', version })
  await fillShop(cluster, 'shop', FEW_ORDERS)
  return cluster
}

const driverOf = (binDir: string | undefined, cluster: Cluster) =>
  openLogicalSource(
    logicalSource.parse({ driver: 'postgres-logical', connection: '${env:UNUSED}', repository: 'hot', binDir }),
    cluster.connection('shop'),
  )

async function restoreAndVerify(driver: ReturnType<typeof driverOf>, manifest: Manifest): Promise<VerificationCheck[]> {
  const dir = join(root, manifest.id)
  try {
    const source = createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
    const { target } = await driver.restore(contextFor(), manifest, source, { dir })
    return await driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] })
  } finally {
    await driver.destroy({ dir })
  }
}

/** Backs up the shop and verifies it. Returns the major version of the pg_dump that was used. */
async function expectRoundTrip(driver: ReturnType<typeof driverOf>): Promise<number> {
  const { checks, versions } = await driver.preflight(contextFor())
  // The local client programs may already have the same minor release as the server.
  const isBehind = parseMinorVersion(versions['pg_dump'] ?? '') < parseMinorVersion(versions['postgresql'] ?? '')
  expect(checks.filter(({ name }) => name === 'minor release')).toMatchObject(
    isBehind
      ? [{ ok: false, required: false, next: expect.stringContaining('--only-upgrade postgresql-client-15') }]
      : [],
  )
  const manifest = await takePoint(driver, repository, nextRequest())
  expect(manifest.content?.tables['sales.orders']?.rows).toBe(FEW_ORDERS)
  expect(manifest.content?.largeObjects.count).toBe(2)
  const verificationChecks = await restoreAndVerify(driver, manifest)
  expect(failures(verificationChecks)).toEqual([])
  // Definitions are compared only within one version, because other versions print them differently.
  expect(verificationChecks.map(({ name }) => name)).toContain('definitions')
  return Number.parseInt(manifest.versions['pg_dump'] ?? '', 10)
}

for (const { version, what } of [
  { version: '15-security', what: 'is a minor release ahead of the programs' },
  { version: 18, what: 'is PostgreSQL 18' },
] as const)
  it.skipIf(!lookUpProgram(`postgres-${version}`))(`backs up and verifies a server that ${what}`, async () => {
    const cluster = await createShop(version)
    onTestFinished(() => cluster.destroy())
    await expectRoundTrip(driverOf(version === 18 ? cluster.binDir : POSTGRES_BIN, cluster))
  })

it.skipIf(!lookUpProgram('postgres-17'))(
  'uses the client programs that match each server version if binDir is not set',
  async () => {
    vi.stubEnv('PATH', `${postgresBin(17)}:${process.env['PATH']}`)
    onTestFinished(() => void vi.unstubAllEnvs())
    const newer = await createShop(17)
    onTestFinished(() => newer.destroy())
    expect(await expectRoundTrip(driverOf(undefined, older))).toBe(15)
    expect(await expectRoundTrip(driverOf(undefined, newer))).toBe(17)
  },
)

/** Backs up the database and restores the backup in place. */
async function takeAndReplace(driver: ReturnType<typeof driverOf>): Promise<void> {
  const live = inPlaceOf(driver, repository)
  const manifest = await takePoint(driver, repository, nextRequest())
  const confirm = await live.fingerprint()
  await live.check(manifest, confirm)
  await live.stage(manifest)
  await live.commit(manifest, confirm)
}

it.skipIf(!lookUpProgram('postgres-17'))(
  'a restore in place preserves the pg_database row and the tablespaces of tables',
  async () => {
    const cluster = await createCluster({ version: 17, initdb: ['--locale-provider=icu', '--icu-locale=de'] })
    const places = async () => [
      await cluster.query(
        `select to_jsonb(d) - array['oid', 'datfrozenxid', 'datminmxid'] as row from pg_database d where datname = 'shop'`,
      ),
      await cluster.query(
        `select spcname from pg_class join pg_tablespace s on s.oid = reltablespace where relname = 'far'`,
        'shop',
      ),
    ]
    try {
      await cluster.query('create role clerk')
      for (const name of ['apart', 'far']) {
        const space = await createPostgresDir(join(cluster.dir, name))
        await cluster.query(`create tablespace ${name} location '${space}'`)
      }
      for (const provider of [
        'libc',
        "builtin builtin_locale 'C.UTF-8'",
        "icu icu_locale 'de-u-co-phonebk' icu_rules '&a < g'",
      ]) {
        await cluster.query(
          `create database shop template template0 lc_collate 'C' lc_ctype 'C' locale_provider ${provider}`,
        )
        await cluster.query('alter database shop set tablespace apart')
        await cluster.query(
          `alter database shop owner to clerk; alter database shop connection limit 7; alter database shop is_template true;
         revoke temporary on database shop from clerk; grant create on database shop to pg_monitor with grant option`,
        )
        await cluster.query('create table far (n int) tablespace far', 'shop')
        const before = await places()
        await takeAndReplace(driverOf(cluster.binDir, cluster))
        expect(await places()).toEqual(before)
        await cluster.query('alter database shop is_template false')
        await cluster.query('drop database shop')
      }
    } finally {
      await cluster.destroy()
    }
  },
)

it.skipIf(!lookUpProgram('postgres-18'))(
  'a PostgreSQL 15 backup passes verification on 18, including its definitions',
  async () => {
    const manifest = await takePoint(driverOf(POSTGRES_BIN, older), repository, nextRequest())
    const checks = await restoreAndVerify(driverOf(postgresBin(18), older), manifest)
    expect(failures(checks)).toEqual([])
    expect(checks.map(({ name }) => name)).toContain('definitions')
  },
)

it.skipIf(!lookUpProgram('postgres-18'))(
  'a dump made by newer client programs can be restored in place on an older server',
  async () => {
    await takeAndReplace(driverOf(postgresBin(18), older))
    expect(await older.query('select count(*)::int as n from sales.orders', 'shop')).toEqual([{ n: FEW_ORDERS }])
  },
)
