/**
 * Configuration and services for the raft cluster source `pages`, with separate repositories for recovery points, WAL
 * and replicas. Uses the real driver without a running cluster.
 */
import { join } from 'node:path'
import type { Services } from '../../activities/runtime/services.ts'
import { configSchema } from '../../src/config/schema.ts'
import { createFolderStore } from '../../src/repository/stores/folder/store.ts'
import { createRepositoryDriver } from '../../workers/services.ts'
import { catalogOn, SIGNING } from './catalog.ts'

/** Folder repositories that the test must create: for recovery points, for WAL, and two for replicas. */
export const REPOSITORIES = ['hot', 'logs', 'dr', 'far'] as const

/** As in holdfast.yaml. */
export interface PagesLog {
  archives: Record<string, { repository: (typeof REPOSITORIES)[number]; keepWithin?: string }>
  wal: { archive: string; previousArchives?: string[] }
}

export const pagesSource = (wal: PagesLog['wal'], replicas: readonly unknown[] = []) => ({
  driver: 'raft-cluster',
  host: 'here',
  repository: 'hot',
  replicas,
  nodes: { one: { url: 'http://127.0.0.1:1', dataDir: '/var/lib/pages' } },
  wal,
})

export function pagesServices(dir: string, { archives, wal }: PagesLog, replicas: readonly unknown[]): Services {
  const config = configSchema.parse({
    repositories: Object.fromEntries(REPOSITORIES.map((name) => [name, { type: 'folder', path: join(dir, name) }])),
    encryption: { recipients: ['age1x'], check: false },
    signing: { keyId: SIGNING.keyId, publicKeys: { [SIGNING.keyId]: SIGNING.publicKey } },
    archives,
    sources: { pages: pagesSource(wal, replicas) },
  })
  const store = (repository: string) => createFolderStore(join(dir, repository))
  return {
    config,
    store,
    catalog: async (repository: string) => catalogOn(await store(repository)),
    driver: async () => ({ preflight: async () => ({ checks: [] }) }),
    repositoryDriver: (name: string) => createRepositoryDriver(config, name, undefined),
    limits: () => ({}),
  } as unknown as Services
}
