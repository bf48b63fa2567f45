/**
 * Removes records from a folder repository behind Holdfast's back, with the real workflows, activities and commands.
 */
import { randomBytes } from 'node:crypto'
import { mkdir, readdir, readFile, rename, rm, stat, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { createSetActivities } from '../../activities/backup/sets.ts'
import { createNotifyActivities } from '../../activities/notify/detect-and-send.ts'
import { createPointSelectionActivities } from '../../activities/restore/resolve-point.ts'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { getLocalAuditWriter } from '../../src/repository/catalog/audit-log.ts'
import {
  AUDIT_ROOT,
  auditRecordKey,
  manifestKey,
  pointPrefix,
  SETS_PREFIX,
} from '../../src/repository/catalog/layout.ts'
import { createOverviewCollector } from '../../src/monitoring/status/collect.ts'
import { createRecordWitness } from '../../src/temporal/record-witness.ts'
import { holdfast } from '../support/cli.ts'
import { installDocuments } from '../support/workflows/documents.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'
import { warningsOf } from '../support/warnings.ts'

const cleanup = createCleanup()
let stage: Stage
beforeAll(async () => {
  stage = await openStage()
  cleanup.add(() => stage.close())
})
afterAll(() => cleanup.end())

async function install(source: object = {}) {
  const installation = await installDocuments(stage, cleanup, { source })
  const { dir, configFile, restart } = installation
  const hot = join(dir, 'hot')
  /** Moves a file or folder out of the repository, and returns a function that brings it back. */
  const hide = async (key: string) => {
    const hidden = join(dir, key.replaceAll('/', '-'))
    await rename(join(hot, key), hidden)
    return () => rename(hidden, join(hot, key))
  }
  const status = () => {
    const services = restart()
    return createOverviewCollector({ config: services.config, services, client: async () => stage.client })()
  }
  const listMissing = async () => (await status()).missingRecords?.flatMap(({ keys }) => keys)
  return {
    ...installation,
    hot,
    hide,
    status,
    listMissing,
    cli: (...args: string[]) => holdfast(['--config', configFile, ...args]),
  }
}

/** Accepts the missing records, by default with the fingerprint that `audit verify` prints. */
async function acceptLoss(cli: (...args: string[]) => ReturnType<typeof holdfast>, fingerprint?: string) {
  const confirm = fingerprint ?? /hot --confirm (\w+)/.exec((await cli('audit', 'verify')).stdout)?.[1]
  return cli('accept', 'missing-records', 'hot', '--confirm', String(confirm), '--reason', 'lost')
}

test('a hidden recovery point is a P1, fails audit verify and makes a restore warn, until the loss is accepted', async () => {
  const { backUp, hide, hot, restart, status, listMissing, cli } = await install()
  const [older, newest] = [await backUp(), await backUp()]
  expect(await listMissing()).toEqual([])
  await hide(pointPrefix('documents', newest.id))

  expect((await status()).sources).toMatchObject([{ health: 'failing' }])
  expect(JSON.stringify((await status()).reasons)).not.toContain('lifecycle')
  const { state } = await createNotifyActivities(restart()).detectIncidents(null)
  expect(state.threads.filter(({ severity }) => severity === 'P1')).toMatchObject([{ id: 'loss/hot' }])
  const verified = await cli('audit', 'verify')
  expect(verified).toMatchObject({
    code: 7,
    stdout: expect.stringContaining(`documents/${newest.id}/manifest.json is missing`),
  })
  const chosen = await createPointSelectionActivities(restart()).resolvePoint({
    source: 'documents',
    recoveryPoint: 'latest',
    usable: true,
  })
  expect(chosen).toMatchObject({
    id: older.id,
    warnings: [{ message: expect.stringContaining(`missing from hot: ${newest.id}/manifest.json`) }],
  })

  await rename(hot, `${hot}-away`)
  const unreachable = await createNotifyActivities(restart()).detectIncidents(state)
  expect(unreachable.state.threads.find(({ id }) => id === 'loss/hot')).not.toHaveProperty('endedAt')
  await rename(`${hot}-away`, hot)

  expect((await acceptLoss(cli, '2')).stderr).toContain('lacks 2 records, and 2 is not their fingerprint')
  expect(await acceptLoss(cli)).toMatchObject({ code: 0 })
  expect(await listMissing()).toEqual([])
  expect(await cli('audit', 'verify')).toMatchObject({ code: 0 })
})

test('after the oldest objects have expired, no delta counts, and only an acceptance and a backup end the alarms', async () => {
  const { backUp, dir, hot, config, configFile, status, cli } = await install()
  await writeFile(join(dir, 'documents', 'large'), randomBytes(2 ** 20))
  const full = await backUp()
  const expiry = Date.now()
  await writeFile(join(dir, 'documents', 'marker'), 'changed')
  expect((await backUp()).parents).toEqual([full.id])
  for (const key of await readdir(hot, { recursive: true })) {
    const file = await stat(join(hot, key))
    if (file.isFile() && file.mtimeMs < expiry) await rm(join(hot, key))
  }
  const listCodes = async () => (await status()).reasons.map(({ code }) => code)

  const { reasons, sources } = await status()
  expect(sources[0]).toMatchObject({ newestVerified: undefined, lossSeconds: undefined })
  expect(reasons[0]).toMatchObject({ code: 'recordsMissing', detail: expect.stringContaining('lifecycle rule') })
  expect((await cli('audit', 'verify')).stdout).toContain('lifecycle rule')

  // A new ID would start without expected records.
  const id = String(config.repositories['hot']?.id)
  const text = await readFile(configFile, 'utf8')
  expect((await acceptLoss(cli)).stderr).toContain(`holdfast repository init hot --id ${id}`)
  await writeFile(configFile, text.replace(new RegExp(`.*${id}.*\n`), ''))
  expect(await cli('repository', 'init', 'hot')).toMatchObject({ code: 4, stderr: expect.stringContaining('--id') })
  await writeFile(configFile, text)
  expect(await cli('repository', 'init', 'hot', '--id', id)).toMatchObject({ code: 0 })
  expect(await listCodes()).toContain('recordsMissing')

  expect(await acceptLoss(cli)).toMatchObject({ code: 0 })
  expect(await listCodes()).not.toContain('recordsMissing')
  expect(await listCodes()).toContain('baseMissing')
  const next = await backUp()
  expect(await listCodes()).not.toContain('baseMissing')
  expect((await status()).sources[0]?.newestVerified).toBe(next.id)
})

test('retention raises no alarm, and does not delete a recovery point whose hold was hidden', async () => {
  const { backUp, run, hide, hot, listMissing, cli } = await install({ retention: { keepLast: 1 } })
  const { id } = await backUp()
  await run('holdRecoveryPoint', {
    source: 'documents',
    recoveryPoint: id,
    held: true,
    requestedBy: 'ana',
    reason: 'audit',
  })
  const reveal = await hide(`${pointPrefix('documents', id)}holds`)
  expect(warningsOf(await backUp())).toEqual([expect.stringContaining('while records are missing')])
  expect(await readdir(join(hot, pointPrefix('documents', id)))).toContain('manifest.json')
  expect(await listMissing()).toEqual([expect.stringContaining(`${id}/holds/`)])

  await reveal()
  await run('holdRecoveryPoint', {
    source: 'documents',
    recoveryPoint: id,
    held: false,
    requestedBy: 'ana',
    reason: 'done',
  })
  expect((await backUp()).pruned?.[0]?.recoveryPoints).toContainEqual(expect.objectContaining({ id }))
  expect(await listMissing()).toEqual([])
  expect(await cli('audit', 'verify')).toMatchObject({ code: 0 })
})

test('finds a hidden or overwritten key rotation record, without which the new identity cannot decrypt', async () => {
  const { backUp, hide, hot, restart, listMissing } = await install({ retention: { keepLast: 1 } })
  const { id } = await backUp()
  const fields = {
    source: 'documents',
    id,
    at: new Date().toISOString(),
    recipients: ['age1new'],
    headers: [],
    workflowId: 'w',
    runId: 'r',
  }
  const key = await (await restart().catalog('hot')).addKeyRotation({ format: 'holdfast/v1', type: 'keys', ...fields })
  expect(await listMissing()).toEqual([])
  const reveal = await hide(key)
  expect(await listMissing()).toEqual([expect.stringContaining(`${id}/keys/`)])
  await writeFile(join(hot, key), '{}')
  expect(await listMissing()).toEqual([expect.stringContaining(`${id}/keys/`)])

  await reveal()
  expect((await backUp()).pruned?.[0]?.recoveryPoints).toMatchObject([{ id }])
  expect(await listMissing()).toEqual([])
})

test('finds a hidden recovery set, and a restore of the newest set warns, until the loss is accepted', async () => {
  const { hide, config, restart, listMissing, cli } = await install()
  const services = restart({
    ...config,
    sets: { all: { sources: ['documents'], order: 'dependency', parallel: 1, checks: [] } },
  })
  const at = new Date().toISOString()
  const fields = {
    set: 'all',
    createdAt: at,
    completedAt: at,
    complete: true,
    members: [],
    checks: [],
    workflowId: 'w',
    runId: 'r',
  }
  const [older, newest] = ['20260101_120000_all', '20260102_120000_all']
  for (const id of [older, newest])
    await (await services.catalog('hot')).publishSet({ format: 'holdfast/v1', type: 'set', id, ...fields })
  expect(await listMissing()).toEqual([])
  await hide(`${SETS_PREFIX}${newest}.json`)

  const findSet = () => createSetActivities(services).findSet({ set: 'all' })
  expect(await listMissing()).toEqual([`${newest}.json`])
  expect(await findSet()).toMatchObject({
    id: older,
    warnings: [{ message: expect.stringContaining(`${newest}.json is missing`) }],
  })
  expect(await acceptLoss(cli)).toMatchObject({ code: 0 })
  expect(await listMissing()).toEqual([])
  expect(await findSet()).not.toHaveProperty('warnings')
})

test('a replication that stops before its manifest raises no alarm', async () => {
  const [origin, replica] = [await install(), await install()]
  const { id } = await origin.backUp()
  const [from, to] = [await origin.restart().catalog('hot'), await replica.restart().store('hot')]
  const requireCurrent = () => Promise.reject(new Error('interrupted'))
  await expect(from.replicatePoint(to, 'documents', id, { requireCurrent })).rejects.toThrow('interrupted')
  expect(await readdir(join(replica.hot, pointPrefix('documents', id)))).toContain('verifications')
  expect(await replica.listMissing()).toEqual([])
})

test('the cleanup keeps the data of a recovery point whose manifest was hidden', async () => {
  const { backUp, hide, restart } = await install()
  const { id } = await backUp()
  await hide(manifestKey('documents', id))
  const catalog = await restart().catalog('hot')
  expect(
    await catalog.sweepOrphans('documents', { olderThan: new Date(Date.now() + 60_000), inUse: [] }),
  ).toMatchObject({ deleted: [] })
})

test('finds garbage, a shorter audit log and an emptied repository, and continues the audit chain after hidden records', async () => {
  const { backUp, hide, hot, status, listMissing, cli } = await install()
  const { id } = await backUp()
  const [writer = ''] = await readdir(join(hot, AUDIT_ROOT))
  const last = (await readdir(join(hot, AUDIT_ROOT, writer), { recursive: true })).sort().at(-1)
  const reveal = await hide(`${AUDIT_ROOT}${writer}/${last}`)
  expect(await cli('audit', 'verify')).toMatchObject({ code: 7, stdout: expect.stringContaining('DAMAGED') })
  await backUp()
  expect(await listMissing()).toEqual([`${writer}/${last}`])
  await reveal()
  expect(await cli('audit', 'verify')).toMatchObject({ code: 0 })

  const folder = join(hot, pointPrefix('documents', id), 'verifications')
  const [name = ''] = await readdir(folder)
  await rm(join(folder, name))
  await writeFile(join(folder, name), '{}')
  expect(await listMissing()).toEqual([`${id}/verifications/${name}`])

  await rm(hot, { recursive: true })
  await mkdir(hot)
  const codes = (await status()).reasons.map(({ code }) => code)
  expect(codes[0]).toBe('recordsMissing')
  expect(codes).not.toContain('neverBackedUp')
})

test('after Temporal lost its state, the audit log names a hidden recovery point, and the existing records become expected', async () => {
  const { backUp, hide, config, configFile } = await install()
  const [older, newest] = [await backUp(), await backUp()]
  const empty = await openStage()
  cleanup.add(() => empty.close())
  await writeFile(
    configFile,
    String(await readFile(configFile)).replace(stage.temporal.namespace, empty.temporal.namespace),
  )
  await hide(pointPrefix('documents', newest.id))
  const verify = async () =>
    JSON.parse((await holdfast(['--config', configFile, '--json', 'audit', 'verify'])).stdout).missingRecords
  expect(await verify()).toMatchObject([{ keys: [`${newest.id}/manifest.json`] }])
  // The status, retention and a repair know only the expected records.
  const witness = createRecordWitness(empty.client, config.repositories['hot']?.id ?? '')
  expect(Object.keys(await witness.read('documents'))).toContain(`${newest.id}/manifest.json`)
  await hide(`${pointPrefix('documents', older.id)}verifications`)
  expect(await verify()).toMatchObject([
    { keys: [expect.stringContaining(`${older.id}/verifications/`), `${newest.id}/manifest.json`] },
  ])
})

test('the expected records survive the compaction of their workflow', async () => {
  const witness = createRecordWitness(stage.client, 'compacted')
  await stage.play({}, async () => {
    for (let at = 0; at < 55; at++) await witness.change('orders', { [`key-${at}`]: '1', 'key-0': '' })
    const { workflow } = stage.client
    const isCompacted = async () => (await workflow.count("WorkflowId = 'expectedRecords/compacted/orders'")).count > 1
    await until(isCompacted, { timeoutMs: 60_000, label: 'the second run' })
    await until(async () => Object.keys(await witness.read('orders')).length === 54, {
      timeoutMs: 60_000,
      label: 'all keys',
    })
  })
})

test('audit verify finds the removal of the newest records after the numbers have gained a digit', async () => {
  const { hot, restart, cli } = await install()
  const catalog = await restart().catalog('hot')
  const writer = getLocalAuditWriter(restart().config.repositories['hot']?.id)
  for (let number = 1; number <= 17; number++) {
    const run = { workflow: 'backup', subject: 'documents', workflowId: 'backup', runId: `run-${number}` }
    await catalog.appendAuditRecord(writer, { ...run, at: new Date().toISOString(), outcome: 'success', report: {} })
  }
  for (let number = 10; number <= 17; number++) await rm(join(hot, auditRecordKey(writer, number)))
  expect(await cli('audit', 'verify')).toMatchObject({
    code: 7,
    stdout: expect.stringContaining('000000000017.json is missing'),
  })
})
