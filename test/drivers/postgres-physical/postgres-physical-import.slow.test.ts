/**
 * Tests the import of existing pgBackRest backups. The recovery points reference the backups in their stanza without
 * copying them.
 */
import { afterAll, beforeAll, expect, test } from 'vitest'
import { createImportActivities } from '../../../activities/backup/import.ts'
import { createBackupActivities } from '../../../activities/backup/backup.ts'
import { createVerifyActivities } from '../../../activities/verify/verify.ts'
import type { Services } from '../../../activities/runtime/services.ts'
import { OS_USER } from '../../../scripts/toolbox/postgres.ts'
import type { Catalog } from '../../../src/repository/catalog/catalog.ts'
import type { ImportResult, VerificationResult } from '../../../src/contract/results.ts'
import { openStanza } from '../../../src/drivers/postgres-physical/pgbackrest/stanza.ts'
import { run } from '../../../src/util/process/run.ts'
import type { RunCompletion } from '../../../src/contract/updates-and-signals.ts'
import { catalogOn } from '../../support/catalog.ts'
import {
  createPhysicalSource,
  withRestoredInstance,
  type PhysicalSource,
  quiet,
  STANZA,
} from '../../support/physical.ts'
import { warningsOf } from '../../support/warnings.ts'
import { awaitFailureDetails, sourceFakes } from '../../support/workflows/source.ts'
import { openStage, type Stage } from '../../support/workflows/stage.ts'

let stage: Stage
let source: PhysicalSource
let catalog: Catalog
let serial = 0

beforeAll(async () => {
  stage = await openStage()
  source = await createPhysicalSource({ cipherPass: 'a passphrase' })
  catalog = catalogOn(source.store)
  await source.cluster.query(
    'create table orders (id serial primary key, note text); insert into orders (note) select md5(n::text) from generate_series(1, 1000) n',
  )
  await bareBackup('full')
  await source.cluster.query(`insert into orders (note) values ('after the full one')`)
  await bareBackup('incr')
})
afterAll(async () => {
  await source?.destroy()
  await stage?.close()
})

/** Runs pgBackRest directly, so the backup has no Holdfast annotation or marker. */
async function bareBackup(type: 'full' | 'incr'): Promise<void> {
  const args = [
    `--config=${source.configFile}`,
    `--stanza=${STANZA}`,
    `--type=${type}`,
    '--repo1-retention-full=9',
    'backup',
  ]
  await run({ program: 'pgbackrest', args, cwd: '/', user: OS_USER })
}
const engine = () => openStanza({ pgbackrestConfig: source.configFile, stanza: STANZA })
const labels = async () => (await engine().info()).backups.map(({ label }) => label)

async function runWorkflow<T>(type: string, input: object): Promise<T> {
  const services = {
    config: {
      encryption: { recipients: [source.identity.recipient], identityFile: source.identity.file },
      sources: { orders: { ...source.config, verify: { checks: [] } } },
      repositories: { hot: {} },
      failoverGroups: {},
    },
    store: async () => source.store,
    catalog: async () => catalog,
    driver: async () => source.driver,
    repositoryDriver: async () => source.driver,
    limits: () => ({}),
    scratchRoot: () => source.root,
  } as unknown as Services
  const fakes = {
    ...sourceFakes(),
    ...createBackupActivities(services),
    ...createImportActivities(services),
    ...createVerifyActivities(services),
    resolveSource: async () => ({ driver: 'postgres-physical' }),
    checkBackupWindow: async () => ({}),
  }
  return stage.play(fakes as never, async () => {
    const workflowId = `${type}-${++serial}`
    const started = await stage.client.workflow.start(type, {
      taskQueue: 'holdfast',
      workflowId,
      args: [{ source: 'orders', ...input }],
    })
    return (await started.result().catch(() => awaitFailureDetails(started.result()))) as T
  })
}
const runImport = (more: object = {}) =>
  runWorkflow<ImportResult & RunCompletion>('importBackups', { requestedBy: 'ana', ...more })
const manifestOf = async (id = '') => (await catalog.readManifest('orders', id)).manifest

