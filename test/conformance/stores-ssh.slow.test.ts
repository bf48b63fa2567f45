/** Runs the store conformance suite over SSH. */
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { startSsh } from '../../scripts/toolbox/ssh.ts'
import { createSshStore } from '../../src/repository/stores/ssh/store.ts'
import { storeConformance, type StoreUnderTest } from './store.ts'

async function ssh(): Promise<StoreUnderTest> {
  const path = await mkdtemp(join(tmpdir(), 'holdfast-far-'))
  const { stop, pid: _, ...server } = await startSsh()
  const store = createSshStore({ type: 'ssh', path, ...server })
  return { store, stop: async () => stop().finally(() => rm(path, { recursive: true })) }
}

// SSH listings are not paginated and each write opens a session, so few keys are used. Twenty writes exceed the limit
// of ten sessions per connection.
storeConformance('ssh', ssh, { keepsChecksum: false, many: 20 })
