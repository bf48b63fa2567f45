/** Tests restores of values that change in a dump or a load. */
import { mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { type Cluster, createCluster } from '../../../scripts/toolbox/postgres.ts'
import type { Manifest, VerificationCheck } from '../../../src/core/records/schemas.ts'
import type { DriverRestoreOptions } from '../../../src/driver-kit/job.ts'
import { queryRows } from '../../../src/postgres/connection/client.ts'
import { contextFor, nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  repository,
  restoreAndAsk,
  root,
  runInPlace,
  source,
} from '../../support/logical-cases.ts'
import { LOSSY_TYPE_SQL } from '../../support/lossy-type.ts'
import { warningsOf } from '../../support/warnings.ts'

beforeAll(() => openLogicalCases())
afterAll(closeLogicalCases)

const driverOn = (server: Cluster, database: string, tuning = {}) =>
  driverOf({ binDir: server.binDir }, server.connection(database), tuning)
const restoreCopy = (server: Cluster, manifest: Manifest, database: string, more: DriverRestoreOptions = {}) =>
  runInPlace(inPlaceOf(driverOn(server, 'postgres')), manifest, {
    server: { name: 'staging', database, isSource: false },
    ...more,
  })
const listFailures = (checks: VerificationCheck[]) => checks.filter(({ ok }) => !ok)

async function backUp(name: string, sql: string, tuning = {}): Promise<Manifest> {
  await createDatabase(name, sql)
  return takePoint(driverOn(cluster, name, tuning), repository, nextRequest())
}

describe('XML with leading line breaks', () => {
  const XML = `E'<?xml version="1.0"?>\\n\\n\\n<a/>'::xml`
  let manifest: Manifest
  beforeAll(async () => {
    manifest = await backUp(
      'documents',
      `create table docs as select ${XML} v;
       create domain body as xml; create type page as (number int, content body, notes xml[]);
       create table nested ("a, b" body, list xml[], page page, pages page[], at timestamptz default now(), one int generated always as (1) stored);
       insert into nested values (${XML}, array[[${XML}, null]], (1, ${XML}, array[${XML}]), array[(2, ${XML}, null)::page, null]),
         (null, null, null, null), (null, '{}', (null, null, null), '{}');
       create table parent (id int); create table child (v xml) inherits (parent); alter table parent add late text;
       insert into parent values (1, 'x'); insert into child values (2, ${XML}, 'y')`,
    )
  })

  it('passes a verification, also inside domains, arrays and composite types', async () => {
    const { checks } = await restoreAndAsk(driverOn(cluster, 'documents'), manifest)
    expect(listFailures(checks)).toEqual([])
  })

  it('is restored to a server without a warning', async () => {
    expect((await restoreCopy(cluster, manifest, 'documents_copy')).warnings).toEqual([])
  })

  it('fails the verification if the stored value has lost a line break', async () => {
    const driver = driverOn(cluster, 'documents')
    const dir = join(root, 'changed')
    onTestFinished(() => driver.destroy({ dir }))
    const { target } = await driver.restore(contextFor(), manifest, source(), { dir })
    await queryRows(target.connection, `update public.docs set v = '<a/>'`)
    const checks = await driver.verify(contextFor(), manifest, target, {
      depth: 'full',
      checks: [],
      artifacts: source(),
    })
    expect(listFailures(checks)).toMatchObject([
      { object: 'public.docs', hasOtherValues: true, actual: expect.stringMatching(/column v$/) },
    ])
  })
})

describe('a value that changes in a load', () => {
  const LOSSY_SQL = `${LOSSY_TYPE_SQL};
    create table shapes (id int, doc xml, "Shape" lossy, name text); create table other (v lossy); create table intact as select 1 as id;
    insert into shapes select i, E'\\n\\n<a/>', E'\\n\\nprivate', E'a\\tb' from generate_series(1, 3000) i; insert into other values (E'\\n\\nprivate')`
  const splitSizes = { own: 1024, object: 16_384 }
  let manifest: Manifest
  beforeAll(async () => {
    manifest = await backUp('shapes', LOSSY_SQL)
  })

  it.each([
    ['whole', {}],
    ['split', { splitSizes }],
  ])(
    'is refused with its table, its column and the option that accepts it, from a %s archive',
    async (name, tuning) => {
      const point = await takePoint(driverOn(cluster, 'shapes', tuning), repository, nextRequest())
      const error = await restoreCopy(cluster, point, name, { skipUnrestorable: true }).catch((caught) => caught)
      expect(error).toMatchObject({
        code: 'VERIFY_FAILED',
        message: expect.stringMatching(/table public\.shapes: .*other values in column "Shape"$/),
        next: expect.stringContaining('--accept-difference public.other --accept-difference public.shapes'),
      })
      expect(JSON.stringify([error.message, error])).not.toContain('private')
    },
  )

  it('is accepted only for the named tables', async () => {
    await expect(
      restoreCopy(cluster, manifest, 'partly', { acceptDifferences: ['public.shapes'] }),
    ).rejects.toMatchObject({
      code: 'VERIFY_FAILED',
      next: expect.stringContaining('--accept-difference public.other'),
    })
    await expect(restoreCopy(cluster, manifest, 'typo', { acceptDifferences: ['public.shape'] })).rejects.toMatchObject(
      {
        code: 'INPUT_INVALID',
      },
    )
  })

  it('is restored with a warning once it is accepted', async () => {
    const result = await restoreCopy(cluster, manifest, 'accepted', {
      acceptDifferences: ['public.shapes', 'public.other'],
    })
    expect(warningsOf(result)).toEqual([
      expect.stringMatching(/^accepted a difference in table public\.other: .*column v$/),
      expect.stringMatching(/^accepted a difference in table public\.shapes: .*column "Shape"$/),
    ])
    expect(result.notes).toContain('the rows of 1 table match the backup')
    expect(await cluster.query('select count(*)::int from shapes', 'accepted')).toEqual([{ count: 3000 }])
  })
})

describe.skipIf(!lookUpProgram('postgres-18'))('extensions that lose something in a dump', () => {
  // Stand-ins for RDKit, MobilityDB and pgfaceting, which the toolbox does not have. Holdfast reads only their names from the
  // catalog.
  const SCRIPTS = {
    rdkit: 'create domain reaction as text; create domain mol as text',
    pgfaceting: 'select 1',
    mobilitydb: 'create domain tfloat as text; create domain tint as text',
  }

  it('are named by the preflight and by the restore, with the advice to add physical backups', async () => {
    const share = join(root, 'share')
    await mkdir(join(share, 'extension'), { recursive: true })
    for (const [name, sql] of Object.entries(SCRIPTS)) {
      await writeFile(join(share, 'extension', `${name}.control`), `default_version = '1'\nrelocatable = true\n`)
      await writeFile(join(share, 'extension', `${name}--1.sql`), sql)
    }
    const server = await createCluster({
      version: 18,
      dbname: 'lab',
      settings: { extension_control_path: `${share}:$system` },
    })
    onTestFinished(() => server.destroy())
    await server.query(
      `create extension rdkit; create extension pgfaceting; create type step as (r reaction);
       create table templates (r reaction, steps step[], m mol); insert into templates values ('a');
       create extension mobilitydb; create table trips (speed tfloat, gear tint); insert into trips values ('a')`,
      'lab',
    )
    const driver = driverOn(server, 'lab')

    const { checks } = await driver.preflight(contextFor())
    expect(checks.find(({ name }) => name === 'lossless dump')).toMatchObject({
      ok: false,
      detail: expect.stringMatching(
        /pgfaceting.*reaction of rdkit, in public\.templates\.r and public\.templates\.steps:/,
      ),
      next: expect.stringContaining('add physical backups'),
    })
    expect(
      warningsOf(await restoreCopy(server, await takePoint(driver, repository, nextRequest()), 'lab_copy')),
    ).toEqual([
      expect.stringMatching(/tfloat of mobilitydb, in public\.trips\.speed:.*add physical backups/),
      expect.stringMatching(/extension pgfaceting.*add physical backups/),
      expect.stringMatching(/public\.templates\.r.*add physical backups/),
    ])
  })
})
