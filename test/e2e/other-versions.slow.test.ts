/**
 * Runs the commands on backups from a newer Holdfast, and on old backups whose software is gone. A real worker serves
 * them.
 */
import { readFile, rm, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import { createCluster, OS_USER, type Cluster, createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import type { OpenSample } from '../../scripts/sources/sample.ts'
import { manifestKey, verificationsPrefix } from '../../src/repository/catalog/layout.ts'
import { createSigner, type Signer } from '../../src/repository/catalog/signing.ts'
import { createFolderStore } from '../../src/repository/stores/folder/store.ts'
import { REPOSITORY_ID_KEY } from '../../src/repository/stores/repository-id.ts'
import { readObject, type Store } from '../../src/repository/stores/store.ts'
import { rewriteRecord } from '../support/catalog.ts'
import { holdfast } from '../support/cli.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'
import { WAIT } from '../support/up.ts'
import { configureSource } from '../frozen/frozen.ts'

let cluster: Cluster
const openOrders: OpenSample = async (dir) => {
  cluster = await createCluster({ dir })
  await cluster.query('create table orders as select generate_series(1, 100) as id')
  const unused = async () => {}
  return {
    driver: 'postgres-logical',
    config: { connection: cluster.connection(), osUser: OS_USER },
    ...{ env: {}, contents: async () => '', change: unused, destroy: unused, leftovers: async () => [] },
    close: () => cluster.destroy(),
  }
}

/** A replicated source, whose verification needs a program that is not installed. */
const openNotes = configureSource('command', {
  commands: { backup: ['echo', 'a note'], restore: ['sh', '-c', 'cat > "$HOLDFAST_DIR/note"'], verify: ['true'] },
  verify: { checks: [{ name: 'spelling', run: ['/no/such/checker'] }] },
  replicas: ['dr'],
})

let replicaDir: string
let stack: SourceStack
let store: Store
let signer: Signer
let ids: [string, string]
const cli = async (...args: string[]) => {
  const { code, stdout, stderr } = await holdfast(['--config', stack.configFile, ...args])
  return { code, text: stdout + stderr }
}

const addFeature = () => ({ features: ['erasure-coding'] })
const listVerifications = (source: string, id: string) => Array.fromAsync(store.list(verificationsPrefix(source, id)))
const withManifest: typeof withRecord = (id, ...rest) => withRecord(manifestKey('orders', id), ...rest)

/** Runs `check` while a record has other fields. */
async function withRecord(key: string, change: (record: Record<string, object>) => object, check: () => Promise<void>) {
  const original = await readObject(store, key)
  await rewriteRecord(store, key, change(JSON.parse(String(original))), signer)
  await check().finally(() => store.put(key, original, { ifAbsent: false }))
}

beforeAll(async () => {
  replicaDir = await createAccessibleTempDir('replica-')
  stack = await openSourceStack(
    { orders: openOrders, notes: openNotes },
    { repositories: { dr: { type: 'folder', path: replicaDir } } },
  )
  const dir = dirname(stack.configFile)
  store = await createFolderStore(join(dir, 'hot'))
  signer = createSigner({ keyId: 'test', privateKeyPem: await readFile(join(dir, 'keys/signing.pem'), 'utf8') })
  const backUp = async () => (await stack.run('backup', { source: 'orders' })).id
  ids = [await backUp(), await backUp()]
}, 300_000)
afterAll(async () => {
  await stack?.close()
  await rm(replicaDir, { recursive: true, force: true })
})

it('asks for an upgrade for a newer recovery point, deletes nothing, and restores the older one with a warning', async () => {
  const [older, newer] = ids
  await withManifest(newer, addFeature, async () => {
    const commands = [
      ['status'],
      ['point', 'list'],
      ['verify', 'orders', newer],
      ['restore', 'orders', newer],
      ['prune', 'orders'],
    ]
    for (const command of [
      ...commands,
      ['keys', 'rotate'],
      ['point', 'show', 'orders', newer],
      ['restore', 'orders'],
    ]) {
      const { code, text } = await cli(...command)
      expect(text, command.join(' ')).toMatch(/upgrade Holdfast/i)
      expect(text, command.join(' ')).not.toMatch(/damaged|trust|missing from hot|has lost/i)
      expect(code, command.join(' ')).not.toBe(0)
      if (command.length === 2 && command[0] === 'restore')
        expect(text).toContain(`${older} is not the newest recovery point`)
    }
  })
})

it('asks for an upgrade for an unknown digest method, and records no failed verification', async () => {
  const [, id] = ids
  await withManifest(
    id,
    ({ content }) => ({ content: { ...content, digestMethod: 'copy-9' } }),
    async () => {
      expect(await cli('verify', 'orders', id, '--depth', 'full')).toMatchObject({
        code: 4,
        text: expect.stringContaining('"copy-9"'),
      })
      for (const command of [['status'], ['prune', 'orders'], ['restore', 'orders', id, '--in-place']])
        expect((await cli(...command)).text, command.join(' ')).toContain('"copy-9"')
      expect(await listVerifications('orders', id)).toEqual([])
    },
  )
})

it('names both drivers if the source had another one, and records no failed verification', async () => {
  const [, id] = ids
  await withManifest(
    id,
    () => ({ driver: 'postgres-physical' }),
    async () => {
      expect((await cli('verify', 'orders', id)).text).toContain(
        'postgres-physical, but orders now has the driver postgres-logical',
      )
      expect(await listVerifications('orders', id)).toEqual([])
    },
  )
})

it('restores a recovery point that has a newer verification record, with a warning', async () => {
  const [, id] = ids
  await cli('verify', 'orders', id, '--depth', 'read')
  const [record] = await listVerifications('orders', id)
  await withRecord(record?.key ?? '', addFeature, async () => {
    const warning = expect.stringContaining(`${id} has records of a newer version`)
    expect(await cli('restore', 'orders')).toMatchObject({ code: 3, text: warning })
    expect(await cli('point', 'show', 'orders', id)).toMatchObject({ text: warning })
  })
})

it('warns in a replication that skips a newer recovery point, and does not prune the replica', async () => {
  const { id } = await stack.run('backup', { source: 'notes' })
  await withRecord(manifestKey('notes', id), addFeature, async () => {
    const run = await stack.client.workflow.start('replicate', {
      taskQueue: 'holdfast',
      workflowId: 'newer',
      args: [{ source: 'notes' }],
    })
    expect(await run.result()).toMatchObject({
      outcome: 'degraded',
      warnings: [{ message: expect.stringContaining('upgrade Holdfast') }],
    })
    const { events } = await run.fetchHistory()
    expect(
      events?.map((event) => event.startChildWorkflowExecutionInitiatedEventAttributes?.workflowType?.name),
    ).not.toContain('retention')
  })
})

it('records no failed verification if the worker lacks a program', async () => {
  const { id } = await stack.run('backup', { source: 'notes' })
  expect((await cli('verify', 'notes', id)).text).toMatch(/TOOL_MISSING: .*checker/)
  expect(await listVerifications('notes', id)).toEqual([])
})

it('records no failed verification if the worker lacks an extension of the dump', async () => {
  await cluster.query(`create extension hstore; create table tags (pairs hstore);
    update pg_extension set extname = 'abandoned' where extname = 'hstore'`)
  const { id } = await stack.run('backup', { source: 'orders' })
  onTestFinished(
    async () => void (await stack.run('deleteRecoveryPoint', { source: 'orders', recoveryPoint: id, confirm: id })),
  )

  expect((await cli('verify', 'orders', id)).text).toMatch(
    /TOOL_MISSING: .*does not have abandoned.*next: install this extension/s,
  )
  expect(await listVerifications('orders', id)).toEqual([])
})

it('warns in the status while a retained recovery point needs software that no worker has', async () => {
  const [id] = ids
  const readStatus = async () => (await cli('status')).text
  for (const [needed, expected] of [
    [{ 'extension abandoned': '1.0' }, 'has the extension abandoned for PostgreSQL'],
    [{ pg_dump: '99.1' }, 'has PostgreSQL 99 or newer'],
  ] as const)
    await withManifest(
      id,
      ({ versions }) => ({ versions: { ...versions, ...needed } }),
      () => expect.poll(readStatus, WAIT).toContain(expected),
    )
  expect(await readStatus()).not.toContain('retained backups need')
})

it('takes no backup into a repository with a higher version for writers, and still restores from it', async () => {
  const file = join(dirname(stack.configFile), 'hot', REPOSITORY_ID_KEY)
  await writeFile(file, (await readFile(file, 'utf8')).replace('"writerVersion":1', '"writerVersion":2'))

  expect(await cli('backup', 'orders')).toMatchObject({ code: 4, text: expect.stringContaining('upgrade Holdfast') })
  expect((await cli('status')).text).toContain('accepts no backups from this version')
  expect((await cli('verify', 'orders', '--depth', 'full')).text).toMatch(/passed/)
})
