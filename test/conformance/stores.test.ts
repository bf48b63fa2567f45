import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { createFolderStore } from '../../src/repository/stores/folder/store.ts'
import { createMemoryStore } from '../support/memory-store.ts'
import { createRetryingStore } from '../../src/repository/stores/retrying.ts'
import { storeConformance, type StoreUnderTest } from './store.ts'

const memory = async (): Promise<StoreUnderTest> => ({ store: createMemoryStore(), stop: async () => {} })

async function folder(): Promise<StoreUnderTest> {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-folder-'))
  return { store: await createFolderStore(dir), stop: () => rm(dir, { recursive: true }) }
}

storeConformance('memory', memory, { keepsChecksum: true })
storeConformance('folder', folder, { keepsChecksum: false })
storeConformance(
  'memory with retries',
  async () => {
    const { store, stop } = await memory()
    return { store: createRetryingStore(store), stop }
  },
  { keepsChecksum: true },
)
