/**
 * Tests the order of fsync calls when a restore in place commits. The order determines the possible states after a
 * power loss.
 */
import { existsSync, readlinkSync } from 'node:fs'
import { type FileHandle, mkdir, mkdtemp, open, realpath, rm, stat } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join, relative } from 'node:path'
import { afterEach, beforeEach, expect, it, vi } from 'vitest'
import { openSwapJournal } from '../../../src/drivers/files/staging.ts'
import type { ConfirmedJob } from '../../../src/driver-kit/driver.ts'
import type { RocksdbSourceConfig } from '../../../src/drivers/rocksdb/config.ts'
import { inPlace } from '../../../src/drivers/rocksdb/in-place.ts'
import { createSilentContext } from '../../../src/core/progress.ts'
import { openScratchJournal } from '../../../src/drivers/vault/scratch-seal.ts'

let dir: string
/** Each synced path, and which of the folders `store` and `staged` existed at that time. */
let syncs: string[]
beforeEach(async () => {
  dir = await realpath(await mkdtemp(join(tmpdir(), 'hfd-')))
  syncs = []
  const handle = await open(dir)
  vi.spyOn(Object.getPrototypeOf(handle) as FileHandle, 'sync').mockImplementation(async function (this: FileHandle) {
    const existing = ['store', 'staged'].filter((name) => existsSync(join(dir, name)))
    syncs.push(`${relative(dir, readlinkSync(`/proc/self/fd/${this.fd}`)) || '.'} [${existing}]`)
  })
  await handle.close()
})
afterEach(async () => {
  vi.restoreAllMocks()
  await rm(dir, { recursive: true })
})

it('syncs the journal of a RocksDB swap before the first rename, and each rename before the next step', async () => {
  for (const name of ['store', 'staged']) await mkdir(join(dir, name, 'contents'), { recursive: true })
  const staged = { path: join(dir, 'staged'), inode: String((await stat(join(dir, 'staged'))).ino) }
  const job = {
    ...createSilentContext(),
    config: { path: join(dir, 'store') },
    manifest: { id: 'p', artifacts: [] },
    requireConfirmed: async () => {},
  }
  await inPlace.commit(job as unknown as ConfirmedJob<RocksdbSourceConfig>, staged)
  expect(syncs).toEqual([
    'store.restore-under-way.new [store,staged]',
    '. [store,staged]',
    '. [staged]',
    '. [store]',
    '. [store]',
  ])
})

it('syncs the journals of the files and Vault drivers', async () => {
  await openSwapJournal(dir).write({ method: 'rename', keptDir: 'kept', confirmed: '' })
  await openScratchJournal(dir).write({ url: '' })
  expect(syncs).toEqual(['swapping.json.new []', '. []', 'vault.json.new []', '. []'])
})
