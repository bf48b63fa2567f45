/**
 * Backs up and verifies a database whose owner has put code into a table's definition. The code lists the reachable
 * resources, and changes nothing but marker files. Run as a program, this file prints the result for each kind of
 * backup as JSON.
 */
import { existsSync } from 'node:fs'
import { chmod, mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { type Cluster, POSTGRES_BIN } from '../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../src/core/records/schemas.ts'
import type { Source } from '../../src/drivers/source.ts'
import { quoteLiteral } from '../../src/postgres/sql/quote.ts'
import type { ArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { contextFor, failures, nextRequest, takePoint } from '../conformance/driver.ts'
import * as logical from './logical-cases.ts'
import { createPhysicalSource } from './physical.ts'
import { storingScripts } from './script-source.ts'

const VARIABLE = 'HOLDFAST_TEST_MARKER'

/**
 * Returns a shell command that prints its user, and the name of each resource that it can reach. Every user may read
 * and write `shared`.
 */
const buildProbe = (cluster: Cluster, shared: string) =>
  [
    'id -un',
    `cat ${shared}/key >/dev/null 2>&1 && echo key`,
    `touch ${shared}/marker 2>/dev/null`,
    `[ -n "$${VARIABLE}" ] && echo environment`,
    `ls ${dirname(cluster.dataDir)} >/dev/null 2>&1 && echo live-data`,
    `${POSTGRES_BIN}/pg_isready -q -U app -h 127.0.0.1 -p ${cluster.port} && echo network`,
    'true',
  ].join('; ')

interface Fixture {
  cluster: Cluster
  root: string
  driver: Source
  backUp(): Promise<Manifest>
  artifacts: ArtifactSource
  destroy(): Promise<void>
}

const FIXTURES = {
  async logical(probe: () => string): Promise<Fixture> {
    await logical.openLogicalCases()
    await logical.createDatabase('shop')
    const driver = storingScripts(logical.driverOf({ binDir: POSTGRES_BIN }))
    const stored = logical.source()
    // An imported script can have commands for psql.
    const toFile: ArtifactSource['toFile'] = async (artifact, path) => {
      const result = await stored.toFile(artifact, path)
      await writeFile(path, `\\! ${probe()}\n${await readFile(path, 'utf8')}`)
      return result
    }
    const backUp = () => takePoint(driver, logical.repository, nextRequest())
    const { cluster, root } = logical
    return { cluster, root, driver, backUp, artifacts: { ...stored, toFile }, destroy: logical.closeLogicalCases }
  },
  async physical(): Promise<Fixture> {
    const source = await createPhysicalSource()
    return { ...source, backUp: () => source.take('20260101_000000_full', 'full') }
  },
}

/**
 * Returns the lines that the owner's code printed in the restored server, whether any code wrote the marker, and the
 * failed checks.
 */
export async function verifyUntrustedDatabase(kind: keyof typeof FIXTURES) {
  const { cluster, root, driver, backUp, artifacts, destroy }: Fixture = await FIXTURES[kind](() => probe)
  const shared = await mkdtemp(join(tmpdir(), 'holdfast-shared-'))
  const probe = buildProbe(cluster, shared)
  const dir = join(root, 'instance')
  process.env[VARIABLE] = 'set'
  try {
    await chmod(shared, 0o777)
    await writeFile(join(shared, 'key'), 'not a real key')
    await cluster.query(
      `create role app; create schema app authorization app; set role app;
      create function app.probe() returns boolean language plpgsql as $body$ begin
        if current_user <> 'app' then copy (select where false) to program ${quoteLiteral(`(${probe}) >holdfast-probe`)}; end if;
        return true;
      end $body$;
      create table app.orders (id int check (app.probe())); insert into app.orders values (1)`,
      kind === 'logical' ? 'shop' : undefined,
    )
    const manifest = await backUp()
    const { target } = await driver.restore(contextFor(), manifest, artifacts, { dir })
    // A physical restore evaluates no constraint, but a user's check can call the owner's code.
    const checks = kind === 'physical' ? [{ name: 'orders', sql: 'select app.probe()' }] : []
    const failed = failures(await driver.verify(contextFor(), manifest, target, { depth: 'full', checks }))
    const printed = (await readFile(join(dir, 'data', 'holdfast-probe'), 'utf8')).trim().split('\n')
    return { printed, hasMarker: existsSync(join(shared, 'marker')), failed }
  } finally {
    delete process.env[VARIABLE]
    await driver.destroy({ dir })
    await destroy()
    await rm(shared, { recursive: true })
  }
}

if (import.meta.main)
  console.log(JSON.stringify([await verifyUntrustedDatabase('logical'), await verifyUntrustedDatabase('physical')]))
