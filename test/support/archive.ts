/** A WAL archive fixture with its own keys, and helpers that create files to archive. */
import { randomBytes } from 'node:crypto'
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import type { Store } from '../../src/repository/stores/store.ts'
import type { WritableWalArchive } from '../../src/repository/wal/push.ts'
import { type Identity, makeIdentity } from './age.ts'
import { signer, verifier } from './catalog.ts'

export const MIB = 1024 * 1024

export interface ArchiveUnderTest {
  dir: string
  identity: Identity
  /** Opens the archive in `store`. `name` defaults to `shop`. */
  on(store: Store, name?: string): WritableWalArchive & { identityFile: string }
  /** Writes a file in a new directory and returns its path. `body` defaults to the contents of a fake segment. */
  file(name: string, body?: Buffer | string): Promise<string>
  destroy(): Promise<void>
}

/** Returns unique segment contents that compress quickly: 4 KiB of random bytes followed by zeros. */
export const segmentBytes = (size = MIB): Buffer => Buffer.concat([randomBytes(4096), Buffer.alloc(size - 4096)])

export async function createArchive(): Promise<ArchiveUnderTest> {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-wal-'))
  const identity = await makeIdentity(dir)
  return {
    dir,
    identity,
    on: (store, archive = 'shop') => ({
      archive,
      store,
      signer,
      verifier,
      recipients: [identity.recipient],
      compressionLevel: 3,
      identityFile: identity.file,
    }),
    async file(name, body = segmentBytes()) {
      const path = join(await mkdtemp(join(dir, 'file-')), name)
      await writeFile(path, body)
      return path
    },
    destroy: () => rm(dir, { recursive: true, force: true }),
  }
}
