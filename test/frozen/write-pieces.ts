/** Writes the frozen repository whose WAL was streamed, and ends in pieces. */
import { hash } from 'node:crypto'
import { mkdir, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { createCluster } from '../../scripts/toolbox/postgres.ts'
import { createFolderStore } from '../../src/repository/stores/folder/store.ts'
import { listWalFiles } from '../../src/repository/wal/files.ts'
import { listPieceChains } from '../../src/repository/wal/pieces.ts'
import { makeIdentity } from '../support/age.ts'
import { SIGNING, signer, verifier } from '../support/catalog.ts'
import { startReceiver } from '../support/wal-stream.ts'
import { WAL_ARCHIVE } from './frozen.ts'

/** The file `contents.json` of that repository. `sha256` is the digest of the server's own segment, up to the last piece. */
export type FrozenPieces = { segment: string; sha256: string; publicKeys: Record<string, string> }

export async function writePieces(dir: string): Promise<void> {
  await mkdir(dir)
  const recipients = [(await makeIdentity(dir, 'identity.txt')).recipient]
  const archive = {
    archive: WAL_ARCHIVE,
    store: await createFolderStore(dir),
    signer,
    verifier,
    recipients,
    compressionLevel: 3,
  }
  const cluster = await createCluster({ initdb: ['--wal-segsize=1'] })
  try {
    await cluster.query('select pg_switch_wal(); checkpoint')
    for (const table of ['a', 'b', 'c']) {
      await cluster.query(`create table ${table} as select 1`)
      const receiver = startReceiver(cluster, archive)
      await receiver.catchUp().finally(receiver.stop)
    }
    const { segment = '', to } = listPieceChains((await listWalFiles(archive)).files)[0]?.at(-1) ?? {}
    const original = await readFile(join(cluster.dataDir, 'pg_wal', segment.slice(-24)))
    const publicKeys = { [SIGNING.keyId]: SIGNING.publicKey }
    const contents: FrozenPieces = { segment, sha256: hash('sha256', original.fill(0, to)), publicKeys }
    await writeFile(join(dir, 'contents.json'), `${JSON.stringify(contents, null, 2)}\n`)
  } finally {
    await cluster.destroy()
  }
}
