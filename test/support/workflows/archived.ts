/**
 * Fixture: a source whose recovery points are in a bucket with storage classes, with the real transition, retrieval,
 * verification and restore activities.
 */
import { mkdir, mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { parseConfig } from '../../../src/config/load.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { createFolderStore } from '../../../src/repository/stores/folder/store.ts'
import type { Store } from '../../../src/repository/stores/store.ts'
import type { ArchivingS3 } from '../archived.ts'
import { catalogOn, manifestOf, putArtifact } from '../catalog.ts'
import { pointsSource } from './points.ts'
import type { Fakes } from './stage.ts'

/** Replica repositories: two folders, and a bucket with its own archive storage class. */
type Copies = 'dr' | 'offsite' | 'icy'

export interface ArchivedSource {
  fakes: Fakes
  bucket: string
  store: Store
  catalog: ReturnType<typeof catalogOn>
  /** The catalog of the replica repository `dr`. */
  copied: ReturnType<typeof catalogOn>
  idsIn(repository: 'cold' | Copies): Promise<string[]>
  take(id: string, more?: Partial<Manifest>): Promise<Manifest>
  /** Moves the artifacts of these recovery points to GLACIER without running retention. */
  archive(...ids: string[]): Promise<void>
  /** Returns the storage class of each artifact of a recovery point. */
  classes(id: string): Promise<(string | undefined)[]>
  classesIn(repository: 'cold' | 'icy', id: string): Promise<(string | undefined)[]>
  /** The contents of the artifacts that restores have read. */
  readonly restored: string[]
  close(): Promise<void>
}

/** `transitions` uses the syntax of holdfast.yaml. */
export async function archivedSource(
  s3: ArchivingS3,
  bucket: string,
  transitions: string,
  { replicas = [], ...options }: { versions?: boolean; replicas?: Copies[] } = {},
): Promise<ArchivedSource> {
  await s3.createBucket(bucket, options)
  if (replicas.includes('icy')) await s3.createBucket(`${bucket}-icy`)
  const [store, icy] = [s3.open(bucket), s3.open(`${bucket}-icy`)]
  const scratch = await mkdtemp(join(tmpdir(), 'hf-archived-'))
  const config = parseConfig(
    `
repositories:
  cold:
    type: s3
    bucket: ${bucket}
    transitions: ${transitions}
    retrieval: { pollInterval: 1s }
  icy: { type: s3, bucket: ${bucket}-icy, transitions: ${transitions} }
  dr: { type: folder, path: ${scratch}/dr }
  offsite: { type: folder, path: ${scratch}/offsite }
encryption: { recipients: [age1abc] }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources: { orders: { driver: files, root: /srv/orders, repository: cold, replicas: [${replicas.join(', ')}], retention: { keepLast: 100 } } }
`,
    'holdfast.yaml',
  )
  const folder = async (name: string) => {
    await mkdir(join(scratch, name))
    return createFolderStore(join(scratch, name))
  }
  const stores: Record<string, Store> = { cold: store, icy, dr: await folder('dr'), offsite: await folder('offsite') }
  const storeOf = (repository: string) => stores[repository] as Store
  const [catalog, copied] = [catalogOn(store), catalogOn(storeOf('dr'))]
  const { fakes, restored } = pointsSource({
    config,
    store: async (repository) => storeOf(repository),
    catalog: async (repository) => catalogOn(storeOf(repository)),
    scratchRoot: () => scratch,
  })
  const classesIn = async (repository: string, id: string) => {
    const { manifest } = await catalogOn(storeOf(repository)).readManifest('orders', id)
    return Promise.all(manifest.artifacts.map(async ({ key }) => (await storeOf(repository).head(key))?.storageClass))
  }
  return {
    fakes,
    bucket,
    store,
    catalog,
    copied,
    restored,
    idsIn: async (repository) => (await catalogOn(storeOf(repository)).listPoints('orders')).map(({ id }) => id),
    async close() {
      for (const one of [store, icy]) one.close()
      await rm(scratch, { recursive: true, force: true })
    },
    async take(id, more = {}) {
      const parts = ['files', 'more'].map(async (part) => ({
        ...(await putArtifact(store, 'orders', id, part, Buffer.from(`${part} of ${id}`))),
        compression: 'none' as const,
        encryption: 'none' as const,
      }))
      const manifest = manifestOf('orders', id, await Promise.all(parts), { driver: 'files', ...more })
      await catalog.publishManifest(manifest)
      return manifest
    },
    async archive(...ids) {
      for (const id of ids) {
        const { manifest } = await catalog.readManifest('orders', id)
        for (const { key } of manifest.artifacts) await store.classes?.moveTo(key, 'GLACIER')
      }
    },
    classes: (id) => classesIn('cold', id),
    classesIn,
  }
}
