/** Runs the commands on backups from a newer Holdfast, and on old backups whose software is gone. A real worker serves them. */
import { readFile, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { createCluster, OS_USER } from '../../scripts/toolbox/postgres.ts'
import type { OpenSample } from '../../scripts/sources/sample.ts'
import { manifestKey } from '../../src/repository/catalog/layout.ts'
import { createSigner, type Signer } from '../../src/repository/catalog/signing.ts'
import { createFolderStore } from '../../src/repository/stores/folder.ts'
import { REPOSITORY_ID_KEY } from '../../src/repository/stores/repository-id.ts'
import { readObject, type Store } from '../../src/repository/stores/store.ts'
import { rewriteRecord } from '../support/catalog.ts'
import { holdfast } from '../support/cli.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'
import { WAIT } from '../support/up.ts'

const openOrders: OpenSample = async (dir) => {
  const cluster = await createCluster({ dir })
  await cluster.query('create table orders as select generate_series(1, 100) as id')
  const unused = async () => {}
  return {
    driver: 'postgres-logical',
    config: { connection: cluster.connection(), osUser: OS_USER },
    ...{ env: {}, contents: async () => '', change: unused, destroy: unused, leftovers: async () => [] },
    close: () => cluster.destroy(),
  }
}

let stack: SourceStack
let store: Store
let signer: Signer
let ids: [string, string]
const cli = async (...args: string[]) => {
  const { code, stdout, stderr } = await holdfast(['--config', stack.configFile, ...args])
  return { code, text: stdout + stderr }
}

/** Runs `check` while a manifest has other fields. */
async function withManifest(id: string, change: (manifest: Record<string, object>) => object, check: () => Promise<void>) {
  const key = manifestKey('orders', id)
  const original = await readObject(store, key)
  await rewriteRecord(store, key, change(JSON.parse(String(original))), signer)
  await check().finally(() => store.put(key, original, { ifAbsent: false }))
}

beforeAll(async () => {
  stack = await openSourceStack({ orders: openOrders })
  const dir = dirname(stack.configFile)
  store = await createFolderStore(join(dir, 'hot'))
  signer = createSigner({ keyId: 'test', privateKeyPem: await readFile(join(dir, 'keys/signing.pem'), 'utf8') })
  const backUp = async () => (await stack.run('backup', { source: 'orders' })).id
  ids = [await backUp(), await backUp()]
}, 300_000)
afterAll(() => stack?.close())

it('asks for an upgrade for a newer recovery point, deletes nothing, and restores the older one with a warning', async () => {
  const [older, newer] = ids
  await withManifest(
    newer,
    () => ({ features: ['erasure-coding'] }),
    async () => {
      const commands = [['status'], ['point', 'list'], ['verify', 'orders', newer], ['restore', 'orders', newer], ['prune', 'orders']]
      for (const command of [...commands, ['keys', 'rotate'], ['point', 'show', 'orders', newer], ['restore', 'orders']]) {
        const { code, text } = await cli(...command)
        expect(text, command.join(' ')).toMatch(/upgrade Holdfast/i)
        expect(text, command.join(' ')).not.toMatch(/damaged|trust|missing from hot|has lost/i)
        expect(code, command.join(' ')).not.toBe(0)
        if (command.length === 2 && command[0] === 'restore') expect(text).toContain(`${older} is not the newest recovery point`)
      }
    },
  )
})

it('does not record a failed verification for an unknown digest method', async () => {
  const [, id] = ids
  await withManifest(
    id,
    ({ content }) => ({ content: { ...content, digestMethod: 'copy-9' } }),
    async () => {
      expect(await cli('verify', 'orders', id, '--depth', 'full')).toMatchObject({ code: 4, text: expect.stringContaining('"copy-9"') })
      expect(await Array.fromAsync(store.list(`holdfast/v1/orders/${id}/verifications/`))).toEqual([])
    },
  )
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