test('a dry run lists the backups and creates no recovery points', async () => {
  const found = await runImport({ dryRun: true })
  expect(found.imported.map(({ kind, from }) => [kind, from])).toEqual([
    ['full', expect.stringMatching(/^stanza orders, \d{8}-\d{6}F$/)],
    ['incremental', expect.stringMatching(/^stanza orders, \d{8}-\d{6}F_\d{8}-\d{6}I$/)],
  ])
  expect(await catalog.listPoints('orders')).toEqual([])
})

test('imports each backup by reference, with its original time and its parent', async () => {
  const before = await labels()
  const { imported } = await runImport({ from: [STANZA] })
  const [full, incremental] = await Promise.all(imported.map(({ id }) => manifestOf(id)))
  const { backups } = await engine().info()
  expect(full).toMatchObject({
    kind: 'full',
    createdAt: backups[0]?.startedAt,
    completedAt: backups[0]?.stoppedAt,
    tags: ['imported'],
  })
  expect(full?.reference).toMatchObject({
    label: before[0],
    walStart: backups[0]?.walStart,
    walStop: backups[0]?.walStop,
    dependsOn: [],
  })
  expect(incremental).toMatchObject({
    kind: 'incremental',
    parents: [full?.id],
    reference: { label: before[1], dependsOn: [before[0]] },
  })
  // Only the passphrase is stored, because the stanza cannot be read without it.
  expect(full?.artifacts.map(({ part }) => part)).toEqual(['passphrase'])
  expect(warningsOf(full ?? {}).join()).toMatch(/cannot compare them/)
  expect(await labels()).toEqual(before)
})

test('a second import finds no new backups', async () => {
  expect(await runImport()).toMatchObject({ outcome: 'success', imported: [], alreadyImported: 2 })
  expect(await catalog.listPoints('orders')).toHaveLength(2)
})

test('imported backups restore their rows, and verification reports that contents were not compared', async () => {
  const [full, incremental] = await catalog.listPoints('orders')
  for (const id of [full?.id, incremental?.id]) {
    const verification = await runWorkflow<VerificationResult>('verifyRestore', { recoveryPoint: id, depth: 'restore' })
    expect(verification).toMatchObject({ ok: true, failures: [] })
  }
  const [verification] = await catalog.listVerifications('orders', incremental?.id ?? '')
  expect(verification?.checks.map(({ name }) => name)).toContain('relations (no barrier: contents not compared)')
  const rows =
    (id = '') =>
    async () =>
      withRestoredInstance(source, await manifestOf(id), {}, (_, ask) =>
        ask('select count(*)::int as rows from orders'),
      )
  expect(await rows(full?.id)()).toEqual([{ rows: 1000 }])
  expect(await rows(incremental?.id)()).toEqual([{ rows: 1001 }])
})

test('the next incremental backup builds on the imported backups and protects them from deletion', async () => {
  const { id } = await runWorkflow<{ id: string }>('backup', { kind: 'incremental' })
  const { parents, kind, warnings } = await manifestOf(id)
  expect(kind).toBe('incremental')
  expect(parents).toHaveLength(2)
  expect(warnings).toEqual([])
  await expect(catalog.deletePoint('orders', parents[0] ?? '')).rejects.toMatchObject({ code: 'POINT_PROTECTED' })
  expect(await runImport()).toMatchObject({ imported: [], alreadyImported: 3 })
})

test('skips a Holdfast backup that has no recovery point, and reports backups that depend on it as broken', async () => {
  const stray = await source.take('20990101_000000_full', 'full')
  await bareBackup('incr')
  const { imported, skipped, outcome } = await runImport()
  expect(imported).toEqual([])
  expect(skipped.map(({ reason, damaged }) => [damaged, reason])).toEqual([
    [true, `it needs ${stray.reference?.label}, which cannot be imported`],
    [false, expect.stringMatching(/belongs to 20990101_000000_full/)],
  ])
  expect(outcome).toBe('degraded')
})

test('rejects a stanza that does not belong to the source', async () => {
  const found = source.driver.importer?.scan(quiet(), ['users'], new Set())
  await expect(found).rejects.toMatchObject({ code: 'INPUT_INVALID', object: 'users' })
})
