/**
 * Fixture: a source with folder repositories, and the real replication, verification, retention and restore activities.
 */
import { mkdir, mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { createSetActivities } from '../../../activities/backup/sets.ts'
import { parseConfig } from '../../../src/config/load.ts'
import type { SetRecord } from '../../../src/core/points/sets.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { createFolderStore } from '../../../src/repository/stores/folder/store.ts'
import type { Store } from '../../../src/repository/stores/store.ts'
import { catalogOn, manifestOf, putArtifact } from '../catalog.ts'
import { pointsSource } from './points.ts'
import type { Fakes } from './stage.ts'

export type Repository = 'hot' | 'dr' | 'offsite'

export interface CopiedSource {
  fakes: Fakes
  /** Publishes a recovery point in the source's own repository. It lists the artifacts of `base` before its own. */
  take(id: string, more?: Partial<Manifest>, base?: Manifest): Promise<Manifest>
  /** The contents of the artifacts that restores have read. */
  readonly restored: string[]
  /** The keys of the data objects that activities have downloaded from `dr`. */
  readonly downloaded: string[]
  /** Controls whether the WAL for point-in-time recovery exists. */
  readonly log: { there: boolean }
  idsIn(repository: Repository): Promise<string[]>
  catalog(repository: Repository): Promise<ReturnType<typeof catalogOn>>
  /** Corrupts one byte of an artifact. */
  damage(repository: Repository, key: string): Promise<void>
  pathOf(repository: Repository, key?: string): string
  findSet(): Promise<SetRecord>
  close(): Promise<void>
}

/** `lines` are added to the source's section of holdfast.yaml. */
export async function copiedSource(...lines: string[]): Promise<CopiedSource> {
  const dir = await mkdtemp(join(tmpdir(), 'hf-copies-'))
  const pathOf = (repository: Repository, key = '') => join(dir, repository, key)
  for (const repository of ['hot', 'dr', 'offsite'] as const) await mkdir(pathOf(repository))
  const config = parseConfig(
    `
repositories: { hot: { type: folder, path: ${dir}/hot }, dr: { type: folder, path: ${dir}/dr }, offsite: { type: folder, path: ${dir}/offsite } }
encryption: { recipients: [age1abc] }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources:
  orders:
    driver: files
    root: /srv/orders
    repository: hot
${lines.map((line) => `    ${line}`).join('\n')}
sets: { all: { sources: [orders] } }
`,
    'holdfast.yaml',
  )
  const catalog = async (repository: Repository) => catalogOn(await createFolderStore(pathOf(repository)))
  const downloaded: string[] = []
  const openStore = async (repository: string): Promise<Store> => {
    const store = await createFolderStore(pathOf(repository as Repository))
    const get: Store['get'] = (key, options) => {
      if (repository === 'dr' && key.includes('/data/')) downloaded.push(key)
      return store.get(key, options)
    }
    return { ...store, get }
  }
  const { fakes, services, restored, log } = pointsSource({
    config,
    store: openStore,
    catalog: (repository) => catalog(repository as Repository),
    scratchRoot: () => join(dir, 'scratch'),
  })
  return {
    fakes,
    restored,
    downloaded,
    log,
    pathOf,
    findSet: () => createSetActivities(services).findSet({ set: 'all' }),
    catalog,
    async take(id, more = {}, base = undefined) {
      const store = await createFolderStore(pathOf('hot'))
      const body = Buffer.from(`files of ${id}`)
      const stored = await putArtifact(
        store,
        'orders',
        id,
        base ? `incremental-${base.artifacts.length}` : 'files',
        body,
      )
      const artifact = { ...stored, plainBytes: body.length, compression: 'none', encryption: 'none' } as const
      const parents = base ? [...base.parents, base.id] : []
      const manifest = manifestOf('orders', id, [...(base?.artifacts ?? []), artifact], {
        driver: 'files',
        parents,
        ...more,
      })
      await (await catalog('hot')).publishManifest(manifest)
      return manifest
    },
    idsIn: async (repository) => (await (await catalog(repository)).listPoints('orders')).map(({ id }) => id),
    async damage(repository, key) {
      const bytes = await readFile(pathOf(repository, key))
      bytes[0] = (bytes[0] ?? 0) ^ 1
      await writeFile(pathOf(repository, key), bytes)
    },
    close: () => rm(dir, { recursive: true, force: true }),
  }
}
