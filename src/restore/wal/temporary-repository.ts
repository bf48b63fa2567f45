/**
 * A repository in a scratch directory, for dumps that are recovered from WAL while no configured repository can store
 * them. Like the replayed server next to it, it is not encrypted.
 */
import { mkdir, readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { errors, ignoreErrno } from '../../core/errors.ts'
import type { DriverContext } from '../../core/progress.ts'
import type { Manifest } from '../../core/records/schemas.ts'
import { createMarkedDir } from '../../driver-kit/scratch-dir.ts'
import { describeStagedBackup } from '../../drivers/staged-backup.ts'
import { createCatalog } from '../../repository/catalog/catalog.ts'
import { dataPrefix } from '../../repository/catalog/layout.ts'
import { createCatalogCache } from '../../repository/catalog/memory-cache.ts'
import type { StagedBackup } from '../../repository/catalog/pending-backup.ts'
import { createSigner, createVerifier, generateSigningKey } from '../../repository/catalog/signing.ts'
import { openUnguardedStore } from '../../repository/stores/open.ts'
import { parseRepository } from '../../repository/stores/registry.ts'
import { type ArtifactSink, createArtifactSink } from '../../repository/stream/artifact-sink.ts'
import { createArtifactSource } from '../../repository/stream/artifact-source.ts'

const KEY_FILE = 'signing-key.json'
const KEY_ID = 'temporary'

/** The result of {@link openTemporaryRepository}. */
export type TemporaryRepository = Awaited<ReturnType<typeof openTemporaryRepository>>

/** Creates an empty repository in `dir`, which only this user can read. Remove it with `removeMarkedDir`. */
export async function createTemporaryRepository(dir: string): Promise<TemporaryRepository> {
  await createMarkedDir(dir)
  await mkdir(join(dir, 'store'))
  await writeFile(join(dir, KEY_FILE), JSON.stringify(generateSigningKey()), { mode: 0o600 })
  return openTemporaryRepository(dir)
}

/** Opens the repository in `dir`. Throws NOT_FOUND if it has been removed. */
export async function openTemporaryRepository(dir: string) {
  const key = await readFile(join(dir, KEY_FILE), 'utf8').catch(ignoreErrno('ENOENT'))
  if (key === undefined)
    throw errors.notFound(`The recovered dump in ${dir} has been removed`, {
      object: dir,
      next: 'start the restore again',
    })
  const { privateKeyPem, publicKey } = JSON.parse(key) as ReturnType<typeof generateSigningKey>
  const store = await openUnguardedStore(parseRepository(`folder:${join(dir, 'store')}`))
  const signer = createSigner({ keyId: KEY_ID, privateKeyPem })
  const verifier = createVerifier({ [KEY_ID]: publicKey })
  const catalog = createCatalog({ store, signer, verifier, cache: createCatalogCache() })

  /** Stores the backup that `write` takes as a recovery point of the kind `recovered`, and opens it. */
  async function save(
    { source, driver }: Pick<Manifest, 'source' | 'driver'>,
    context: DriverContext,
    write: (id: string, sink: ArtifactSink) => Promise<StagedBackup>,
  ) {
    const id = await catalog.reserveId(source, 'recovered', new Date())
    const options = { store, prefix: dataPrefix(source, id), attempt: 1, recipients: [], compressionLevel: 1 }
    const { signal, onProgress } = context
    const staged = await write(id, createArtifactSink({ ...options, signal, onProgress }))
    const { manifest } = await catalog.publishManifest({
      ...describeStagedBackup(id, staged),
      ...{ source, driver, kind: 'recovered', tags: [], parents: [], encryption: { recipients: [] } },
      ...{ workflowId: KEY_ID, runId: KEY_ID },
    })
    return { manifest, artifacts: createArtifactSource({ store, identityFile: undefined, signal }) }
  }
  return { store, catalog, save }
}
