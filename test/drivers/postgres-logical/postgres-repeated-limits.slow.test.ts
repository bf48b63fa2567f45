/** Tests that limits are reported: extensions that were not checked, refused rights, and too few connections. */
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import { createCluster } from '../../../scripts/toolbox/postgres.ts'
import { contextFor, nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  driverOf,
  inPlaceOf,
  openLogicalCases,
  repository,
  root,
  runInPlace,
  source,
} from '../../support/logical-cases.ts'
import { warningsOf } from '../../support/warnings.ts'

beforeAll(() => openLogicalCases())
afterAll(closeLogicalCases)

it('notes the types of an unknown extension in the verification and in each restore, without a warning', async () => {
  await createDatabase(
    'ranges',
    `create extension seg; create extension citext; create extension isn;
     create table readings (name citext, spans seg[]); insert into readings values ('a', '{1..2}')`,
  )
  const driver = driverOf({}, cluster.connection('ranges'))
  const manifest = await takePoint(driver, repository, nextRequest())
  const note = 'extension seg (not checked): it is unknown whether a dump has the exact values of its types seg'
  const listUnchecked = (notes: string[] = []) => notes.filter((text) => text.includes('not checked'))

  const dir = join(root, 'instance')
  onTestFinished(() => driver.destroy({ dir }))
  const restored = await driver.restore(contextFor(), manifest, source(), { dir })
  expect([listUnchecked(restored.notes), restored.warnings]).toEqual([[note], undefined])
  const checks = await driver.verify(contextFor(), manifest, restored.target, { depth: 'full', checks: [] })
  expect(checks.filter(({ isSkipped }) => isSkipped)).toMatchObject([{ object: 'seg' }])

  const replaced = await runInPlace(inPlaceOf(driver), manifest)
  expect([listUnchecked(replaced.notes), replaced.warnings]).toEqual([[note], []])
})

it('names the rights that a role from a failed attempt lacks, until a superuser has granted them', async () => {
  await cluster.query(`create role app login bypassrls in role pg_signal_backend;
    grant set on parameter session_replication_role to app; grant set on parameter log_statement to public`)
  await createDatabase(
    'audited',
    `create table t (id int); alter table t owner to app;
     create function f() returns int language sql set app.actor = 'system' as 'select 1'; alter function f owner to app`,
  )
  await cluster.query('alter database audited owner to app')
  const manifest = await takePoint(driverOf({}, cluster.connection('audited')), repository, nextRequest())

  const other = await createCluster()
  onTestFinished(() => other.destroy())
  await other.query('create role admin login createdb createrole')
  const steps = inPlaceOf(driverOf({}, `${other.connection()} user=admin`))
  const server = { name: 'new', database: 'audited', isSource: true }
  await expect(runInPlace(steps, manifest, { server })).rejects.toThrow('app.actor')

  const findAdvice = async () =>
    warningsOf(await runInPlace(steps, manifest, { server, skipUnrestorable: true })).find((text) =>
      text.includes('lack rights'),
    )
  const statements = (await findAdvice())?.split('as a superuser: ')[1] ?? ''
  expect(statements.split('; ')).toEqual(
    expect.arrayContaining([
      'alter role "app" login',
      'alter role "app" bypassrls',
      'grant set on parameter "session_replication_role" to "app"',
      'grant set on parameter "log_statement" to public',
    ]),
  )
  await other.query(statements)
  expect(await findAdvice()).toBeUndefined()
})

it.each(['role', 'database'])('fails the preflight if the %s has too few connections for a backup', async (kind) => {
  const name = `limited_${kind}`
  await createDatabase(name, 'create table t as select 1 id')
  await cluster.query(`create role ${name} login in role pg_read_all_data; alter ${kind} ${name} connection limit 2`)
  const driver = driverOf({}, `${cluster.connection(name)} user=${name}`)
  const listFailed = async () =>
    (await driver.preflight(contextFor())).checks.filter(({ required, ok }) => required && !ok)
  expect(await listFailed()).toMatchObject([{ next: `alter ${kind} ${name} connection limit 10` }])
  await expect(takePoint(driver, repository, nextRequest())).rejects.toMatchObject({
    next: expect.stringContaining('connection limit'),
  })

  await cluster.query(`alter ${kind} ${name} connection limit 3`)
  expect(await listFailed()).toEqual([])
  await takePoint(driver, repository, nextRequest())
})
